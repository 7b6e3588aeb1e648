//! Reads a file's named tensors, and recognises which program named them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs;
use std::rc::Rc;

use m2t_common::recipe::{Recipe, ValueRanges};
use m2t_common::{Step, some_of};
use safetensors::SafeTensors;
use safetensors::tensor::Metadata;

use super::{Import, ImportError};
use crate::pth::{Archive, Node, PthProblem};
use crate::snapshot::NamedBytes;

const KEYS: [&str; 2] = ["model", "state_dict"];
/// Keys of the epoch in checkpoints of the published implementation and similar programs.
const EPOCHS: [&str; 2] = ["start_epoch", "epoch"];
/// Prefix that DistributedDataParallel adds to every name.
const WRAPPED: &str = "module.";
/// Prefixes of both networks in the published `M2Teacher`.
pub(super) const PUBLISHED: [&str; 2] = ["student_encoder.", "teacher_encoder."];
/// Prefixes of both networks in a state of m2t.
const OWN: [&str; 2] = ["student.", "teacher."];

/// Limit for the descriptions of all entries in a file's two outer levels of dicts.
const MAX_LISTED_BYTES: usize = 16 << 20;

/// Parts of a ResNet that have tensors, in their order. The last may be missing.
const PARTS: [&str; 7] = ["conv1", "bn1", "layer1", "layer2", "layer3", "layer4", "fc"];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, derive_more::Display)]
pub(super) enum SourceKind {
    /// An encoder with the names of torchvision and timm.
    #[default]
    #[display("an encoder alone")]
    Encoder,
    /// Student and teacher with their heads, from the published implementation.
    #[display("student and teacher of the published implementation")]
    Published,
    /// A whole state of m2t, from `m2t export --what all`.
    #[display("the whole state of a run of m2t")]
    Whole,
}

/// The run from which m2t exported a file, according to its metadata.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct ExportedRun {
    pub(super) recipe: Recipe,
    pub(super) step: Step,
    pub(super) n_samples: u64,
}

/// The metadata of a file.
type About = HashMap<String, String>;

/// Tensors by name.
pub(super) type SourceTensors = BTreeMap<String, SourceTensor>;

/// A tensor of the file. Its elements are copied only when they are needed, because any number of tensors may
/// share the same bytes.
pub(super) struct SourceTensor {
    pub(super) shape: Vec<usize>,
    pub(super) read: Box<dyn Fn() -> NamedBytes>,
}

#[derive(Default)]
pub(super) struct ImportSource {
    pub(super) kind: SourceKind,
    pub(super) tensors: SourceTensors,
    /// Entries of the file that are not tensors, and tensors without the prefix.
    pub(super) beside: Vec<String>,
    /// Epoch after which the file was saved.
    pub(super) epoch: Option<i64>,
    pub(super) exported_run: Option<ExportedRun>,
    /// Black and white of the images that the weights have learnt from, if m2t exported them.
    pub(super) ranges: ValueRanges,
    /// Digest of the file.
    pub(super) blake3: String,
}

impl ImportSource {
    pub(super) fn read(import: &Import) -> Result<Self, ImportError> {
        let file = || import.file.clone();
        let bytes = fs::read(file()).map_err(|source| ImportError::Read { file: file(), source })?;
        let mut source = Self {
            blake3: blake3::hash(&bytes).to_string(),
            ..Self::default()
        };
        // Safetensors come first, because the length of their header may look like the beginning of a pickle.
        let about = match SafeTensors::read_metadata(&bytes) {
            Ok((_, header)) => source.add_safetensors(&header, &Rc::new(bytes)),
            Err(error) => match Archive::parse(bytes) {
                Ok(archive) => source.add_pth(import, &Rc::new(archive))?,
                Err(PthProblem::NotPyTorch) => {
                    let problem = format!("is neither a file of torch.save nor safetensors: {error}");
                    return Err(import.refuse(&problem));
                }
                Err(source) => return Err(ImportError::Pth { file: file(), source }),
            },
        };
        let range = |key: &str| serde_json::from_str(about.as_ref()?.get(key)?).ok();
        source.ranges = ValueRanges {
            integer: range("integer_range"),
            float: range("float_range"),
        };
        if let Some(prefix) = &import.prefix {
            if !source.has(prefix) {
                return Err(ImportError::Content(format!(
                    "no tensor of {} has a name that begins with {prefix}; the first is {}",
                    import.file.display(),
                    source.tensors.into_keys().next().unwrap_or_default()
                )));
            }
            source.take_part(prefix);
        } else if source.tensors.keys().all(|name| name.starts_with(WRAPPED)) {
            source.take_part(WRAPPED);
        }
        source.tensors = name_parts(source.tensors);
        if PUBLISHED.iter().all(|prefix| source.has(prefix)) {
            source.kind = SourceKind::Published;
        } else if OWN.iter().all(|prefix| source.has(prefix)) {
            source.kind = SourceKind::Whole;
            source.exported_run = about.as_ref().and_then(ExportedRun::from_metadata);
        }
        Ok(source)
    }

    /// Adds the tensors of a file whose header is verified, and returns its metadata.
    fn add_safetensors(&mut self, header: &Metadata, file: &Rc<Vec<u8>>) -> Option<About> {
        let data = file.len() - header.data_len();
        for (name, info) in header.tensors() {
            let (file, info, shape) = (Rc::clone(file), info.clone(), info.shape.clone());
            let read = Box::new(move || NamedBytes {
                dtype: info.dtype,
                shape: info.shape.clone(),
                bytes: file[data..][info.data_offsets.0..info.data_offsets.1].to_vec(),
            });
            self.tensors.insert(name, SourceTensor { shape, read });
        }
        header.metadata().clone()
    }

