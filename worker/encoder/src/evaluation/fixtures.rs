//! Generated pictures and a small recipe, for the tests of evaluations here and in `m2t-training`.

use std::path::Path;

use m2t_common::Recipe;
use m2t_common::quality::evaluation::Protocol;
use m2t_common::recipe::resolve::{RecipeSource, resolve};
use m2t_data::synth::{Synth, generate};
use m2t_data::{Cache, Index};

use super::classes::ClassEvaluator;

/// Generates 3 classes with 150 training and 81 held-out pictures. The last chunks are partial.
pub(super) fn pictures(dir: &Path) {
    let synth = Synth {
        classes: 3,
        train_per_class: 50,
        val_per_class: 27,
        pixels: 16,
        ..Synth::new(dir)
    };
    generate(&synth).unwrap();
}

pub(super) fn recipe(more: &str) -> Recipe {
    let toml = format!(
        "arch = \"resnet18\"\nchannels = 8\nstem = \"small\"\nhidden_dim = 16\nlow_dim = 8\npixels = 16\nworld = 2\nbatch = 8\nepochs = 1\nwarmup_epochs = 0\n{more}\n[run]\nevaluate = \"full\"\n"
    );
    resolve(
        RecipeSource::Experiment {
            name: "new_evaluator",
            toml: &toml,
        },
        &[],
        None,
    )
    .unwrap()
}

pub(super) fn open(dir: &Path, part: &str) -> Index {
    Index::open(&dir.join(part), &Cache::none()).unwrap()
}

pub(super) fn new_evaluator(dir: &Path, recipe: &Recipe) -> ClassEvaluator {
    ClassEvaluator::new(
        Protocol::of_run(&recipe.run),
        &open(dir, "train"),
        &open(dir, "val"),
    )
    .unwrap()
}
