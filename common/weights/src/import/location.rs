//! Finds the weights that the command line names: a file, a model's folder, a run, or a model on the hub.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{self, Path, PathBuf};

use itertools::Itertools;
use m2t_common::protocol::manifest::{MANIFEST_FILE, STATE_FILE};
use m2t_common::some_of;
use m2t_run_files::WeightsSource;

use super::content::{self, INDEX, unreadable};
use super::model_config::{ADAPTER, CONFIG, ModelConfig};
use super::{ImportError, Purpose, Request};
use crate::checkpoint;
use crate::hub::{HubError, HubSettings, ModelName, Repository};

/// Files with the weights in a model's folder, the preferred one first.
const WEIGHTS: [&str; 2] = ["model.safetensors", "pytorch_model.bin"];
/// The model card, which lies beside them.
const CARD: &str = "README.md";
/// The name of a licence is cut to so many characters.
const LONGEST_LICENCE: usize = 80;
/// Extensions that show `a/b.pth` to be a path, even if there is no folder `a`.
const EXTENSIONS: [&str; 16] = [
    "bin",
    "ckpt",
    "gz",
    "h5",
    "json",
    "npy",
    "npz",
    "onnx",
    "pkl",
    "pt",
    "pth",
    "pyth",
    "safetensors",
    "tar",
    "torch",
    "zip",
];
/// Usual names of folders, which show the same.
const FOLDERS: [&str; 6] = ["checkpoints", "data", "models", "outputs", "runs", "weights"];

pub(super) struct Location {
    /// Absolute path of the file with the tensors.
    pub(super) file: PathBuf,
    pub(super) holder: Holder,
    /// The name of a model as it was typed, or an absolute path.
    pub(super) source: String,
    /// A sentence on where a model of the hub came from.
    pub(super) note: Option<String>,
    /// What went wrong with the hub, although the model is there.
    pub(super) warning: Option<String>,
}

/// What the file is a part of.
pub(super) enum Holder {
    Nothing,
    Model(Box<ModelConfig>),
    /// The folder of a checkpoint of m2t.
    Checkpoint(PathBuf),
}

impl Location {
    /// Calls `settings` only for a model on the hub.
    pub(super) fn find(
        request: &Request,
        settings: impl FnOnce() -> Result<HubSettings, HubError>,
    ) -> Result<Self, ImportError> {
        let path = &request.file;
        match fs::symlink_metadata(path) {
            Ok(_) => Self::on_disk(request, &path::absolute(path).map_err(unreadable(path))?),
            Err(error) if error.kind() == ErrorKind::NotFound => match meant_model(path, settings)? {
                Some(repository) => Self::on_hub(request, repository),
                None => Err(ImportError::NoSuchFile { file: path.clone() }),
            },
            Err(error) => Err(unreadable(path)(error)),
        }
    }

    /// Returns the licence in the front matter of the model's card.
    pub(super) fn licence(&self) -> Option<String> {
        let Holder::Model(_) = self.holder else {
            return None;
        };

        let card =
            String::from_utf8(content::read_description(&self.file.with_file_name(CARD)).ok()?).ok()?;
        let (front, _) = card
            .trim_start_matches('\u{feff}')
            .strip_prefix("---")?
            .split_once("\n---")?;

        let value = |key: &str| front.lines().find_map(|line| line.strip_prefix(key));
        // A licence that the hub does not list is `other`, and has its name in a second key.
        let name = value("license_name:").or_else(|| value("license:"))?;
        let is_plain = |c: &char| c.is_alphanumeric() || " .,+_-".contains(*c);
        let plain: String = name.chars().filter(is_plain).take(LONGEST_LICENCE).collect();
        Some(plain.trim().to_owned())
    }

    fn on_disk(request: &Request, path: &Path) -> Result<Self, ImportError> {
        let (file, holder) = if path.is_dir() {
            in_folder(request, path)?
        } else {
            let file = index_of_shard(path).unwrap_or_else(|| path.to_owned());
            let holder = holder_of(request, &file)?;
            (file, holder)
        };
        Ok(Self {
            file,
            holder,
            source: path.to_string_lossy().into_owned(),
            note: None,
            warning: None,
        })
    }

