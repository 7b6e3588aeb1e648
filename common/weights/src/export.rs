//! Exports the encoder of a checkpoint or a pretrained model as a file or a model's folder, or the checkpoint's whole state.
//!
//! An exported encoder has no predictor or momentum, and its projector only on request. Nothing is folded or approximated, so a network
//! that loads the file computes the trainer's own features. With per-rank statistics, those of rank 0 are
//! exported, as in every evaluation. The run may continue during the export.
//!
//! The trainer's tensors have timm's names. torchvision has the same for ResNets, and gets the others translated.

mod about;
mod error;
mod folder;
mod format;
mod help;
mod like_source;
mod model_card;
mod named;
mod naming;
mod onnx;
mod places;
mod timm;
mod transformers;
mod usage;

use std::path::{Path, PathBuf};

use m2t_common::Step;
use m2t_common::network::family::{Family, Library};
use m2t_common::network::module::Module;
use m2t_common::network::{Model, Network, tensors};
use m2t_common::protocol::manifest::Manifest;
use m2t_common::recipe::{EncoderKind, Recipe, USUAL_PIXELS};
use m2t_system::OutputKind;
use safetensors::Dtype;

use crate::checkpoint::Part;
use crate::health::{self, Defect, OpenedCheckpoint};
use crate::import::pretrained::{ModelView, Pretrained};
use crate::import::public_name;
use crate::loss_file;
use crate::snapshot::{NamedBytes, Snapshot, SnapshotError};
use crate::source_form::SourceForm;
use crate::state_spec::StateSpec;
use crate::tensor_table;
use about::{About, misfit};
use places::Places;

pub use crate::head::Head;
pub use error::ExportError;
pub use format::ExportFormat;
pub use help::EXPORT as LOADING;

const MODEL: OutputKind = OutputKind("an exported model");

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, derive_more::Display)]
#[display(rename_all = "lowercase")]
pub enum ExportEncoder {
    /// The student's, with its running statistics
    Student,
    /// The teacher's, with its momentum statistics; the published results are of this encoder
    Teacher,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, derive_more::Display)]
#[display(rename_all = "lowercase")]
pub enum NamingScheme {
    /// `torchvision.models`
    Torchvision,
    /// `timm`, whose names for ResNets are torchvision's
    Timm,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum ExportScope {
    /// One network's encoder
    Encoder,
    /// Student and teacher with heads and statistics, and the optimizer's momentum
    All,
}

#[derive(Clone, Debug, clap::Args)]
pub struct Export {
    /// Output folder of a run, for its newest checkpoint; folder of a checkpoint; backbone file; or a pretrained ResNet, MobileNetV3,
    /// ConvNeXt, ViT, DINOv2 or DINOv3: a file, a folder, or hf://owner/name on the Hugging Face hub
    pub run: PathBuf,
    /// File to write; its extension sets the format: .safetensors, .onnx, or .pth, .pt, .pth.tar. With --format timm or
    /// transformers, a folder
    #[arg(short = 'o', long, visible_alias = "output", value_name = "FILE")]
    pub to: PathBuf,
    /// Take the run's best evaluated checkpoint, by its mIoU or else its k-NN accuracy, instead of its newest
    #[arg(long)]
    pub best: bool,
    /// Format, overriding the file's extension
    #[arg(long)]
    pub format: Option<ExportFormat>,
    /// Part of the checkpoint to export
    #[arg(long, default_value = "encoder")]
    pub what: ExportScope,
    /// Network whose encoder to export [default: teacher]
    #[arg(long)]
    pub side: Option<ExportEncoder>,
    /// Library whose class will load the file [default: torchvision]
    #[arg(long)]
    pub names: Option<NamingScheme>,
    /// Keep the projector after the encoder. That of a distillation maps to the frozen teacher's features, minus their mean
    #[arg(long)]
    pub projector: bool,
    /// Write all tensors of the weights that --init gave, with their names and configuration, also for a ResNet or MobileNetV3
    /// and with their classifier
    #[arg(long)]
    pub like_source: bool,
    /// Side of the images in pixels [default: that of a pretrained ViT or ConvNeXt, or else the recipe's]
    #[arg(long, value_parser = clap::value_parser!(u32).range(8..=4096))]
    pub pixels: Option<u32>,
    /// Put resizing, cropping and normalisation into the ONNX graph, which then takes RGB bytes [N, H, W, 3] of any size
    #[arg(long)]
    pub preprocess: bool,
    /// Write no model card (FILE with the extension .md, or README.md in a folder)
    #[arg(long)]
    pub no_card: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Exported {
    pub summary: String,
    /// Reason, if no class of the library can load the file.
    pub misfit: Option<String>,
    pub defect: Option<Defect>,
}

/// What the trainer prepares for the export of a pretrained model.
pub struct PreparedModel {
    pub model: Pretrained,
    pub head: Option<Head>,
}

/// What metadata, network and card are made from, whatever the source is.
#[derive(Clone, Copy)]
struct Subject<'a> {
    export: &'a Export,
    format: ExportFormat,
    view: &'a ModelView,
    /// `None` for the state of a linear evaluation.
    network: Option<&'a Network>,
    /// `None` for a pretrained ViT.
    model: Option<&'a Model>,
    head: Option<&'a Head>,
    /// Present if the export has the image size and all positions of the run's source.
    source: Option<&'a SourceForm>,
    defect: Option<&'a Defect>,
}

type NamedTensor = (String, NamedBytes);

impl ExportEncoder {
    /// In a distillation, readers would take "teacher" for the frozen model.
    pub fn adjective(self, manifest: &Manifest) -> &'static str {
        match self {
            Self::Student => "student's",
            Self::Teacher if manifest.recipe.method().has_momentum_teacher() => "teacher's",
            Self::Teacher if manifest.step.0 == 0 => "initial",
            Self::Teacher if manifest.recipe.training.distill.is_none() => "trained",
            Self::Teacher => "distilled",
        }
    }
}

