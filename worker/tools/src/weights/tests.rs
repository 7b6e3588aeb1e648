//! Exports and imports of small networks.

mod export;
mod import;

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use clap::{Args, Parser};
use m2t_common::recipe::resolve::{RecipeSource, resolve};
use m2t_common::{Recipe, Step};
use m2t_encoder::state::checkpoint::{self, CheckpointMetadata};
use m2t_weights::export::ExportEncoder;
use m2t_weights::pth;
use m2t_weights::snapshot::{NamedBytes, Snapshot};
use safetensors::Dtype;
use tempfile::TempDir;

use super::*;

const WORLD: u32 = 2;

fn recipe(settings: &str) -> Recipe {
    let toml = format!(
        "arch = \"resnet18\"\nchannels = 8\nhidden_dim = 8\nlow_dim = 4\npixels = 32\nworld = {WORLD}\nbatch = 8\nsteps = 9\n\
         warmup_epochs = 0\n{settings}"
    );
    let name = "small";
    resolve(RecipeSource::Experiment { name, toml: &toml }, &[], None).unwrap()
}

/// Writes a run with one checkpoint.
fn run_with(recipe: &Recipe, snapshot: &Snapshot) -> TempDir {
    let output = tempfile::tempdir().unwrap();
    let metadata = CheckpointMetadata {
        recipe: recipe.clone(),
        n_samples: 100,
        origin: None,
        measures: BTreeMap::new(),
    };
    let folder = output.path().join("checkpoints");
    checkpoint::write(&folder, &snapshot.tensor_refs(), &metadata).unwrap();
    output
}

/// Parses the command line `FROM --to TO OPTIONS` of an export or an import.
fn parse<T: Args>(from: &Path, to: &Path, options: &str) -> T {
    #[derive(Parser)]
    struct Line<T: Args> {
        #[command(flatten)]
        options: T,
    }

    let [from, to] = [from, to].map(|path| path.to_str().unwrap());
    let words = ["m2t", from, "--to", to].into_iter();
    Line::parse_from(words.chain(options.split_whitespace())).options
}

fn read_pth(file: &Path) -> BTreeMap<String, NamedBytes> {
    let archive = pth::Archive::parse(fs::read(file).unwrap()).unwrap();
    let entries = archive.root().entries().unwrap();
    entries
        .map(|(name, tensor)| (name.text().unwrap().to_owned(), tensor.tensor().unwrap()))
        .collect()
}

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in {text}");
    }
}
