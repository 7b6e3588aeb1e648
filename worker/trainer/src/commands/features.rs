//! Writes the features of every image of a folder to a file, in the order of the index, for other programs.
//!
//! Images are cropped at their centre, as in every evaluation. Features are taken after global pooling,
//! neither centred nor scaled to unit length. They are written chunk by chunk, to save memory. Images that cannot
//! be decoded are left out.

mod help;
mod npy;
mod table;

use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;

use anyhow::{Context, ensure};
use m2t_common::evaluation::EncoderKind;
use m2t_common::recipe::Recipe;
use m2t_common::sampler::Sample;
use m2t_data::Index;
use m2t_data::loader::CenterCrop;
use m2t_run_files::quality::best_folder;
use m2t_torch::bytes_of;
use m2t_weights::export::ExportEncoder;
use m2t_weights::import::frozen::is_model;
use m2t_weights::output_path;
use serde_json::{Value, json};
use tch::Kind;

use crate::commands::data_notes;
use crate::commands::image_rules::RangeOption;
use crate::embedding::encoder::Pretrained;
use crate::embedding::resnet::{CHUNK, ChunkImages, Embedder, FrozenEncoder, ImageSet};
use crate::state::checkpoint;
pub use help::FEATURES as HELP;
use table::{FeaturesFormat, FeaturesTable};

#[derive(Clone, Debug, clap::Args)]
pub struct FeaturesOptions {
    /// Output folder of a run, for its newest checkpoint; folder of a checkpoint; or a pretrained ResNet, ViT or DINOv2: a
    /// file, a folder, or owner/name on the Hugging Face hub
    pub run: PathBuf,
    /// Images: a folder, a pack or an archive. May be given several times
    #[arg(long, value_name = "DIR", required = true)]
    pub data: Vec<PathBuf>,
    /// File to write, .safetensors or .npy
    #[arg(short = 'o', long, visible_alias = "output", value_name = "FILE")]
    pub to: PathBuf,
    /// Take the run's best evaluated checkpoint, by the teacher's k-NN accuracy, instead of its newest
    #[arg(long)]
    pub best: bool,
    /// Network whose encoder to use
    #[arg(long, default_value = "teacher")]
    pub side: ExportEncoder,
    /// Side of the images in pixels [default: the recipe's, or the model's]
    #[arg(long, value_parser = clap::value_parser!(u32).range(8..=4096))]
    pub pixels: Option<u32>,
    /// Write a row for every image, also for held-out ones and for those without a class. The labels are then the folders
    /// directly in DIR
    #[arg(long)]
    pub all_images: bool,
    #[command(flatten)]
    pub range: RangeOption,
    /// Threads for decoding and for tensors
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub threads: u32,
}

/// The encoder that the command line names.
struct Source {
    /// Says how it sees images.
    recipe: Recipe,
    encoder: Box<dyn Embedder>,
    /// For the summary.
    name: String,
    /// For the metadata of the file.
    about: Value,
}

/// Writes the file completely or not at all, and returns a summary.
pub fn write(options: &FeaturesOptions) -> anyhow::Result<String> {
    let to = options.to.display();
    let unclear = || format!("the format is not clear from the name {to}; end it in .safetensors or .npy");
    let format = FeaturesFormat::by_ending(&options.to).with_context(unclear)?;
    for file in format.files(&options.to) {
        output_path::check_writable(&file)?;
    }
    m2t_torch::set_threads(options.threads);
    let Source {
        mut recipe,
        encoder,
        name,
        about,
    } = match is_model(&options.run) {
        true => Source::of_model(options)?,
        false => Source::of_run(options)?,
    };
    let index = match options.all_images {
        true => data_notes::open_all(&options.data)?,
        false => data_notes::open_for_rows(&options.data)?,
    };
    options.range.settle(&mut recipe, &[&index])?;
    let about = with_images(about, &recipe, &index);
    let width = encoder.width().unsigned_abs();
    let table = FeaturesTable { format, about, width };
    let crop = CenterCrop {
        threads: options.threads,
        ..CenterCrop::of(&recipe)
    };
    let mut decoded = Ok(index.clone());
    let written = output_path::write_atomically(&options.to, |file| {
        let header = table.header(&index, 0)?;
        file.write_all(&header)?;
        decoded =
            fill(file, &*encoder, &ImageSet::all(&index, crop)).map(|some| index.pick(some.into_iter()));
        // Any error removes the file. That of `fill` is reported below, with its causes.
        let decoded = decoded.as_ref().map_err(|_| io::ErrorKind::Other)?;
        table.finish(file, header.len(), decoded)
    });
    let decoded = decoded?;
    written?;
    format.put_beside(&options.to, &decoded)?;
    let (n_all, n_rows) = (index.n_samples(), decoded.n_samples());
    let left_out = match n_all - n_rows {
        0 => String::new(),
        n => format!("; left out {n} of {n_all} images, which cannot be decoded"),
    };
    Ok(format!(
        "wrote {to}: features [{n_rows}, {width}] of {name}{left_out}"
    ))
}

