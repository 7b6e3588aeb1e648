//! The full ledger: the samples that each rank consumed in each committed step, as reported by the trainers,
//! and their comparison with the plan.
//!
//! The plan is computed again from the recipe and the size of the data set, independently of the reports. If
//! a device was lost before its report arrived, the samples of its ranks are unknown. The ledger has no
//! samples for them, and the comparison counts these gaps.

use serde::{Deserialize, Serialize};

use super::LedgerError;
use crate::ids::{Rank, Step};
use crate::recipe::sampler::{DistributedSampler, Sample};

pub const SAMPLES_FILE: &str = "samples.jsonl";

/// A line of `samples.jsonl`: the samples of one committed step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SampleLine {
    /// Step of the state after the commit; 1 in the first line.
    pub step: Step,
    pub epoch: u64,
    /// The samples of each rank, in order of the ranks. `None` if a device was lost before it reported them.
    pub ranks: Vec<Option<Vec<Sample>>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct SampleAuditReport {
    pub steps: u64,
    /// Number of ranks without samples, summed over the steps.
    #[serde(rename = "untold")]
    pub missing: u64,
}

/// Compares lines, in the order of the file, with the plan. Each step must occur once, with the planned
/// samples.
#[derive(Debug)]
pub struct SampleCheck<'a> {
    sampler: &'a DistributedSampler,
    audit: SampleAuditReport,
}

impl<'a> SampleCheck<'a> {
    pub fn new(sampler: &'a DistributedSampler) -> Self {
        Self {
            sampler,
            audit: SampleAuditReport::default(),
        }
    }

    /// Compares the next line. Fails with the first difference.
    pub fn check_line(&mut self, line: &SampleLine) -> Result<(), LedgerError> {
        let step = line.step;
        self.check_step(line)?;

        for (rank, samples) in (0..).map(Rank).zip(&line.ranks) {
            match samples {
                Some(samples) => self.of_rank(step, rank, samples)?,
                None => self.audit.missing += 1,
            }
        }

        self.audit.steps = step.0;
        Ok(())
    }

    /// Checks that no step up to `upto` is missing, and returns the result.
    pub fn finish(self, upto: Step) -> Result<SampleAuditReport, LedgerError> {
        let step = Step(self.audit.steps);
        if step < upto {
            return Err(missing(step.next()));
        }
        Ok(self.audit)
    }

    fn check_step(&self, line: &SampleLine) -> Result<(), LedgerError> {
        let SampleLine { step, epoch, ranks } = line;
        let before = Step(self.audit.steps);
        let n_ranks = ranks.len();
        let world = self.sampler.world;
        let planned = self.sampler.epoch(before);

        let problem = if *step <= before {
            format!("the samples of step {step} are recorded twice")
        } else if *step > before.next() {
            return Err(missing(before.next()));
        } else if n_ranks != world as usize {
            format!("step {step} has samples of {n_ranks} ranks instead of {world}")
        } else if *epoch != planned {
            format!("step {step} belongs to epoch {planned}, but its samples are recorded for epoch {epoch}")
        } else {
            return Ok(());
        };
        Err(LedgerError(problem))
    }

    fn of_rank(&self, step: Step, rank: Rank, samples: &[Sample]) -> Result<(), LedgerError> {
        let (_, plan) = self.sampler.samples(Step(step.0 - 1), rank);
        let what = if samples.len() != plan.len() {
            format!("{} samples instead of {}", samples.len(), plan.len())
        } else if let Some(position) = (0..plan.len()).find(|&i| samples[i] != plan[i]) {
            let Sample(found) = samples[position];
            let Sample(planned) = plan[position];
            format!("sample {found} at position {position} of its batch, but the plan has sample {planned}")
        } else {
            return Ok(());
        };
        Err(LedgerError(format!("in step {step} rank {rank} consumed {what}")))
    }
}

fn missing(step: Step) -> LedgerError {
    LedgerError(format!("the samples of step {step} are missing"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2 ranks of 2 images, from a data set of 9: two steps per epoch.
    const SHARDS: DistributedSampler = DistributedSampler {
        n_kept_out: 0,
        seed: 3,
        n_samples: 9,
        world: 2,
        batch_per_rank: 2,
    };

    fn plan() -> Vec<SampleLine> {
        let line = |step: u64| {
            let of = |rank| Some(SHARDS.samples(Step(step), Rank(rank)).1);
            SampleLine {
                step: Step(step + 1),
                epoch: step / 2,
                ranks: vec![of(0), of(1)],
            }
        };
        (0..5).map(line).collect()
    }

    fn check(lines: &[SampleLine]) -> Result<SampleAuditReport, LedgerError> {
        let mut check = SampleCheck::new(&SHARDS);
        for line in lines {
            check.check_line(line)?;
        }
        check.finish(Step(5))
    }

    #[test]
    fn what_follows_the_plan_is_clean_and_what_nobody_told_is_counted() {
        let mut lines = plan();
        assert_eq!(check(&lines), Ok(SampleAuditReport { steps: 5, missing: 0 }));
        lines[2].ranks[1] = None;
        assert_eq!(check(&lines), Ok(SampleAuditReport { steps: 5, missing: 1 }));
    }

    #[test]
    fn each_difference_is_named_by_step_rank_and_position() {
        type Spoil = fn(&mut Vec<SampleLine>);
        let spoils: [(Spoil, &str); 7] = [
            (|lines| drop(lines.remove(0)), "samples of step 1 are missing"),
            (|lines| drop(lines.pop()), "samples of step 5 are missing"),
            (
                |lines| lines.insert(3, lines[1].clone()),
                "samples of step 2 are recorded twice",
            ),
            (|lines| lines[2].epoch = 0, "step 3 belongs to epoch 1"),
            (
                |lines| drop(lines[1].ranks.pop()),
                "step 2 has samples of 1 ranks",
            ),
            (
                |lines| lines[1].ranks[1].as_mut().unwrap().truncate(1),
                "in step 2 rank 1 consumed 1 samples instead of 2",
            ),
            (
                |lines| lines[3].ranks[0].as_mut().unwrap().swap(0, 1),
                "in step 4 rank 0 consumed sample",
            ),
        ];
        for (spoil, expected) in spoils {
            let mut lines = plan();
            spoil(&mut lines);
            let said = check(&lines).unwrap_err().to_string();
            assert!(said.contains(expected), "{said}, and not {expected}");
        }
    }
}