    fn on_hub(request: &Request, mut repository: Repository) -> Result<Self, ImportError> {
        // Refuses another network before its weights are downloaded.
        let config = ModelConfig::read(request, |name| Ok(repository.file(name)?))?;

        for name in usual_weights() {
            let Some(file) = repository.file(&name)? else {
                continue;
            };
            if name.ends_with(INDEX) {
                for shard in content::shards(request, &file)? {
                    repository.file(&shard)?;
                }
            }
            if request.purpose != Purpose::Import {
                // Without the card, the licence is told to be unknown.
                let _ = repository.file(CARD);
            }

            return Ok(Self {
                file: path::absolute(&file).unwrap_or(file),
                holder: Holder::Model(Box::new(config)),
                source: request.file.to_string_lossy().into_owned(),
                warning: repository.warning(),
                note: Some(repository.finish()),
            });
        }

        if let Ok(Some(_)) = repository.file(ADAPTER) {
            return Err(request.refuse_adapter());
        }
        Err(match repository.why_missing() {
            Some(error) => error.into(),
            None => request.refuse(&format!(
                "has neither {}; download its file of weights, and name that",
                WEIGHTS.join(" nor ")
            )),
        })
    }
}

/// Returns the model that a path which does not exist stands for; `None` if it looks like a mistyped path.
pub(super) fn model_name(path: &Path) -> Result<Option<ModelName>, HubError> {
    let text = path.to_string_lossy();
    if let Some(model) = ModelName::with_scheme(&text) {
        return model.map(Some);
    }
    let Some(model) = ModelName::bare(&text) else {
        return Ok(None);
    };

    let extension = path.extension().unwrap_or_default().to_ascii_lowercase();
    let is_path = EXTENSIONS.iter().any(|known| extension == *known)
        || FOLDERS.contains(&model.owner.as_str())
        || Path::new(&model.owner).is_dir();
    Ok(if is_path { None } else { Some(model) })
}

/// Like [`model_name`], but refuses a name such as `experiments/first` that may be a mistyped path, so that it stays on this machine.
pub(super) fn meant_model(
    path: &Path,
    settings: impl FnOnce() -> Result<HubSettings, HubError>,
) -> Result<Option<Repository>, ImportError> {
    let Some(model) = model_name(path)? else {
        return Ok(None);
    };

    let settings = settings()?;
    if !model.is_known(&settings) && ModelName::with_scheme(&path.to_string_lossy()).is_none() {
        return Err(ImportError::MaybeModel {
            file: path.to_owned(),
        });
    }
    Ok(Some(Repository::new(model, settings)?))
}

/// Returns the name of `source` if it is a model on the hub. The name of anything else is private.
pub fn public_name(source: &str) -> Option<String> {
    let source = WeightsSource::parse(source);
    let path = Some(source.location()).filter(|path| !path.exists())?;
    Some(model_name(path).ok()??.to_string())
}

/// Whether a folder has files of timm or transformers, and no checkpoint of m2t.
pub fn has_model(folder: &Path) -> bool {
    let has_own =
        [CONFIG, ADAPTER].iter().any(|name| folder.join(name).exists()) || weights_in(folder).is_some();
    let has_inner = snapshot_in(folder).is_some() || last_of_trainer(folder).is_some();
    m2t_run_files::checkpoints::find_unverified(folder) == folder
        && !is_checkpoint(folder)
        && (has_own || has_inner)
}

fn in_folder(request: &Request, folder: &Path) -> Result<(PathBuf, Holder), ImportError> {
    let checkpoint = checkpoint::find_part(folder, request.part());
    if checkpoint != folder || is_checkpoint(folder) {
        return Ok((checkpoint.join(STATE_FILE), Holder::Checkpoint(checkpoint)));
    }

    let folder = &snapshot_in(folder).unwrap_or_else(|| folder.to_owned());
    if let Some(file) = weights_in(folder) {
        return Ok((file, model_in(request, folder)?));
    }

    Err(match last_of_trainer(folder) {
        _ if folder.join(ADAPTER).exists() => request.refuse_adapter(),
        Some(last) => request.refuse(&format!(
            "holds the checkpoints of a training; name one of them, such as {}",
            request.file.join(last).display()
        )),
        None => request.refuse(&format!(
            "is a folder without {} or a checkpoint of m2t; name the file of weights itself (the folder has: {})",
            WEIGHTS.join(", "),
            some_of(names_in(folder).iter())
        )),
    })
}

