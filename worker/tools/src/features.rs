//! Writes the features of every image of a folder to a file, in the order of the index, for other programs.
//!
//! Images are seen as in every evaluation. Features are taken after global pooling,
//! neither centred nor scaled to unit length. They are written chunk by chunk, to save memory. Images that cannot
//! be decoded are left out. With `--patches`, an image has a row for each cell of its [grid](super::patches).

mod help;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use m2t_common::recipe::Framing;
use m2t_common::recipe::sampler::Sample;
use m2t_common::{counted, refuse};
use m2t_data::Index;
use m2t_encoder::embedding::{CHUNK, Encoder, ImageSet, Opened, Origin, Pass};
use m2t_encoder::evaluation::measures::spread;
use m2t_program::log::warn_user;
use m2t_torch::bytes_of;
use m2t_weights::export::ExportEncoder;
use m2t_weights::features::{FeatureRows, FeaturesFormat, FeaturesOutput, WrittenImages};
use tch::{Device, Kind, Tensor};

use super::data_notes;
use super::encoder_options::{CommandEncoder, EncoderOptions};
use super::patches::PatchView;

pub use help::FEATURES as HELP;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(15);
/// Features with less spread are collapsed in any network, if they are those of at least so many images.
const LEAST_SPREAD: f64 = 0.01;
const FEWEST_FOR_SPREAD: usize = 8;

/// The metadata of the file.
type About = BTreeMap<&'static str, String>;

#[derive(Clone, Debug, clap::Args)]
pub struct FeaturesOptions {
    /// Images: a folder, a pack or an archive. May be given several times
    #[arg(long, value_name = "DIR", required = true)]
    pub data: Vec<PathBuf>,
    /// File to write, .safetensors or .npy
    #[arg(short = 'o', long, visible_alias = "output", value_name = "FILE")]
    pub to: PathBuf,
    /// Write a row for every image, also for held-out ones and for those without a class. The labels are then the folders
    /// directly in DIR
    #[arg(long)]
    pub all_images: bool,
    /// Beside an .npy, also write the sizes of the images' files, by which m2t notices rows of other images. A .safetensors
    /// file always has them
    #[arg(long)]
    pub sizes: bool,
    /// Write a grid of features for each image, which covers all of it. --pixels is then the shorter side
    #[arg(long)]
    pub patches: bool,
    #[command(flatten)]
    pub of: FeaturesOf,
}

/// Whose features are computed, and how.
#[derive(Clone, Debug, clap::Args)]
pub struct FeaturesOf {
    /// Output folder of a run, for its newest checkpoint; folder of a checkpoint; or a backbone file or other pretrained
    /// model: a file, a folder, or hf://owner/name on the Hugging Face hub
    pub run: PathBuf,
    /// Network whose encoder to use
    #[arg(long, default_value = "teacher")]
    pub side: ExportEncoder,
    /// Write the outputs of the run's projector. That of a distillation maps to the frozen teacher's features, minus their mean
    #[arg(long)]
    pub projector: bool,
    /// Type to compute in, as under torch.autocast; the features are written as float32
    #[arg(long, default_value = "float32")]
    pub dtype: Precision,
    #[command(flatten)]
    pub encoder: EncoderOptions,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Precision {
    /// Exact enough for every use
    Float32,
    /// Faster on GPUs from Ampere on, and on processors with bfloat16
    Bfloat16,
    /// Faster on GPUs; some networks overflow
    Float16,
}

impl FeaturesOptions {
    fn rows(&self) -> FeatureRows {
        match self.patches {
            true => FeatureRows::Patches,
            false => FeatureRows::Images,
        }
    }
}

impl FeaturesOf {
    pub(super) fn open(&self) -> anyhow::Result<CommandEncoder> {
        let mut own = self.encoder.open_healthy(&self.run, self.side, self.projector)?;
        let narrow = match self.dtype {
            Precision::Float32 => return Ok(own),
            Precision::Bfloat16 => Kind::BFloat16,
            Precision::Float16 => Kind::Half,
        };
        own.opened.encoder = own
            .opened
            .encoder
            .cast(narrow, Kind::Float, own.hardware.device());
        Ok(own)
    }

