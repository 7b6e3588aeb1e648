//! Compares the result of the run under faults with that of the reference run, and audits it.

use m2t_common::Step;
use m2t_common::protocol::manifest::CheckpointName;
use m2t_run_files::MetricsLine;
use m2t_run_files::checkpoints::{CheckpointFolder, VerifyDepth};
use testbed::{Cluster, Process, Replayed, wait_for};

pub(super) struct Verdict {
    pub(super) n_generations: u64,
    pub(super) n_elastic_steps: u64,
    pub(super) digest: String,
    pub(super) calm_digest: String,
    pub(super) difference: Option<String>,
    /// "clean", or what `m2t audit` found.
    pub(super) audit: String,
}

/// Whether the images were there throughout the run under faults.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Images {
    AlwaysThere,
    SometimesAway,
}

impl Verdict {
    /// `stopped` has done `n_steps`. `calm` has not begun, and writes a checkpoint after as many.
    pub(super) fn of(stopped: &Cluster, mut calm: Cluster, n_steps: u64, images: Images) -> Self {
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
        Self {
            n_generations: lines.last().unwrap().generation,
            n_elastic_steps: 0,
            digest: digest(stopped, n_steps),
            calm_digest: digest(&calm, n_steps),
            difference: first_difference(&metrics(&calm)[..n_steps as usize], &lines, images),
            audit: audit(stopped),
        }
    }

    /// Compares with one process that computes the slices of `stopped`.
    pub(super) fn of_elastic(stopped: &Cluster, n_steps: u64) -> Self {
        let replayed = Replayed::of_cluster(stopped).unwrap();
        let lines = metrics(stopped);

        let mut expected = lines.clone();
        expected.resize(replayed.losses.len(), MetricsLine::default());
        for (line, (step, losses)) in expected.iter_mut().zip(replayed.losses) {
            line.step = step;
            line.loss_by_rank = losses.into_iter().map(Some).collect();
        }

        Self {
            n_generations: lines.last().unwrap().generation,
            n_elastic_steps: replayed.n_elastic_steps,
            digest: digest(stopped, n_steps),
            calm_digest: replayed.digest,
            difference: first_difference(&expected, &lines, Images::AlwaysThere),
            audit: audit(stopped),
        }
    }
}

fn audit(stopped: &Cluster) -> String {
    let mut audit = Process::start(
        "m2t audit",
        stopped.program("m2t").arg("audit").arg(stopped.output()),
    );
    if audit.wait() == Some(0) {
        "clean".to_owned()
    } else {
        audit.output()
    }
}

fn metrics(cluster: &Cluster) -> Vec<MetricsLine> {
    serde_json::from_value(cluster.metrics().into()).unwrap()
}

/// Describes the first difference, if there is one. Equal text of floats means equal bits.
fn first_difference(calm: &[MetricsLine], lines: &[MetricsLine], images: Images) -> Option<String> {
    for (i, (calm, line)) in calm.iter().zip(lines).enumerate() {
        let mut calm = calm.clone();
        // A run leaves a measurement out if its images are away, or if a device fails during it.
        if line.measures.is_empty() && (images == Images::SometimesAway || may_end_generation(lines, i)) {
            calm.measures.clear();
        }
        if line.initial_measures.is_empty() && images == Images::SometimesAway {
            calm.initial_measures.clear();
        }
        let expected = mathematics(&calm);
        let found = mathematics(line);
        if found != expected {
            return Some(format!(
                "differs in line {}: {found} instead of {expected}",
                i + 1
            ));
        }
    }
    let (n_calm, n) = (calm.len(), lines.len());
    (n_calm != n).then(|| format!("has {n} lines instead of {n_calm}"))
}

fn may_end_generation(lines: &[MetricsLine], i: usize) -> bool {
    lines
        .get(i + 1)
        .is_none_or(|next| next.generation != lines[i].generation)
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

    fn difference(calm: &[MetricsLine], lines: &[MetricsLine]) -> Option<String> {
        first_difference(calm, lines, Images::AlwaysThere)
    }

    #[test]
    fn only_the_mathematics_is_compared() {
        let calm = [line(1, 0.5, 1), line(2, 0.25, 1)];
        assert_eq!(difference(&calm, &[line(1, 0.5, 1), line(2, 0.25, 7)]), None);
        let bit = f64::from_bits(0.25f64.to_bits() + 1);
        let said = difference(&calm, &[line(1, 0.5, 1), line(2, bit, 1)]).unwrap();
        assert!(said.starts_with("differs in line 2"), "{said}");
    }

    /// Returns two steps, with these measures before and after the first.
    fn measured(before: Option<f64>, after: Option<f64>, next_generation: u64) -> [MetricsLine; 2] {
        let measures = |rank: Option<f64>| {
            rank.map(|rank| ("effective_rank".into(), rank))
                .into_iter()
                .collect()
        };
        let first = MetricsLine {
            initial_measures: measures(before),
            measures: measures(after),
            ..line(1, 0.5, 1)
        };
        [first, line(2, 0.25, next_generation)]
    }

    #[test]
    fn a_measurement_may_be_left_out_only_at_a_regroup_or_without_images() {
        let calm = measured(Some(9.0), Some(8.0), 1);
        assert_eq!(difference(&calm, &measured(Some(9.0), None, 2)), None);
        assert!(difference(&calm, &measured(Some(9.0), None, 1)).is_some());
        assert!(difference(&calm, &measured(None, Some(8.0), 2)).is_some());
        let none = measured(None, None, 1);
        assert_eq!(first_difference(&calm, &none, Images::SometimesAway), None);
    }

    #[test]
    fn a_measurement_may_never_differ() {
        let calm = measured(Some(9.0), Some(8.0), 1);
        for other in [
            measured(Some(7.0), Some(8.0), 2),
            measured(Some(9.0), Some(7.0), 2),
        ] {
            assert!(first_difference(&calm, &other, Images::SometimesAway).is_some());
        }
        assert!(first_difference(&measured(None, None, 1), &calm, Images::SometimesAway).is_some());
    }

    #[test]
    fn a_line_too_few_or_twice_is_a_difference() {
        let calm = [line(1, 0.5, 1), line(2, 0.25, 1)];
        assert_eq!(difference(&calm, &calm[..1]).unwrap(), "has 1 lines instead of 2");
        assert!(difference(&calm, &[line(1, 0.5, 1), line(1, 0.5, 2)]).is_some());
        let twice = [&calm[..], &calm[1..]].concat();
        assert_eq!(difference(&calm, &twice).unwrap(), "has 3 lines instead of 2");
    }
}