impl From<ExportEncoder> for EncoderKind {
    fn from(side: ExportEncoder) -> Self {
        match side {
            ExportEncoder::Student => Self::Student,
            ExportEncoder::Teacher => Self::Teacher,
        }
    }
}

impl Export {
    pub fn side(&self) -> ExportEncoder {
        self.side.unwrap_or(ExportEncoder::Teacher)
    }

    fn part(&self) -> Part {
        match self.what {
            ExportScope::Encoder => Part::of(self.side().into()),
            ExportScope::All => Part::Whole,
        }
    }

    fn kind(&self) -> OutputKind {
        match self.what {
            ExportScope::Encoder => MODEL,
            ExportScope::All => OutputKind("an exported state"),
        }
    }

    fn names(&self) -> NamingScheme {
        self.names.unwrap_or(NamingScheme::Torchvision)
    }

    /// The other formats start from m2t's own names.
    fn names_in(&self, format: ExportFormat) -> NamingScheme {
        match format {
            ExportFormat::Safetensors | ExportFormat::Pth => self.names(),
            _ => NamingScheme::Timm,
        }
    }
}

/// Writes the export and its card, each file completely or not at all.
pub fn export(export: &Export) -> Result<Exported, ExportError> {
    write(export, Places::of(export)?, None)
}

/// Like [`export`], with the classifier that `fit` returns for the folder of the checkpoint.
pub fn export_classifier<E: From<ExportError>>(
    export: &Export,
    fit: impl FnOnce(&Path) -> Result<Head, E>,
) -> Result<Exported, E> {
    if export.projector || export.what == ExportScope::All {
        return Err(ExportError::NoHead.into());
    }
    let places = Places::of(export)?;
    let head = fit(&places.folder)?;
    Ok(write(export, places, Some(&head))?)
}

/// Like [`export`], for a pretrained model. `prepare` is called once the options are found to fit.
pub fn export_model<E: From<ExportError>>(
    export: &Export,
    prepare: impl FnOnce() -> Result<PreparedModel, E>,
) -> Result<Exported, E> {
    if export.like_source {
        return Err(ExportError::NoSource.into());
    }
    if export.best
        || export.projector
        || export.what == ExportScope::All
        || export.side() != ExportEncoder::Teacher
    {
        return Err(ExportError::OneEncoder(export.run.clone()).into());
    }
    let places = Places::of_model(export)?;
    let pretrained = prepare()?;
    Ok(write_model(export, places, pretrained)?)
}

