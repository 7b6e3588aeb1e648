//! Makes checkpoints from weights of the published implementation, torchvision, timm and transformers, and from m2t's own.
//!
//! The result is a run's output folder, which `m2t knn` and `m2t export` accept, and from which `m2t train`
//! continues. The import reports how it fills in what a file lacks. With an encoder alone, student and
//! teacher get the same weights, the heads are initialised from the recipe's seed, and the momentum is zero.
//!
//! No difference is ignored silently. A tensor that is missing, or that the network does not know, is an
//! error unless an option allows it. Tensors that never matter, such as a classifier, are listed. Only files
//! that cannot execute code are read ([`crate::pth`]).
//!
//! Every command turns its options into a `request`. `location` finds the file, `selection` the part of it that has the
//! networks, `names` translates that part's names, `recognition` says which network it is, and `tensor_mapping` compares
//! it with the network of the recipe.
//!
//! An imported run starts at step 0. Published checkpoints have neither their schedule nor the mapping from
//! the optimizer's buffers to parameters. Only the whole state of an m2t run keeps its step.

mod content;
mod continuation;
mod help;
mod inputs;
mod location;
mod model_config;
mod named;
mod names;
pub mod pretrained;
mod processor;
mod recipe;
mod recognition;
mod request;
mod selection;
mod source;
mod state_dicts;
pub mod teacher;
mod tensor_mapping;
mod warnings;

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use m2t_common::Step;
use m2t_common::network::module::Module;
use m2t_common::network::{BackboneError, Network};
use m2t_common::protocol::manifest::CheckpointName;
use m2t_common::recipe::facts::Pretrained;
use m2t_common::recipe::{EncoderStatistics, Framing, RecipeError, WeightsOrigin};
use m2t_data::{Cache, IndexError, Opener};
use m2t_run_files::checkpoints::CHECKPOINTS;
use m2t_run_files::imported::{ImportRecord, OriginalWeights};
use m2t_system::{OutputError, replace_file};

use crate::checkpoint::{self, CheckpointError, CheckpointMetadata};
use crate::hub::{HubError, HubSettings};
use crate::loss_file;
use crate::pth::PthProblem;
use crate::snapshot::Snapshot;
use crate::source_form::SourceForm;
use crate::source_tensors::SourceTensors;
use crate::state_spec::StateSpec;
use crate::{initial, tensor_table};
use content::About;
use location::Location;
use request::{Purpose, Request};
use selection::SourceKind;
use source::ImportSource;
use tensor_mapping::TensorMapping;

pub use help::IMPORT as HELP;
pub use inputs::InputKind;
pub use location::{has_model, public_name};

/// Files by which the output folder of a run is recognised.
const RUN_FILES: [&str; 4] = [CHECKPOINTS, "ledger.json", "metrics.jsonl", "state"];