    pub(super) fn patch_view(&self, encoder: &Encoder) -> anyhow::Result<PatchView> {
        if self.projector {
            refuse!(
                "a projector takes the features of a whole image, not those of patches; ask for only one of the two"
            );
        }
        PatchView::of(encoder)
    }

    /// Converts features to float32 on the CPU, and refuses any that are not finite.
    pub(super) fn checked(&self, features: &Tensor) -> anyhow::Result<Tensor> {
        let checked = finite(features.to_device(Device::Cpu).to_kind(Kind::Float));
        ensure!(
            checked.is_ok() || self.dtype != Precision::Float16,
            "the features are not finite in float16; compute them in bfloat16 or float32"
        );
        checked
    }
}

/// Writes the file completely or not at all, and returns a summary.
pub fn write(options: &FeaturesOptions) -> anyhow::Result<String> {
    // A wrong name is refused before a model is fetched.
    format_of(options)?;
    write_with(options, &mut options.of.open()?.opened)
}

fn format_of(options: &FeaturesOptions) -> anyhow::Result<FeaturesFormat> {
    let to = options.to.display();
    let unclear = || format!("the format is not clear from the name {to}; end it in .safetensors or .npy");
    let format = match FeaturesFormat::by_ending(&options.to).with_context(unclear)? {
        FeaturesFormat::Npy if options.sizes => FeaturesFormat::NpyWithSizes,
        format => format,
    };
    format.check(&options.to, options.rows())?;
    Ok(format)
}

/// Like [`write`], with the encoder that the options name. Fits its view to the images.
pub(super) fn write_with(options: &FeaturesOptions, opened: &mut Opened) -> anyhow::Result<String> {
    let format = format_of(options)?;
    let mut patches = None;
    if options.patches {
        patches = Some(options.of.patch_view(&opened.encoder)?);
        opened.view.framing = Framing::WHOLE;
    }

    let annotations = &options.of.encoder.annotated.annotations;
    let index = match options.all_images {
        true => data_notes::open_all(&options.data, annotations)?,
        false => data_notes::open_for_rows(&options.data, annotations)?,
    };
    options.of.encoder.settle(opened, &[&index])?;

    let encoder = &opened.encoder;
    let (name, mut about) = describe(&options.of, &opened.origin);
    about.extend(opened.view.about());
    let width = patches.map_or(encoder.shape().0.unsigned_abs() as usize, |view| view.width);
    let output = FeaturesOutput {
        format,
        about,
        width,
        rows: options.rows(),
    };
    let mut largest_spread = None;
    let decoded = output.write(&options.to, &index, |file| {
        let decoded = match patches {
            Some(view) => fill_with_patches(file, &options.of, encoder, &index, view)?,
            None => fill(file, &options.of, encoder, &index, &mut largest_spread)?,
        };
        let root = index.root().display();
        ensure!(!decoded.samples.is_empty(), "no image in {root} can be decoded");
        Ok(decoded)
    })?;

    let n_all = index.n_samples();
    let n_rows = decoded.samples.len() as u64;
    let source = options.of.run.display();
    if opened.defect.is_none()
        && let Some(spread) = largest_spread.filter(|spread| *spread < LEAST_SPREAD)
    {
        warn_user(&format!(
            "{source}: the encoder gives these images nearly the same features (spread {spread:.3}); unless they are alike, it has collapsed"
        ));
    }

    let left_out = match n_all - n_rows {
        0 => String::new(),
        n => format!("; left out {n} of {n_all} images, which cannot be decoded"),
    };
    let to = options.to.display();
    let content = match patches {
        Some(_) => format!(
            "{}, as patch features [{}, {width}]",
            counted(n_rows, "grid"),
            decoded.n_cells()
        ),
        None => format!("features [{n_rows}, {width}]"),
    };
    Ok(format!("wrote {to}: {content} of {name}{left_out}"))
}

/// Returns the encoder's name for the summary, and what the metadata say of it.
fn describe(options: &FeaturesOf, origin: &Origin) -> (String, About) {
    let mut about = About::new();
    let manifest = match origin {
        Origin::Checkpoint(manifest) => manifest,
        Origin::Model { arch, blake3 } => {
            let name = options.run.display().to_string();
            about.insert("arch", arch.clone());
            about.insert("model", name.clone());
            about.insert("model_blake3", blake3.clone());
            return (name, about);
        }
    };

    about.insert("arch", manifest.recipe.model.arch.to_string());
    about.insert("side", options.side.to_string());
    about.insert("step", manifest.step.to_string());
    about.insert("state_digest", manifest.state_digest.clone());
    about.insert("recipe", manifest.recipe.name.clone());

    let adjective = options.side.adjective(manifest);
    let mut name = format!("the {adjective} encoder at step {}", manifest.step);
    if options.projector {
        about.insert("projector", manifest.recipe.model.low_dim.to_string());
        name += ", with its projector";
    }
    (name, about)
}

/// Writes the features of all images that decode, and returns these images. `largest_spread` is that of any chunk.
fn fill(
    file: &mut File,
    of: &FeaturesOf,
    encoder: &Encoder,
    index: &Index,
    largest_spread: &mut Option<f64>,
) -> anyhow::Result<WrittenImages> {
    let mut decoded = WrittenImages::default();
    for_each_rows(encoder, index, |samples, rows| {
        let rows = of.checked(&rows)?;
        decoded.samples.extend_from_slice(samples);
        if samples.len() >= FEWEST_FOR_SPREAD {
            *largest_spread = Some(spread(&rows).max(largest_spread.unwrap_or(0.0)));
        }
        Ok(file.write_all(&bytes_of(&rows))?)
    })?;
    Ok(decoded)
}

fn fill_with_patches(
    file: &mut File,
    of: &FeaturesOf,
    encoder: &Encoder,
    index: &Index,
    view: PatchView,
) -> anyhow::Result<WrittenImages> {
    let mut decoded = WrittenImages::default();
    let mut logged = Instant::now();
    view.for_each(encoder, index, |sample, grid| {
        log_progress(&mut logged, sample.0, index);
        decoded.samples.push(sample);
        decoded.grids.push([grid.size()[0], grid.size()[1]]);
        Ok(file.write_all(&bytes_of(&of.checked(&grid)?))?)
    })?;
    Ok(decoded)
}

fn log_progress(logged: &mut Instant, n_done: u64, index: &Index) {
    if logged.elapsed() > PROGRESS_INTERVAL {
        *logged = Instant::now();
        tracing::info!(
            "computed the features of {n_done} of {} images",
            index.n_samples()
        );
    }
}

/// Passes on the images that decode and their features, chunk by chunk as float32 [n, d]. Logs its progress if that takes long.
pub(super) fn for_each_rows(
    encoder: &Encoder,
    index: &Index,
    mut take: impl FnMut(&[Sample], Tensor) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut logged = Instant::now();
    Pass::alone().for_each_chunk(&[&ImageSet::all(index)], encoder.view, |_, chunk, loaded| {
        log_progress(&mut logged, chunk.number * CHUNK, index);

        let (features, _) = loaded
            .labels
            .known(&encoder.features(&loaded.images).to_device(Device::Cpu));
        let samples = Vec::from_iter(loaded.labels.decoded(chunk.number));
        take(&samples, features.to_kind(Kind::Float))
    })?;
    Ok(())
}

pub(super) fn finite(features: Tensor) -> anyhow::Result<Tensor> {
    ensure!(
        features.isfinite().all().int64_value(&[]) == 1,
        "the encoder has diverged; its features are not finite; hint: use an earlier checkpoint"
    );
    Ok(features)
}

#[cfg(test)]
mod tests;
