//! The images and the recipe of these tests, and what a run leaves in its output folder.

use std::path::{Path, PathBuf};

use m2t_common::protocol::manifest::Manifest;
use m2t_common::quality::evaluation::{EvaluationLine, Method};
use m2t_common::recipe::EncoderKind;
use m2t_common::records::journal::JournalState;
use m2t_run_files::checkpoints;
use m2t_run_files::journal::{JOURNAL, read_whole};
use tempfile::TempDir;
use testbed::{Binaries, Cluster, ClusterSettings, FakeGpus};

pub(crate) const RELEASED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/released");
pub(crate) const SMALL: &str = "arch=resnet18 channels=8 stem=small hidden_dim=32 low_dim=16 pixels=16";
/// A run that ends when its test stops it cannot finish before a fault, however busy the machine is.
pub(crate) const ENDLESS: &str = "steps=100000";
/// Leaves out all that a test has not asked for. The features of so few steps, or of a dry GPU, may count as collapsed.
const BARE: &str = "batch=16 warmup_epochs=0 run.measured_images=0 run.verify_every=0 run.fused_norms=false run.on_collapse=warn";

/// The digest of the final state, and the losses of each step's ranks.
pub(crate) type Course = (String, Vec<(u64, Vec<f64>)>);
/// Step, encoder and method of an evaluation, with its numbers of images and of correct ones.
pub(crate) type Figure = (u64, EncoderKind, Method, [u64; 2]);

/// A temporary folder with images.
pub(crate) struct Machine {
    folder: TempDir,
    pub(crate) data: PathBuf,
}

impl Machine {
    /// An epoch has three steps.
    pub(crate) fn new() -> Self {
        Self::with_images("--classes 2 --train-per-class 24 --val-per-class 9 --pixels 16")
    }

    /// Takes the options of `m2t data synth`.
    pub(crate) fn with_images(options: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        testbed::copy_photographs(options, &folder.path().join("data"));
        Self {
            data: folder.path().join("data/train"),
            folder,
        }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Returns GPUs of their own for each name.
    pub(crate) fn gpus(&self, name: &str) -> FakeGpus {
        FakeGpus::new(self.path(name))
    }

    /// Returns a cluster that waits for so many devices at its start, and continues with one. No process runs yet.
    pub(crate) fn cluster(&self, world: u32, n_devices: u32, keys: &str) -> Cluster {
        let mut cluster = Cluster::new(ClusterSettings {
            world,
            min_devices: None,
            experiment: "warmup_epochs = 0".to_owned(),
            data: Some(self.data.clone()),
            trainer: Binaries::get().path("m2t-trainer"),
            log: None,
        });
        cluster.coordinator_options = options(keys);
        cluster.coordinator_options.extend([
            format!("--start-devices={n_devices}"),
            "--min-devices=1".to_owned(),
        ]);
        cluster
    }

    /// Starts the coordinator of such a cluster, for the [`SMALL`] network.
    pub(crate) fn started(&self, world: u32, n_devices: u32, keys: &str) -> Cluster {
        let mut cluster = self.cluster(world, n_devices, &format!("{SMALL} {keys}"));
        cluster.start_coordinator();
        cluster
    }
}

/// Lays `keys`, which are values of `--set` with spaces between them, over those that all tests share.
pub(crate) fn sets(keys: &str) -> Vec<String> {
    Vec::from_iter(BARE.split(' ').chain(keys.split_whitespace()).map(str::to_owned))
}

/// Returns the [`sets`] as options.
pub(crate) fn options(keys: &str) -> Vec<String> {
    Vec::from_iter(sets(keys).iter().map(|set| format!("--set={set}")))
}

pub(crate) fn train_on(cluster: &Cluster, n_steps: u64) {
    let reached = cluster.wait_for("progress", |status| status.progress.is_some());
    cluster.wait_for_step(reached.progress.unwrap().step.0 + n_steps);
}

/// Takes two more steps, and stops the run.
pub(crate) fn stop(cluster: &mut Cluster) {
    train_on(cluster, 2);
    cluster.order(&["stop"]).unwrap();
    cluster.expect_exit(4);
}

/// Fails unless every later generation began with a state in memory, and the audit passes.
pub(crate) fn assert_nothing_lost(cluster: &Cluster) {
    let formed = cluster.events("generation_formed");
    assert!(
        formed[1..].iter().all(|text| text.contains("in memory")),
        "{formed:#?}"
    );
    cluster.audit();
}

pub(crate) fn checkpoint(run: &Path, step: u64) -> PathBuf {
    run.join(format!("checkpoints/step-{step:09}"))
}

/// Returns that of the newest checkpoint.
pub(crate) fn manifest(run: &Path) -> Manifest {
    checkpoints::read_manifest(&checkpoints::find(run)).unwrap()
}

pub(crate) fn journal(cluster: &Cluster) -> JournalState {
    JournalState::of(&read_whole(&cluster.output().join("state").join(JOURNAL)).unwrap())
}

pub(crate) fn course(cluster: &Cluster) -> Course {
    let losses = cluster.metrics().into_iter().map(|line| {
        let by_rank = serde_json::from_value(line["loss_by_rank"].clone()).unwrap();
        (line["step"].as_u64().unwrap(), by_rank)
    });
    (manifest(&cluster.output()).state_digest, losses.collect())
}

pub(crate) fn figures(cluster: &Cluster) -> Vec<Figure> {
    let text = std::fs::read_to_string(cluster.output().join("evaluations.jsonl")).unwrap();
    let lines = text
        .lines()
        .map(|line| serde_json::from_str::<EvaluationLine>(line).unwrap());
    Vec::from_iter(lines.map(|of| (of.step.0, of.encoder, of.method, [of.n_images, of.n_correct])))
}