#[derive(Clone, Debug, Default, clap::Args)]
pub struct Import {
    /// What to import: a .pth or safetensors file, the folder of a model, a run or checkpoint of m2t, or hf://owner/name
    /// on the Hugging Face hub
    #[arg(value_name = "SOURCE")]
    pub file: PathBuf,
    /// Output folder to create for the run
    #[arg(
        short = 'o',
        long,
        visible_alias = "output",
        value_name = "RUN",
        required_unless_present = "describe"
    )]
    pub to: Option<PathBuf>,
    /// Recipe of the run: a published name, or a .toml file [default: 8x_v100_100e with the source's network and normalisation]
    #[arg(short = 'f', long, value_name = "PRESET|FILE.toml")]
    pub experiment: Option<String>,
    /// Override one key of the recipe, with dots for tables; may be given many times
    #[arg(long = "set", value_name = "KEY=VALUE")]
    pub sets: Vec<String>,
    /// Number of ranks [default: the recipe's]
    #[arg(long, value_name = "N")]
    pub world: Option<u32>,
    /// Complete recipe of the run as JSON, such as a run's recipe.json
    #[arg(long, value_name = "FILE.json", conflicts_with_all = ["experiment", "sets", "world"])]
    pub recipe: Option<PathBuf>,
    /// Data folder with which the run will continue; the checkpoint records its size. May be given several times
    #[arg(long, value_name = "DIR")]
    pub data: Vec<PathBuf>,
    /// Key of the state dict in a .pth file, with dots for nested dicts [default: the one with an encoder]
    #[arg(long)]
    pub key: Option<String>,
    /// Import only tensors with this prefix, such as module.encoder_q. for MoCo, and remove the prefix [default: that of the only encoder]
    #[arg(long)]
    pub prefix: Option<String>,
    /// The values that the weights expect of images; sets augment.mean and augment.std [default: as the source states, or
    /// else imagenet]
    #[arg(long, value_name = "KIND", allow_hyphen_values = true)]
    pub input: Option<InputKind>,
    /// Keep the initial values of tensors that the file lacks; each is named
    #[arg(long)]
    pub allow_missing: bool,
    /// Leave out tensors that the network does not know; each is named
    #[arg(long)]
    pub allow_extra: bool,
    /// Take only one encoder from a source that has more: the teacher's, or else the online network's; the run starts at
    /// step 0
    #[arg(long)]
    pub encoder_only: bool,
    /// Fetch and check the source's encoder, and print its file, digest and recipe keys as JSON; creates no run
    #[arg(long, conflicts_with = "allow_missing")]
    pub describe: bool,
    /// Give advice that --init accepts
    #[arg(long, hide = true)]
    pub for_init: bool,
}

