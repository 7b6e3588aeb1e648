//! A tiny recipe with its images. It has four ranks of four images, and an epoch has two steps.

use std::path::{Path, PathBuf};
use std::rc::Rc;

use m2t_common::Recipe;
use m2t_common::recipe::resolve::{RecipeSource, resolve};
use m2t_data::synth::{Synth, generate};
use tempfile::TempDir;

use super::run::{Course, Run};

pub(super) const N_STEPS: u64 = 4;
pub(super) const N_SAMPLES: u64 = 32;
/// Far more than a test tries in any step.
pub(super) const MOST_OPERATIONS: usize = 64;

const ENCODER: &str =
    "arch = 'resnet18'\nchannels = 4\npixels = 16\nworld = 4\nbatch = 16\nwarmup_epochs = 0\n";
const PRETRAINING: &str = "hidden_dim = 8\nlow_dim = 8\nrun.measured_images = 0\n";
/// A ViT with 8 features, as a run stores it.
const TEACHER: &str = "5d8843094c674b13f49b489b924e422dfb0d9050ead9e694a2d12a96d73f9778";

#[derive(Clone)]
pub(super) struct Experiment {
    toml: String,
    /// Values of `--set`.
    sets: Vec<String>,
    /// What the coordinator would copy into the output folder.
    pub(super) input_file: Option<PathBuf>,
    /// Whether `run.elastic` must leave its ranks as they are.
    pub(super) keeps_whole_ranks: bool,
    pub(super) data: PathBuf,
    folder: Rc<TempDir>,
}

impl Experiment {
    /// Pretrains with these values of `--set`, which spaces separate.
    pub(super) fn of(sets: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let experiment = Self {
            toml: format!("{ENCODER}{PRETRAINING}"),
            sets: vec![format!("steps={N_STEPS}"), "run.verify_every=0".to_owned()],
            input_file: None,
            keeps_whole_ranks: false,
            data: pictures(&folder.path().join("data")),
            folder: Rc::new(folder),
        };
        experiment.with(sets)
    }

    /// Has a loss on the features and on the patches.
    pub(super) fn distillation() -> Self {
        let mut experiment = Self::of("");
        experiment.toml += &format!(
            "[distill]\ndigest = '{TEACHER}'\npixels = 16\nview = 'squeezed'\ncrop = 1.0\npatch_share = 0.5\n"
        );

        let stored = format!("../../tests/released/patches-1/teacher-{TEACHER}.safetensors");
        experiment.input_file = Some(Path::new(env!("CARGO_MANIFEST_DIR")).join(stored));
        experiment
    }

    /// Takes the features of its second epoch from the cache.
    pub(super) fn linear_head() -> Self {
        let mut experiment = Self::of("");
        let mut pretraining = Run::of(&experiment);
        let digest = pretraining.finish(&["a"]).digest;

        experiment.toml = format!(
            "base = 'linear_byol'\n{ENCODER}[linear]\nclasses = 2\ndraws = 1\ndigest = '{digest}'\n[run]\nencoder = {:?}\n",
            pretraining.output()
        );
        experiment
    }

    pub(super) fn with(&self, sets: &str) -> Self {
        let mut changed = self.clone();
        changed.sets.extend(sets.split_whitespace().map(str::to_owned));
        changed
    }

    pub(super) fn with_loss(mut self, text: &str) -> Self {
        self.toml += &format!("loss_function = {text:?}\n");
        self
    }

    pub(super) fn keeping_whole_ranks(mut self) -> Self {
        self.keeps_whole_ranks = true;
        self
    }

    pub(super) fn recipe(&self) -> Recipe {
        let source = RecipeSource::Experiment {
            name: "promises",
            toml: &self.toml,
        };
        resolve(source, &self.sets, None).unwrap()
    }

    /// Returns the course of one device that nothing disturbs.
    pub(super) fn calm(&self) -> Course {
        Run::of(self).finish(&["a"])
    }

    /// Fails unless two courses have equal bits. With synchronised norms, other shares of the devices may round differently.
    #[track_caller]
    pub(super) fn assert_same(&self, found: &Course, expected: &Course) {
        if self.is_synchronised() {
            let distance = found.distance(expected);
            assert!(distance < 1e-10, "the courses differ by {distance:e}");
        } else {
            assert_eq!(
                (&found.digest, &found.losses),
                (&expected.digest, &expected.losses)
            );
        }
    }

    pub(super) fn is_synchronised(&self) -> bool {
        self.recipe().synchronised_norms().any()
    }

    /// Returns the numbers of a step's operations in which tests step in. Synchronised norms have more than a hundred that are alike.
    pub(super) fn operations(&self) -> impl Iterator<Item = usize> + use<> {
        let stride = if self.is_synchronised() { 19 } else { 1 };
        (0..MOST_OPERATIONS).map(move |number| number * stride)
    }

    /// Returns an empty folder, which lasts as long as the experiment.
    pub(super) fn new_folder(&self) -> PathBuf {
        tempfile::tempdir_in(self.folder.path()).unwrap().keep()
    }
}

/// Draws the same images in every folder, and returns the path of those for training.
pub(super) fn pictures(folder: &Path) -> PathBuf {
    let synth = Synth {
        classes: 2,
        train_per_class: N_SAMPLES as u32 / 2,
        val_per_class: 5,
        pixels: 16,
        ..Synth::new(folder)
    };
    generate(&synth).unwrap();
    folder.join("train")
}
