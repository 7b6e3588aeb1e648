//! One trainer without daemon and coordinator. It gives the undisturbed course of a run, and serves tests that need no other program.

use std::fs;
use std::path::Path;
use std::process::Command;

use m2t_common::protocol::machine::StateSource;
use m2t_common::protocol::manifest::CheckpointName;
use m2t_common::protocol::placement::PreferredRanks;
use m2t_common::protocol::report::DeviceEvent;
use m2t_common::recipe::resolve::{RecipeSource, resolve};
use m2t_common::records::ledger::LEDGER_FILE;
use m2t_common::{DeviceId, DeviceIndex, Placement, Recipe, Step};
use serde_json::{Value, json};
use tempfile::TempDir;
use testbed::{Binaries, Cluster, FakeGpus, Process};

use crate::fixture::{Course, Figure, Machine, checkpoint, manifest, sets};

/// A trainer that has ended.
pub(crate) struct Alone {
    /// Its log and its events.
    pub(crate) said: String,
    folder: TempDir,
}

pub(crate) fn recipe(keys: &str) -> Recipe {
    let source = RecipeSource::Experiment {
        name: "alone",
        toml: "world = 1",
    };
    resolve(source, &sets(keys), None).unwrap()
}

impl Alone {
    /// Trains on the first of the `gpus`, or else on the CPU.
    pub(crate) fn train(machine: &Machine, gpus: Option<&FakeGpus>, keys: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        write_start(folder.path(), &recipe(keys), &machine.data);
        Self::run(folder, gpus, "run start.json")
    }

    /// Repeats the steps of a run that has ended, with the slices in its ledger.
    pub(crate) fn replay(cluster: &Cluster, gpus: Option<&FakeGpus>) -> Self {
        let run = cluster.output();
        let recipe = manifest(&run).recipe;
        let folder = tempfile::tempdir().unwrap();

        if let Some(file) = recipe.input_file() {
            fs::copy(run.join(&file.name), folder.path().join(&file.name)).unwrap();
        }
        if recipe.trains_backbone() {
            let mut copy = Command::new("cp");
            copy.current_dir(&run).args(["-r", "--parents"]);
            Process::start("cp", copy.arg(checkpoint(Path::new(""), 0)).arg(folder.path())).expect_exit(0);
        }

        fs::copy(run.join(LEDGER_FILE), folder.path().join("slices.json")).unwrap();
        write_start(folder.path(), &recipe, cluster.settings.data.as_ref().unwrap());
        Self::run(folder, gpus, "run start.json --ledger slices.json")
    }

    fn run(folder: TempDir, gpus: Option<&FakeGpus>, words: &str) -> Self {
        let output = trainer(gpus, words).current_dir(&folder).output().unwrap();
        let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        Self { said, folder }
    }

    pub(crate) fn output(&self) -> &Path {
        self.folder.path()
    }

    pub(crate) fn events(&self) -> impl Iterator<Item = DeviceEvent> {
        self.said
            .lines()
            .filter_map(|line| serde_json::from_str(line).ok())
    }

    /// Fails unless the trainer has reached its end.
    pub(crate) fn course(&self) -> Course {
        let mut digest = String::new();
        let mut losses = Vec::new();
        for event in self.events() {
            match event {
                DeviceEvent::Stepped(report) => losses.push((report.step.0, report.loss_by_rank)),
                DeviceEvent::Checkpointed(report) => digest = report.state_digest,
                DeviceEvent::Finished { .. } | DeviceEvent::Stopped { .. } => return (digest, losses),
                _ => {}
            }
        }
        panic!("the trainer has failed: {}", self.said)
    }

    pub(crate) fn figures(&self) -> Vec<Figure> {
        Vec::from_iter(self.events().filter_map(|event| match event {
            DeviceEvent::Evaluated { line: of } => {
                Some((of.step.0, of.encoder, of.method, [of.n_images, of.n_correct]))
            }
            _ => None,
        }))
    }
}

/// Fails unless the losses of two courses differ by less than this share.
pub(crate) fn assert_close(found: &Course, expected: &Course, tolerance: f64) {
    assert_eq!(found.1.len(), expected.1.len());
    for ((step, found), (_, expected)) in found.1.iter().zip(&expected.1) {
        let is_close = |(found, expected): (&f64, &f64)| (found / expected - 1.0).abs() < tolerance;
        assert!(
            found.iter().zip(expected).all(is_close),
            "step {step}: {found:?} for {expected:?}"
        );
    }
}

/// Returns the line of `m2t-trainer measure`, for two steps on generated images.
pub(crate) fn measure(gpus: Option<&FakeGpus>, options: &str) -> Value {
    let output = trainer(gpus, &format!("measure --steps=1 {options}"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Returns `m2t-trainer` with these words, for the first of the `gpus` if there are any.
pub(crate) fn trainer(gpus: Option<&FakeGpus>, words: &str) -> Command {
    let program = Binaries::get().path("m2t-trainer");
    let mut command = gpus.map_or_else(|| Command::new(&program), |gpus| gpus.command(&program));
    command
        .args(words.split_whitespace())
        .args(gpus.map(|_| "--gpu=0"));
    command
}

fn write_start(output: &Path, recipe: &Recipe, data: &Path) {
    let device = DeviceId {
        machine: "here".parse().unwrap(),
        index: DeviceIndex(0),
    };
    let placement = Placement::place(
        recipe.training.world,
        std::slice::from_ref(&device),
        &PreferredRanks::new(),
    );
    let start_from = if recipe.trains_backbone() {
        StateSource::Checkpoint(CheckpointName::new(Step(0)))
    } else {
        StateSource::Initial
    };

    let classes = fs::read_dir(data).unwrap().map(|class| class.unwrap().path());
    let n_samples: usize = classes.map(|class| fs::read_dir(class).unwrap().count()).sum();
    let start = json!({
        "generation": 1, "device": device, "placement": placement, "recipe": recipe, "data": data,
        "n_samples": n_samples, "output": output, "start_from": start_from, "address": "127.0.0.1",
    });
    fs::write(output.join("start.json"), start.to_string()).unwrap();
}