fn write(
    export: &Export,
    Places { format, card, folder }: Places,
    head: Option<&Head>,
) -> Result<Exported, ExportError> {
    let OpenedCheckpoint {
        manifest,
        snapshot,
        defect,
    } = health::open(&folder, export.side().into(), export.part())?;
    if let Some(defect) = &defect {
        defect.refuse_as_result(&export.run, &folder)?;
    }

    let recipe = &manifest.recipe;
    let foreign = |source| ExportError::Foreign {
        folder: folder.clone(),
        source,
    };
    let spec = StateSpec::of_snapshot(recipe, &snapshot).map_err(foreign)?;
    let tensors = match export.what {
        ExportScope::All => {
            let loss = loss_file::as_tensor(recipe, &folder).map_err(ExportError::Read)?;
            snapshot.tensors.into_iter().chain(loss).collect()
        }
        _ if recipe.training.linear.is_some() => return Err(ExportError::LinearHead { checkpoint: folder }),
        ExportScope::Encoder => encoder(recipe, &spec, snapshot, export).map_err(foreign)?,
    };

    let mut view = ModelView::of(recipe);
    view.pixels = export.pixels.unwrap_or(view.pixels);
    let subject = Subject {
        export,
        format,
        view: &view,
        network: spec.network.as_deref(),
        model: Some(&recipe.model),
        head,
        source: None,
        defect: defect.as_ref(),
    };

    let form = like_source::form(subject, &folder)?;
    let view = ModelView {
        pixels: form.as_ref().map_or(view.pixels, |form| {
            form.layout.files.pixels.unwrap_or(USUAL_PIXELS)
        }),
        ..view.clone()
    };
    let subject = Subject {
        view: &view,
        source: form.as_ref(),
        ..subject
    };
    let size = subject.write(tensors, &about::of_run(subject, &manifest))?;

    model_card::write(subject, card.as_deref(), || {
        model_card::of_run(subject, &manifest, &folder)
    })?;
    let what = format!(
        "{} at step {}, {size}",
        describe(export, &manifest),
        manifest.step
    );
    Ok(subject.exported(&what, card.as_deref(), recipe.training.pixels))
}

fn write_model(
    export: &Export,
    Places { format, card, .. }: Places,
    PreparedModel { model, head }: PreparedModel,
) -> Result<Exported, ExportError> {
    let subject = Subject {
        export,
        format,
        view: &model.view,
        network: Some(&model.network),
        model: (!model.origin.is_published_vit).then_some(&model.network.model),
        head: head.as_ref(),
        source: None,
        defect: model.origin.defect.as_ref(),
    };
    let name = public_name(&export.run.to_string_lossy());
    let about = about::of_model(subject, name.as_deref(), &model.origin.blake3);

    let tensors = model
        .weights()
        .collect::<Result<_, _>>()
        .map_err(ExportError::Read)?;
    let tensors = with_counts(tensors, Step(0));
    let size = subject.write(tensors, &about)?;

    model_card::write(subject, card.as_deref(), || {
        model_card::of_model(subject, name.as_deref(), &model.origin.blake3)
    })?;
    Ok(subject.exported(
        &format!("the encoder of {}, {size}", export.run.display()),
        card.as_deref(),
        model.view.pixels,
    ))
}

impl<'a> Subject<'a> {
    /// Takes `tensors` with m2t's names, and returns words for their size.
    fn write(self, mut tensors: Vec<NamedTensor>, about: &About) -> Result<String, ExportError> {
        if let Some(network) = self.network {
            let admitted = network.model.admit_option(Some(self.view.pixels));
            admitted.map_err(ExportError::Pixels)?;
        }

        if self.format == ExportFormat::Onnx {
            tensors.extend(
                self.head
                    .into_iter()
                    .flat_map(|head| head.tensors(onnx::CLASSIFIER)),
            );
        } else if self.export.what == ExportScope::Encoder {
            tensors = self.state_dict(tensors)?;
        }

        let n_bytes = tensors.iter().map(|(_, tensor)| tensor.bytes.len()).sum();
        let size = format!("{} tensors, {}", tensors.len(), megabytes(n_bytes));
        self.format.write(self, tensors, about)?;
        Ok(size)
    }

    /// Gives the tensors their library's names, and adds the classifier.
    fn state_dict(self, mut tensors: Vec<NamedTensor>) -> Result<Vec<NamedTensor>, ExportError> {
        let export = self.export;
        let network = self.network();
        if let Some(form) = self.in_source() {
            return like_source::state_dict(self, form, network, network.state_dict(tensors));
        }
        if let Some(family) = self.family() {
            return named::state_dict(self, family, network.state_dict(tensors));
        }
        if network.module().is_some() {
            let is_for_transformers = self.format == ExportFormat::Transformers;
            if is_for_transformers || self.head.is_some() || export.projector || export.names.is_some() {
                return Err(ExportError::OnlyStateDict(network.model.name()));
            }
            return Ok(network.state_dict(tensors).into_iter().collect());
        }

        let names = export.names_in(self.format);
        if names == NamingScheme::Torchvision {
            naming::for_torchvision(&network.model, &mut tensors);
        }
        let classifier = names.classifier(network.model.arch);
        tensors.extend(self.head.into_iter().flat_map(|head| head.tensors(classifier)));
        Ok(tensors)
    }