/// Completes the metadata of the file.
fn with_images(mut about: Value, recipe: &Recipe, index: &Index) -> Value {
    about["format"] = "pt".into();
    about["m2t_version"] = env!("CARGO_PKG_VERSION").into();
    about["pixels"] = recipe.training.pixels.to_string().into();
    about["data_fingerprint"] = json!(index.facts().fingerprint);
    for (key, range) in recipe.value_ranges().by_key() {
        about[key] = range.to_string().into();
    }
    if !recipe.images.bands.is_empty() {
        about["bands"] = recipe.images.bands.to_string().into();
    }
    about
}

impl Source {
    fn of_run(options: &FeaturesOptions) -> anyhow::Result<Self> {
        let best = options.best.then(|| best_folder(&options.run)).transpose()?;
        let folder = checkpoint::find(best.as_ref().unwrap_or(&options.run));
        let (manifest, snapshot) = checkpoint::read(&folder)?;
        let (mut recipe, step, side) = (manifest.recipe, manifest.step, options.side.name());
        ensure!(
            recipe.training.linear.is_none(),
            "{} has a linear head and no encoder; give the run whose encoder it evaluates",
            folder.display()
        );
        let kind = match options.side {
            ExportEncoder::Student => EncoderKind::Student,
            ExportEncoder::Teacher => EncoderKind::Teacher,
        };
        recipe.training.pixels = options.pixels.unwrap_or(recipe.training.pixels);
        Ok(Self {
            encoder: Box::new(FrozenEncoder::restored(&recipe, &snapshot, &folder, kind)?),
            name: format!("the {side}'s encoder at step {step}"),
            about: json!({
                "arch": recipe.model.arch.to_string(),
                "side": side,
                "step": step.to_string(),
                "state_digest": manifest.state_digest,
                "recipe": recipe.name,
            }),
            recipe,
        })
    }

    fn of_model(options: &FeaturesOptions) -> anyhow::Result<Self> {
        let name = options.run.display().to_string();
        ensure!(
            !options.best && matches!(options.side, ExportEncoder::Teacher),
            "{name} holds one encoder; leave out --best and --side, or give a run"
        );
        let model = Pretrained::read(&options.run, options.pixels)?;
        Ok(Self {
            about: json!({ "arch": model.arch, "model": name, "model_blake3": model.blake3 }),
            recipe: model.recipe,
            encoder: model.encoder,
            name,
        })
    }
}

/// Writes the features of all images that decode, and returns these images.
fn fill(file: &mut File, encoder: &dyn Embedder, images: &ImageSet) -> anyhow::Result<Vec<Sample>> {
    let mut decoded = Vec::new();
    for chunk in 0..images.n_chunks() {
        let ChunkImages { images, labels, .. } = images.images(chunk)?;
        let (features, _) = labels.known(&encoder.embed(&images));
        file.write_all(&bytes_of(&features.to_kind(Kind::Float)))?;
        let samples = (chunk * CHUNK..).map(Sample).zip(labels.0);
        decoded.extend(samples.filter_map(|(sample, label)| label.map(|_| sample)));
    }
    let root = images.root().display();
    ensure!(!decoded.is_empty(), "no image in {root} can be decoded");
    Ok(decoded)
}

#[cfg(test)]
mod tests;
