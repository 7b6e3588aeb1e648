//! Compares the result of the run under faults with that of the reference run, and audits it.

use m2t_common::Step;
use m2t_common::manifest::CheckpointName;
use m2t_run_files::MetricsLine;
use m2t_run_files::checkpoints::{CheckpointFolder, VerifyDepth};
use testbed::{Cluster, Process, wait_for};

pub(super) struct Verdict {
    pub(super) n_generations: u64,
    pub(super) digest: String,
    pub(super) calm_digest: String,
    pub(super) difference: Option<String>,
    /// "clean", or what `m2t audit` found.
    pub(super) audit: String,
}

impl Verdict {
    /// `stopped` has done `n_steps`. `calm` has not begun, and writes a checkpoint after as many.
    pub(super) fn of(stopped: &Cluster, mut calm: Cluster, n_steps: u64) -> Self {
        calm.control.hold(n_steps);
        calm.start_coordinator();
        calm.start_daemon("calm", "cpu:2");
        let mut steps = calm.steps();
        for step in 1..=n_steps {
            steps.wait_for("a step without faults", |steps| {
                steps.last().filter(|seen| seen.step >= step)
            });
        }
        let (folder, name) = checkpoint(&calm, n_steps);
        wait_for(name.as_str(), || folder.manifest(&name).ok());
        calm.order(&["stop"]).unwrap();
        calm.expect_exit(4);

        let lines = metrics(stopped);
        let mut audit = Process::start(
            "m2t audit",
            stopped.program("m2t").arg("audit").arg(stopped.output()),
        );
        Self {
            n_generations: lines.last().unwrap().generation,
            digest: digest(stopped, n_steps),
            calm_digest: digest(&calm, n_steps),
            difference: first_difference(&metrics(&calm)[..n_steps as usize], &lines),
            audit: if audit.wait() == Some(0) {
                "clean".to_owned()
            } else {
                audit.output()
            },
        }
    }
}

fn metrics(cluster: &Cluster) -> Vec<MetricsLine> {
    serde_json::from_value(cluster.metrics().into()).unwrap()
}

/// Describes the first difference, if there is one. Equal text of floats means equal bits.
fn first_difference(calm: &[MetricsLine], lines: &[MetricsLine]) -> Option<String> {
    for (i, (calm, line)) in calm.iter().zip(lines).enumerate() {
        let (calm, line) = (mathematics(&measured_as(calm, line)), mathematics(line));
        if calm != line {
            return Some(format!("differs in line {}: {line} instead of {calm}", i + 1));
        }
    }
    let (n_calm, n) = (calm.len(), lines.len());
    (n_calm != n).then(|| format!("has {n} lines instead of {n_calm}"))
}

/// Returns `calm` without the measurements that `line` left out. A run does that if a device fails during one, or if
/// its images are away.
fn measured_as(calm: &MetricsLine, line: &MetricsLine) -> MetricsLine {
    let mut calm = calm.clone();
    if line.measures.is_empty() {
        calm.measures.clear();
    }
    if line.initial_measures.is_empty() {
        calm.initial_measures.clear();
    }
    calm
}

/// Returns the line as JSON, without what depends on the machines.
fn mathematics(line: &MetricsLine) -> String {
    let line = MetricsLine {
        generation: 0,
        images_per_second: None,
        data_wait: None,
        bottleneck: None,
        recovery: None,
        chain: None,
        ..line.clone()
    };
    serde_json::to_string(&line).expect("a line is plain data")
}

fn checkpoint(cluster: &Cluster, step: u64) -> (CheckpointFolder, CheckpointName) {
    (
        CheckpointFolder::of(&cluster.output()),
        CheckpointName::new(Step(step)),
    )
}

/// Returns the state digest of a checkpoint whose bytes match its manifest. Real trainers compute it again.
fn digest(cluster: &Cluster, step: u64) -> String {
    let (folder, name) = checkpoint(cluster, step);
    let manifest = folder
        .inspect(&name, &cluster.recipe(), VerifyDepth::Bytes)
        .unwrap();
    if cluster.has_real_trainers() {
        return cluster.trainer_output(&["digest", &folder.path(&name).display().to_string()]);
    }
    manifest.state_digest
}

#[cfg(test)]
mod tests {
    use m2t_run_files::RegroupPhases;

    use super::*;

    fn line(step: u64, loss: f64, generation: u64) -> MetricsLine {
        MetricsLine {
            step,
            loss: Some(loss),
            generation,
            data_wait: Some(0.5),
            images_per_second: Some(10.0 * generation as f64),
            recovery: Some(RegroupPhases {
                met: generation as f64,
                ..RegroupPhases::default()
            }),
            ..MetricsLine::default()
        }
    }

    #[test]
    fn only_the_mathematics_is_compared() {
        let calm = [line(1, 0.5, 1), line(2, 0.25, 1)];
        assert_eq!(
            first_difference(&calm, &[line(1, 0.5, 1), line(2, 0.25, 7)]),
            None
        );
        let bit = f64::from_bits(0.25f64.to_bits() + 1);
        let said = first_difference(&calm, &[line(1, 0.5, 1), line(2, bit, 1)]).unwrap();
        assert!(said.starts_with("differs in line 2"), "{said}");
    }

    #[test]
    fn a_measurement_may_be_left_out_but_not_differ() {
        let plain = [line(1, 0.5, 1)];
        let measured = |first: f64, then: f64| {
            [MetricsLine {
                initial_measures: [("effective_rank".into(), first)].into(),
                measures: [("effective_rank".into(), then)].into(),
                ..line(1, 0.5, 1)
            }]
        };
        let calm = measured(9.0, 8.0);
        assert_eq!(first_difference(&calm, &plain), None);
        assert!(first_difference(&calm, &measured(7.0, 8.0)).is_some());
        assert!(first_difference(&calm, &measured(9.0, 7.0)).is_some());
        assert!(first_difference(&plain, &calm).is_some());
    }

    #[test]
    fn a_line_too_few_or_twice_is_a_difference() {
        let calm = [line(1, 0.5, 1), line(2, 0.25, 1)];
        assert_eq!(
            first_difference(&calm, &calm[..1]).unwrap(),
            "has 1 lines instead of 2"
        );
        assert!(first_difference(&calm, &[line(1, 0.5, 1), line(1, 0.5, 2)]).is_some());
        let twice = [&calm[..], &calm[1..]].concat();
        assert_eq!(
            first_difference(&calm, &twice).unwrap(),
            "has 3 lines instead of 2"
        );
    }
}