/// The output of `--describe`.
#[derive(Clone, Debug, PartialEq, serde::Serialize)]
pub struct Description {
    /// Absolute path of the file with the tensors. Importing it gives the same encoder as importing the source.
    pub file: PathBuf,
    #[serde(flatten)]
    pub facts: Pretrained,
    #[serde(skip)]
    pub network: Option<Arc<Network>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Imported {
    pub checkpoint: PathBuf,
    /// What was imported, initialised and left out, one sentence per line.
    pub summary: Vec<String>,
    /// What may give the user another encoder than they expect.
    pub warnings: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    #[error("no folder is named for the run; name one with --to")]
    NoFolder,
    #[error("{} holds a run already; name a new folder with --to", to.display())]
    Taken { to: PathBuf },
    #[error("cannot make the folder {}", to.display())]
    Folder { to: PathBuf, source: io::Error },
    #[error(transparent)]
    Place(#[from] OutputError),
    #[error("cannot read {}", file.display())]
    Read { file: PathBuf, source: io::Error },
    #[error("cannot read {}: no such file or folder; check the path, or name a model on the hub as hf://owner/name, such as hf://timm/resnet18.a1_in1k", file.display())]
    NoSuchFile { file: PathBuf },
    #[error("cannot read {name}: no such file or folder; check the path, or write hf://{name} for a model on the hub", name = file.display())]
    MaybeModel { file: PathBuf },
    #[error(transparent)]
    Defective(#[from] m2t_common::UsageError),
    #[error(transparent)]
    Hub(#[from] HubError),
    #[error(transparent)]
    Features(#[from] crate::features::FeaturesError),
    #[error("{} cannot be loaded", file.display())]
    Pth { file: PathBuf, source: PthProblem },
    #[error("{} is not a valid backbone file", file.display())]
    Backbone { file: PathBuf, source: BackboneError },
    /// The file can be read, but holds no weights that fit.
    #[error("{0}")]
    Content(String),
    #[error("the recipe {recipe} trains a linear head; name the recipe of an encoder with -f")]
    LinearHead { recipe: String },
    #[error(transparent)]
    Recipe(#[from] RecipeError),
    #[error("{} is not a valid recipe: {problem}; give the recipe.json of a run, or a .toml file with -f", file.display())]
    InvalidRecipe { file: PathBuf, problem: String },
    #[error("cannot use --data")]
    Data(#[from] IndexError),
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
}

impl Import {
    /// Returns the import that `--init SOURCE` stands for.
    pub fn of_init(source: &str) -> Self {
        Self {
            file: source.into(),
            encoder_only: true,
            for_init: true,
            ..Self::default()
        }
    }

    fn request(&self) -> Result<Request, ImportError> {
        let request = Request {
            file: self.file.clone(),
            purpose: if self.for_init {
                Purpose::Init
            } else {
                Purpose::Import
            },
            encoder_only: self.encoder_only || self.describe,
            key: self.key.clone(),
            prefix: self.prefix.clone(),
            input: self.input,
            allow_missing: self.allow_missing,
            allow_extra: self.allow_extra,
            ..Request::default()
        };
        request.with_choices()
    }
}

/// Reads the file, and writes the checkpoint completely or not at all.
pub fn import(import: &Import) -> Result<Imported, ImportError> {
    let request = &import.request()?;
    let to = import.to.as_deref().ok_or(ImportError::NoFolder)?;
    require_new(to)?;

    let location = Location::find(request, HubSettings::from_environment)?;
    let mut source = ImportSource::read(request, &location)?;

    let (mut recipe, step) = recipe::choose(import, request, &source, None)?;
    let mut n_listed = None;
    if let Some(data) = m2t_data::data_paths::join_any(&import.data) {
        n_listed = Some(
            Opener::new(&Cache::usual())
                .open_for_run(&data, &recipe, None)?
                .n_samples(),
        );
        (recipe, _) = recipe::choose(import, request, &source, n_listed)?;
    }

    let spec = source.spec(request, &recipe)?;
    if recipe.value_ranges().is_empty() {
        recipe.measured = source.ranges;
    }
    if step == Step(0) && import.recipe.is_none() && recipe.run.weights_pixels == 0 && !request.is_random {
        recipe.run.weights_pixels = m2t_common::recipe::weights_pixels(source.pixels, recipe.model.stem);
    }
    if step == Step(0) {
        recipe.history.get_or_insert_default().start = Some(source.first_weights(request, &location));
    }
    if recipe.training.linear.is_some() {
        return Err(ImportError::LinearHead { recipe: recipe.name });
    }

    let n_samples = n_listed.unwrap_or(source.exported_run.as_ref().map_or(0, |own| own.n_samples));
    let misfit = |mismatch| tensor_mapping::misfit(&mismatch, request, &source, &recipe);
    let mapping = TensorMapping::new(&source, &recipe, &spec, request).map_err(misfit)?;
    if source.backbone.is_none() {
        recipe.check_size()?;
    }
    let tensors = mapping
        .copy(&source, tensor_table::dtype(&recipe))
        .map_err(misfit)?;
    let mut snapshot = Snapshot { step, tensors };
    initial::complete(&mut snapshot, &recipe, &spec);
    warnings::refuse_other_scale(request, &source, &recipe)?;

    let metadata = CheckpointMetadata {
        recipe,
        n_samples,
        origin: None,
        measures: std::collections::BTreeMap::new(),
    };
    let folder = to.join(CHECKPOINTS);
    let checkpoint = folder.join(CheckpointName::new(snapshot.step).as_str());
    let mut summary = summary(&source, &mapping, &metadata, &checkpoint, step);
    summary.extend_from_slice(&source.notes);
    let imported = Imported {
        checkpoint,
        summary,
        warnings: warnings::all(request, &source, &metadata.recipe),
    };

    // Written first, so that no checkpoint is without it.
    let kept = kept_source(request, &location, &mut source, &spec)?;
    record(to, &location, &source, &imported, kept)?;
    loss_file::restore(&metadata.recipe, &source.tensors, to)?;
    // Reports and audits read it, as in every run.
    write_json(&to.join("recipe.json"), &metadata.recipe)?;
    checkpoint::write(&folder, &snapshot.tensor_refs(), &metadata, || ())?;
    Ok(imported)
}

/// Fetches the source and checks its encoder as an import would. Writes only to the hub's cache.
pub fn describe(import: &Import) -> Result<Description, ImportError> {
    let request = &import.request()?;
    let location = Location::find(request, HubSettings::from_environment)?;
    let source = ImportSource::read(request, &location)?;
    let sets = recipe::stated_sets(request, &source)?;
    let recipe = match &source.earlier {
        Some(earlier) => earlier.recipe.clone(),
        None => recipe::of_sets(request, &sets)?,
    };

    let misfit = |mismatch| tensor_mapping::misfit(&mismatch, request, &source, &recipe);
    let spec = source.spec(request, &recipe)?;
    let mapping = TensorMapping::new(&source, &recipe, &spec, request).map_err(misfit)?;
    mapping.check(&source).map_err(misfit)?;

    let facts = Pretrained {
        start: source.first_weights(request, &location),
        blake3: source.blake3,
        used_blake3: source.used_blake3,
        sets,
        backbone: (source.backbone.as_ref()).and_then(|own| own.model.backbone.clone()),
        pixels: source.pixels,
        framing: source.framing.filter(|framing| *framing != Framing::USUAL),
        earlier: source.earlier.map(Box::new),
    };
    Ok(Description {
        file: location.file,
        facts,
        network: source.backbone,
    })
}

/// Reads the weights with which a run of `network` began once more. Returns `None` if they have changed.
pub(crate) fn read_form(
    original: &OriginalWeights,
    network: &Network,
) -> Result<Option<SourceForm>, ImportError> {
    let request = &Import::of_init(&original.source).request()?;
    let source = ImportSource::read(request, &Location::find(request, HubSettings::from_environment)?)?;

    if source.blake3 != original.blake3 {
        return Ok(None);
    }
    form_of(request, &source, network).map(Some)
}

/// What later exports need to take the place of the source.
#[derive(Default)]
struct KeptSource {
    form: Option<SourceForm>,
    original: Option<OriginalWeights>,
}

/// Every export of a ViT or a ConvNeXt needs the form. Other networks need it only for an option, so their runs store no copy.
fn kept_source(
    request: &Request,
    location: &Location,
    source: &mut ImportSource,
    spec: &StateSpec,
) -> Result<KeptSource, ImportError> {
    let mut kept = KeptSource::default();
    match spec
        .network
        .as_ref()
        .filter(|_| !source.original.tensors.is_empty())
    {
        None => {
            kept.form = source.inherited_form.take();
            kept.original = source.inherited_original.take();
        }
        Some(network) if network.is_list_of_layers() => {
            let mut typed = location.source.clone();
            typed.extend(request.key.iter().map(|key| format!("#key={key}")));
            typed.extend(request.prefix.iter().map(|prefix| format!("#prefix={prefix}")));
            typed.extend(request.input.map(|input| format!("#input={input}")));
            kept.original = Some(OriginalWeights {
                source: typed,
                blake3: source.blake3.clone(),
            });
        }
        Some(network) => kept.form = Some(form_of(request, source, network)?),
    }
    Ok(kept)
}

fn form_of(request: &Request, source: &ImportSource, network: &Network) -> Result<SourceForm, ImportError> {
    let form = SourceForm::new(network, &source.tensors, &source.original, source.files.clone());
    form.map_err(content::unreadable(&request.file))
}

fn record(
    to: &Path,
    location: &Location,
    source: &ImportSource,
    imported: &Imported,
    kept: KeptSource,
) -> Result<(), ImportError> {
    fs::create_dir_all(to).map_err(|source| ImportError::Folder {
        to: to.to_owned(),
        source,
    })?;

    let name = location.file.file_name().unwrap_or_default();
    let record = ImportRecord {
        file: name.to_string_lossy().into_owned(),
        source: location.source.clone(),
        blake3: source.blake3.clone(),
        used_blake3: source.used_blake3.clone(),
        held: source.held(),
        lineage: source.lineage.clone(),
        pixels: source.pixels,
        sets: source.sets().unwrap_or_default(),
        // The first line has the path of the checkpoint.
        summary: imported.summary[1..].to_vec(),
        warnings: imported.warnings.clone(),
        licence: location.licence().unwrap_or_default(),
        form: kept.form.map(|form| form.write(to)).transpose()?,
        original: kept.original,
        defect: source.defect.clone(),
    };
    Ok(write_json(&to.join(m2t_run_files::IMPORTED), &record)?)
}

fn write_json(path: &Path, value: &impl serde::Serialize) -> Result<(), OutputError> {
    replace_file(path, |file| file.write_all(&serde_json::to_vec_pretty(value)?))
        .map_err(OutputError::of_write(path))
}

fn require_new(to: &Path) -> Result<(), ImportError> {
    let is_file = fs::symlink_metadata(to).is_ok_and(|there| !there.is_dir());
    // An import that was interrupted has left its record beside its recipe.
    let has_other_recipe = to.join("recipe.json").exists() && ImportRecord::of(to).is_none();
    if is_file || has_other_recipe || RUN_FILES.iter().any(|name| to.join(name).exists()) {
        return Err(ImportError::Taken { to: to.to_owned() });
    }
    Ok(())
}

fn summary(
    source: &ImportSource,
    mapping: &TensorMapping,
    metadata: &CheckpointMetadata,
    checkpoint: &Path,
    step: Step,
) -> Vec<String> {
    let recipe = &metadata.recipe;
    let seed = recipe.training.seed;
    let mut lines = vec![format!(
        "wrote {}: {} tensors of a {}, {}",
        checkpoint.display(),
        mapping.taken.len(),
        recipe.model.name(),
        source.held()
    )];

    lines.push(match source.kind {
        SourceKind::Encoder => format!(
            "student and teacher both have this encoder; their heads are initialised from seed {seed}, and the momentum is zero"
        ),
        SourceKind::Published => {
            let epoch = source.epoch.map_or_else(String::new, |epoch| format!(" after epoch {epoch}"));
            format!("student and teacher are as they were saved{epoch}; the momentum is zero, and a run continues from step {step}")
        }
        SourceKind::Whole if mapping.resets_optimizer => format!(
            "student and teacher are as they were saved; the optimizer starts with empty buffers, because the file has those of another, and a run continues from step {step}"
        ),
        SourceKind::Whole => {
            let own = source.exported_run.as_ref().filter(|own| own.recipe == *recipe && own.step == step);
            let whose = own.map_or("a recipe other than that of", |_| "the recipe of");
            format!("the whole state is as it was saved; with {whose} the exported run, a run continues from step {step}")
        }
    });

    for (what, names) in [
        ("initialised, because the file lacks them", &mapping.missing),
        ("left out, because the network does not know them", &mapping.extra),
        ("left out, because m2t does not need them", &mapping.aside),
    ] {
        if !names.is_empty() {
            lines.push(format!("{what}: {}", names.join(", ")));
        }
    }

    if source.kind == SourceKind::Encoder
        && recipe.origin() != WeightsOrigin::Untrained
        && recipe.model.has_batch_norm()
        && recipe.training.warm_start.encoder_statistics == EncoderStatistics::Batch
    {
        lines.push(
            "training with this recipe replaces the encoder's BatchNorm statistics, which ruins most pretrained \
             encoders; leave out the key encoder_statistics to keep them"
                .to_owned(),
        );
    }
    lines
}

// The digest of those tensors of a backbone file that decide its features.
//
// A script may initialise the others at random at each start: an unused classifier, or the first matrices of new LoRA adapters. The file
// then still stands for the weights that a run began with.

/// The key of the metadata that lists the trained parameters on which the features do not depend yet.
const INERT_KEY: &str = "m2t_inert_parameters";

fn used_weights_digest(network: &Network, tensors: &SourceTensors, about: &About) -> io::Result<String> {
    let inert = about
        .get(INERT_KEY)
        .and_then(|json| serde_json::from_str(json).ok());
    let inert: BTreeSet<String> = inert.unwrap_or_default();

    let mut used = network.trained_names();
    used.extend(network.module().into_iter().flat_map(Module::used_frozen_names));

    let mut hasher = blake3::Hasher::new();
    if let Some(summary) = &network.model.backbone {
        hasher.update(summary.graph_digest.as_bytes());
    }
    for name in used.difference(&inert) {
        hasher.update(blake3::hash(name.as_bytes()).as_bytes());
        hasher.update(blake3::hash(&(tensors[name].read)()?.bytes).as_bytes());
    }
    Ok(hasher.finalize().to_string())
}

#[cfg(test)]
mod tests;