    fn network(self) -> &'a Network {
        self.network
            .expect("a linear head is exported only as a whole state")
    }

    fn module(self) -> Option<&'a Module> {
        self.network?.module()
    }

    fn family(self) -> Option<&'a dyn Family> {
        Some(self.network?.named()?.family())
    }

    fn library(self) -> Option<Library> {
        Some(self.family()?.library(self.fixed_pixels()))
    }

    /// Returns the size for which a library gets the positions, unless it gets them all.
    fn fixed_pixels(self) -> Option<u32> {
        self.source.is_none().then_some(self.view.pixels)
    }

    /// Returns the form of the run's source, if the tensors have its names.
    fn in_source(self) -> Option<&'a SourceForm> {
        self.source
            .filter(|form| like_source::has_names(form, self.export, self.format))
    }

    /// Returns the library of a ViT or ConvNeXt, and its `config.json`. ONNX needs neither.
    fn library_config(self) -> Option<(ExportFormat, serde_json::Value)> {
        let library = self.library().filter(|_| self.format != ExportFormat::Onnx)?;
        Some((named::format_of(&library), named::config(self, &library)))
    }

    fn width(self) -> i64 {
        self.network().model.feature_width()
    }

    /// Whether the classifier takes the mean of the patches too.
    fn has_patches(self) -> bool {
        self.head.is_some_and(|head| head.width() as i64 > self.width())
    }

    /// Only transformers' DINOv2 has such a classifier.
    fn misfit_of_head(self) -> Option<String> {
        let library = self
            .library()
            .filter(|_| self.has_patches() && self.format != ExportFormat::Onnx)?;
        (!matches!(library, Library::Transformers { n_classifier_inputs: 2, .. })).then(|| {
            format!(
                "{}'s classifier cannot take this file, whose head also has the mean of the patches; load it with m2t.load_classifier in Python",
                named::format_of(&library)
            )
        })
    }

    fn misfit(self) -> Option<String> {
        if let Some(misfit) = self.misfit_of_head() {
            return Some(misfit);
        }

        match (self.export.what, self.format) {
            (ExportScope::Encoder, ExportFormat::Safetensors | ExportFormat::Pth)
                if self.source.is_none() =>
            {
                misfit(self.model?, self.export.names())
            }
            _ => None,
        }
    }

    fn exported(self, what: &str, card: Option<&Path>, trained_pixels: u32) -> Exported {
        let mut summary = format!("wrote {}: {what}", self.export.to.display());
        summary.extend(card.map(|card| format!("; its card is {}", card.display())));
        summary.extend(
            self.head
                .map(|head| format!("\nit ends with a classifier: {}", head.expectation)),
        );
        for remark in like_source::remarks(self, trained_pixels) {
            summary += &format!("\n{remark}");
        }
        Exported {
            summary,
            misfit: self.misfit(),
            defect: self.defect.cloned(),
        }
    }
}

/// Returns the encoder's tensors as float32, with m2t's names.
fn encoder(
    recipe: &Recipe,
    spec: &StateSpec,
    snapshot: Snapshot,
    export: &Export,
) -> Result<Vec<NamedTensor>, SnapshotError> {
    let step = snapshot.step;
    let mut tensors =
        tensor_table::take_encoder(snapshot, recipe, spec, export.side().into(), export.projector)?;
    for (_, tensor) in tensors
        .iter_mut()
        .filter(|(_, tensor)| tensor.dtype != Dtype::F32)
    {
        *tensor = tensors::converted(tensor, Dtype::F32).expect("a state has floats");
    }
    Ok(with_counts(tensors, step))
}

/// Gives each BatchNorm torchvision's `num_batches_tracked`, a scalar that evaluation does not use.
fn with_counts(tensors: Vec<NamedTensor>, step: Step) -> Vec<NamedTensor> {
    let count = NamedBytes {
        dtype: Dtype::I64,
        shape: Vec::new(),
        bytes: step.0.to_le_bytes().to_vec(),
    };

    let mut all = Vec::new();
    for (name, tensor) in tensors {
        let layer = name.strip_suffix(".running_var");
        let counter = layer.map(|layer| (format!("{layer}.num_batches_tracked"), count.clone()));
        all.push((name, tensor));
        all.extend(counter);
    }
    all
}

fn describe(export: &Export, manifest: &Manifest) -> String {
    let arch = manifest.recipe.model.name();
    let adjective = export.side().adjective(manifest);
    match export.what {
        ExportScope::All => format!("the whole state of a {arch}'s run"),
        ExportScope::Encoder if export.projector => format!("the {adjective} {arch} with its projector"),
        ExportScope::Encoder => format!("the {adjective} {arch}"),
    }
}

fn megabytes(n_bytes: usize) -> String {
    format!("{:.1} MB", n_bytes as f64 / 1e6)
}
