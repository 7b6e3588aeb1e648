//! A link between stand-in GPUs fails in one collective operation after another. The device that notices aborts, and
//! the others end the operation on wrong bytes and without an error.

use std::path::PathBuf;

use tempfile::TempDir;
use testbed::{Binaries, Cluster, ClusterSettings, Collective, Cut, Process};

use crate::course;
use crate::evaluation::figures;
use crate::regroup::assert_nothing_lost;

/// An epoch is one step, and each chunk of an evaluation has a device.
const SYNTH: &str = "data synth --classes 2 --train-per-class 3 --val-per-class 3 --pixels 16";

struct Experiment {
    folder: TempDir,
    evaluate: &'static str,
}

impl Experiment {
    fn new(evaluate: &'static str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let mut synth = std::process::Command::new(Binaries::get().path("m2t"));
        Process::start("m2t data synth", synth.args(SYNTH.split(' ')).arg(folder.path())).expect_exit(0);
        Self { folder, evaluate }
    }

    fn data(&self) -> PathBuf {
        self.folder.path().join("train")
    }

    /// Trains three ranks to the end. Each generation has one of the cuts.
    fn run(&self, n_steps: usize, n_gpus: u32, cuts: &[Cut]) -> Cluster {
        let experiment = format!(
            "arch = \"resnet18\"\nchannels = 4\nhidden_dim = 16\nlow_dim = 8\npixels = 16\nbatch = 6\nsteps = {n_steps}\n\
             warmup_epochs = 0\n[run]\nmeasured_images = 0\nevaluate = \"{}\"\nheartbeat_timeout = \"10s\"\n",
            self.evaluate
        );
        let mut cluster = Cluster::new(ClusterSettings {
            world: 3,
            min_devices: Some(n_gpus),
            experiment,
            data: Some(self.data()),
            trainer: Binaries::get().path("m2t-trainer"),
            log: None,
        });
        cluster.gpus("a").cut(cuts);
        cluster.start_coordinator();
        cluster.start_daemon("a", &format!("gpu:{n_gpus}"));
        for step in 1..=n_steps {
            let checkpoint = format!("step-{step:09}");
            let is_done =
                |line: &str| (line.contains(&checkpoint) || line.contains("finished")).then_some(());
            cluster.coordinator().wait_for_line(&checkpoint, is_done);
        }
        cluster.expect_exit(0);
        cluster
    }

    /// Returns the operations from one step's sum of gradients to that of the next.
    fn cycle(&self) -> Vec<Collective> {
        let mut all = self.run(2, 3, &[]).gpus("a").collectives();
        assert_eq!(
            all.remove(0).n_bytes,
            25 << 20,
            "a group warms up with a whole bucket"
        );
        assert!(
            all[0].is_broadcast,
            "only a broadcast is sure to connect NCCL's ring"
        );
        let largest = all.iter().map(|operation| operation.n_bytes).max().unwrap();
        let sums: Vec<usize> = (0..all.len()).filter(|i| all[*i].n_bytes == largest).collect();
        assert_eq!(sums.len(), 2, "{all:?}");
        all[sums[0]..sums[1]].to_vec()
    }

    /// Returns the operations that were cut, after it has compared the run with an undisturbed one.
    fn survives(&self, n_steps: usize, cuts: &[Cut]) -> Vec<Collective> {
        let disturbed = self.run(n_steps, 3, cuts);
        let calm = self.run(n_steps, 1, &[]);
        assert_eq!(course(&disturbed), course(&calm));
        if self.evaluate != "off" {
            assert_eq!(figures(&disturbed), figures(&calm));
        }
        assert_nothing_lost(&disturbed);
        let mut hit = disturbed.gpus("a").collectives();
        hit.retain(|operation| operation.is_cut);
        assert_eq!(hit.len(), cuts.len(), "{hit:?}");
        hit
    }
}

/// Cuts every operation of a step. Of an evaluation it cuts the first of each size, and every fourth.
#[test]
fn a_cut_in_any_collective_of_a_step_or_an_evaluation_changes_no_bit() {
    let n_of_step = Experiment::new("off").cycle().len();
    let experiment = Experiment::new("full");
    let cycle = experiment.cycle();
    assert!(cycle.len() > n_of_step + 10, "{cycle:?}");
    // Each generation commits a step first, because the coordinator pauses after those that commit none. Two operations
    // of that step come before the sum of gradients.
    let anchor = cycle[0].n_bytes;
    let size_at = |offset: usize| cycle[offset % cycle.len()].n_bytes;
    let mut offsets = Vec::from_iter(n_of_step - 2..n_of_step - 2 + cycle.len());
    offsets.retain(|&offset| {
        let is_of_step = offset + 2 >= cycle.len();
        let has_new_size = (n_of_step - 2..offset).all(|earlier| size_at(earlier) != size_at(offset));
        is_of_step || has_new_size || offset.is_multiple_of(4)
    });
    let cuts = Vec::from_iter(offsets.iter().map(|&offset| Cut::Send { anchor, offset }));
    let hit = experiment.survives(cuts.len() + 4, &cuts);
    let sizes = Vec::from_iter(hit.iter().map(|operation| operation.n_bytes));
    assert_eq!(sizes, Vec::from_iter(offsets.into_iter().map(size_at)));
}

#[test]
fn a_cut_in_any_collective_of_a_peer_recovery_changes_no_bit() {
    const N_CUT: usize = 19;
    const N_WARM_UP: usize = 3;
    let experiment = Experiment::new("off");
    let cycle = experiment.cycle();
    // The last device misses the end of a second step, so the next generation must send it the state.
    let leave_behind = Cut::Receive {
        anchor: cycle[0].n_bytes,
        offset: 2 * cycle.len() - 3,
    };
    let pairs = (0..N_CUT).flat_map(|offset| [leave_behind, Cut::Send { anchor: 0, offset }]);
    let hit = experiment.survives(2 * N_CUT + 2, &pairs.collect::<Vec<_>>());
    let of_recovery: Vec<bool> = hit
        .iter()
        .skip(1)
        .step_by(2)
        .skip(N_WARM_UP)
        .map(|operation| operation.is_broadcast)
        .collect();
    // The cuts begin before the broadcasts, and end after their proof.
    let first = of_recovery.iter().position(|is_broadcast| *is_broadcast).unwrap();
    let last = of_recovery
        .iter()
        .rposition(|is_broadcast| *is_broadcast)
        .unwrap();
    assert!(first > 0 && last + 2 < of_recovery.len(), "{hit:?}");
}