    /// Adds the tensors of an archive's state dict, and returns its metadata.
    fn add_pth(&mut self, import: &Import, archive: &Rc<Archive>) -> Result<Option<About>, ImportError> {
        let root = archive.root();
        let (key, dict) =
            state_dict(root, import.key.as_deref()).map_err(|problem| import.refuse(&problem))?;
        for (name, value) in entries(dict) {
            if let Some(shape) = value.shape() {
                let (archive, id) = (Rc::clone(archive), value.id);
                let read = Box::new(move || archive.node(id).tensor().expect("it has a shape"));
                self.tensors.insert(key_name(name), SourceTensor { shape, read });
            } else {
                self.beside.push(describe(name, value));
            }
        }
        if key.is_some() {
            let others = entries(root).filter(|(name, _)| name.text() != key);
            self.beside
                .extend(others.map(|(name, value)| describe(name, value)));
            self.epoch = EPOCHS.iter().find_map(|epoch| root.get(epoch)?.number());
        }
        Ok(archive.about().and_then(|json| serde_json::from_slice(json).ok()))
    }

    fn has(&self, prefix: &str) -> bool {
        self.tensors.keys().any(|name| name.starts_with(prefix))
    }

    /// Keeps the tensors whose names begin with `prefix`, and removes it from the names.
    fn take_part(&mut self, prefix: &str) {
        let all = std::mem::take(&mut self.tensors);
        let n_all = all.len();
        let strip = |(name, tensor): (String, _)| Some((name.strip_prefix(prefix)?.to_owned(), tensor));
        self.tensors = all.into_iter().filter_map(strip).collect();
        if let n_others @ 1.. = n_all - self.tensors.len() {
            self.beside.push(format!("{n_others} tensors without {prefix}"));
        }
    }
}

impl ExportedRun {
    fn from_metadata(about: &About) -> Option<Self> {
        Some(Self {
            recipe: serde_json::from_str(about.get("recipe_json")?).ok()?,
            step: Step(about.get("step")?.parse().ok()?),
            n_samples: about.get("n_samples")?.parse().ok()?,
        })
    }
}

/// Names the parts of an encoder that was saved as `torch.nn.Sequential(*resnet.children())`, where each has
/// a number: `4.0.conv1.weight` becomes `layer1.0.conv1.weight`. The numbers have gaps, because other parts
/// have no tensors.
fn name_parts(tensors: SourceTensors) -> SourceTensors {
    let number = |name: &str| name.split_once('.')?.0.parse::<u32>().ok();
    let numbers: BTreeSet<_> = tensors.keys().map(|name| number(name)).collect();
    if numbers.contains(&None) || !(PARTS.len() - 1..=PARTS.len()).contains(&numbers.len()) {
        return tensors;
    }
    let parts: BTreeMap<_, _> = numbers.into_iter().zip(PARTS).collect();
    let named = |(name, tensor): (String, SourceTensor)| {
        let (_, rest) = name.split_once('.').unwrap_or_default();
        (format!("{}.{rest}", parts[&number(&name)]), tensor)
    };
    tensors.into_iter().map(named).collect()
}

/// Finds the dict of tensors, and the key under which it is stored, if any. The error follows the file's name.
fn state_dict<'a>(root: Node<'a>, key: Option<&str>) -> Result<(Option<&'a str>, Node<'a>), String> {
    if root.entries().is_none() {
        return Err(format!(
            "holds {}, not a dict of tensors; load it with the program that wrote it, and save its state_dict() with torch.save",
            root.kind()
        ));
    }
    // A small pickle can hold one large dict under any number of keys.
    let inner = entries(root).flat_map(|(_, value)| entries(value));
    let mut listed = entries(root)
        .chain(inner)
        .map(|(key, value)| describe(key, value).len());
    if listed.try_fold(MAX_LISTED_BYTES, usize::checked_sub).is_none() {
        return Err(
            "has more entries than any state dict; save the state dict alone with torch.save".to_owned(),
        );
    }
    let has_tensors = |dict| entries(dict).any(|(_, value)| value.shape().is_some());
    let dicts: Vec<_> = entries(root)
        .map(|(name, value)| (name.text(), value))
        .filter(|&(name, value)| name.is_some() && has_tensors(value))
        .collect();
    let asked = if key.is_some() { key.as_slice() } else { &KEYS };
    let under = |&key| dicts.iter().rfind(|(name, _)| *name == Some(key));
    match (asked.iter().find_map(under), key) {
        (Some(&found), _) => Ok(found),
        (None, None) if has_tensors(root) => Ok((None, root)),
        // A single dict of tensors needs no known name.
        (None, None) if dicts.len() == 1 => Ok(dicts[0]),
        (None, _) => {
            let (likely, others): (Vec<_>, Vec<_>) =
                entries(root).partition(|&(_, value)| has_tensors(value));
            let found = likely
                .into_iter()
                .chain(others)
                .map(|(key, value)| describe(key, value));
            Err(format!(
                "holds no state dict under {}: it has {}; name one of them with --key",
                asked.join(" or "),
                some_of(found)
            ))
        }
    }
}

fn entries(dict: Node<'_>) -> impl Iterator<Item = (Node<'_>, Node<'_>)> {
    dict.entries().into_iter().flatten()
}

fn describe(key: Node<'_>, value: Node<'_>) -> String {
    format!("{} ({})", key_name(key), value.kind())
}

fn key_name(key: Node<'_>) -> String {
    let number = key.number().map(|number| number.to_string());
    key.text()
        .map(str::to_owned)
        .or(number)
        .unwrap_or_else(|| key.kind())
}