fn usual_weights() -> impl Iterator<Item = String> {
    let indexes = WEIGHTS.map(|name| format!("{name}{INDEX}"));
    WEIGHTS.map(str::to_owned).into_iter().chain(indexes)
}

/// Returns the usual file of weights, or else the only variant, such as `model.fp16.safetensors`.
fn weights_in(folder: &Path) -> Option<PathBuf> {
    let usual = usual_weights().find(|name| folder.join(name).exists());
    let variants = || names_in(folder).into_iter().filter(|name| is_variant(name));
    Some(folder.join(usual.or_else(|| variants().exactly_one().ok())?))
}

/// Returns what a name has between the stem and the extension of a usual file of weights, and that file.
fn infix(name: &str) -> Option<(&str, &'static str)> {
    WEIGHTS.iter().find_map(|usual| {
        let (stem, extension) = usual.split_at(usual.find('.')?);
        Some((name.strip_prefix(stem)?.strip_suffix(extension)?, *usual))
    })
}

fn is_variant(name: &str) -> bool {
    infix(name).is_some_and(|(variant, _)| variant.starts_with('.') && !variant.contains("-of-"))
}

/// Returns the index that lists a file such as `model-00001-of-00002.safetensors`.
fn index_of_shard(file: &Path) -> Option<PathBuf> {
    let (numbers, usual) = infix(file.file_name()?.to_str()?)?;
    let index = file.with_file_name(format!("{usual}{INDEX}"));
    (numbers.starts_with('-') && numbers.contains("-of-") && index.exists()).then_some(index)
}

/// Returns the files of the main branch, if `folder` is that of a model in the hub's cache.
fn snapshot_in(folder: &Path) -> Option<PathBuf> {
    let snapshots = folder.join("snapshots");
    let commits = names_in(&snapshots);
    let main = fs::read_to_string(folder.join("refs/main")).unwrap_or_default();
    let commit = commits
        .get(main.trim())
        .or_else(|| commits.iter().exactly_one().ok())?;
    Some(snapshots.join(commit)).filter(|snapshot| snapshot.is_dir() && weights_in(folder).is_none())
}

/// Returns the name of the newest checkpoint, if `folder` is the output of transformers' `Trainer`.
fn last_of_trainer(folder: &Path) -> Option<String> {
    let step = |name: &String| name.strip_prefix("checkpoint-")?.parse::<u64>().ok();
    names_in(folder)
        .into_iter()
        .filter(|name| step(name).is_some())
        .max_by_key(step)
}

fn names_in(folder: &Path) -> BTreeSet<String> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .collect()
}

/// A file that is named directly is still described by the files beside it.
fn holder_of(request: &Request, file: &Path) -> Result<Holder, ImportError> {
    let folder = file.parent().unwrap_or(file);
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    if usual_weights().any(|usual| usual == name) || is_variant(&name) || name.starts_with("adapter_model.") {
        model_in(request, folder)
    } else if file.ends_with(STATE_FILE) && request.encoder_only && is_checkpoint(folder) {
        Ok(Holder::Checkpoint(folder.to_owned()))
    } else {
        Ok(Holder::Nothing)
    }
}

fn is_checkpoint(folder: &Path) -> bool {
    folder.join(MANIFEST_FILE).exists() && folder.join(STATE_FILE).exists()
}

fn model_in(request: &Request, folder: &Path) -> Result<Holder, ImportError> {
    // A broken link counts, so that it is reported.
    let existing = |name: &str| Some(folder.join(name)).filter(|file| fs::symlink_metadata(file).is_ok());
    let config = ModelConfig::read(request, |name| Ok(existing(name)))?;
    Ok(Holder::Model(Box::new(config)))
}
