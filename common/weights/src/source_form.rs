//! The *form* of the weights with which a run began: their names and shapes, their configuration, and the tensors that the run does not
//! train. With it, an export takes the place of its source.
//!
//! An import only renames, splits and joins tensors, and each remembers its pieces of the file. So no layout needs code for the way back:
//! a tensor of the source is the sum of the trained pieces that lie in it, and of a stored *rest*. The rest is the whole tensor if nothing
//! in it is trained, and is left out if it is zero.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use m2t_common::network::family::StateDict;
use m2t_common::network::tensors::source::Piece;
use m2t_common::network::{Network, tensors};
use m2t_common::recipe::Framing;
use m2t_run_files::checkpoints::run_of;
use m2t_run_files::imported::{ImportRecord, form_file};
use m2t_system::{OutputError, replace_file};
use safetensors::{Dtype, SafeTensors};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::snapshot::NamedBytes;
use crate::source_tensors::SourceTensors;
use crate::{pth, safetensors_file, torchvision};

/// In the metadata of an export with the names of its source, the key of the [`SourceFiles`].
pub(crate) const FILES_KEY: &str = "source_files";
/// The key of the metadata, with the version of the format.
const KEY: &str = "m2t_source_1";
/// The tensors of a `.pth` file may share their bytes. So the rest has at most as many elements as so many encoders, and some more.
const MOST_ENCODERS: usize = 8;
const FREE_ELEMENTS: usize = 1 << 26;

pub(crate) struct SourceForm {
    pub(crate) layout: SourceLayout,
    /// By the names of the source.
    rest: StateDict,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct SourceLayout {
    /// Of the encoder's names in the source.
    pub(crate) prefix: String,
    pub(crate) files: SourceFiles,
    /// By the names of the graph.
    pieces: BTreeMap<String, Vec<Piece>>,
    /// Of the source's tensors that have a piece.
    shapes: BTreeMap<String, Vec<usize>>,
    has_torchvision_epsilon: bool,
    /// Tensors of the source that could not be kept, and trained ones for which it has no place.
    pub(crate) left_out: Vec<String>,
}

/// The state dict of a source as its file has it.
#[derive(Default)]
pub(crate) struct Original {
    /// They are traced.
    pub(crate) tensors: SourceTensors,
    /// Of the encoder's names.
    pub(crate) prefix: String,
    /// Whether its BatchNorm layers have torchvision's ε where m2t's have another.
    pub(crate) has_torchvision_epsilon: bool,
}

/// What came with the weights. A missing file is null.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct SourceFiles {
    pub(crate) config: Value,
    pub(crate) processor: Value,
    /// As these two state it.
    pub(crate) normalisation: Option<Normalisation>,
    pub(crate) pixels: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) framing: Option<Framing>,
    #[serde(skip)]
    pub(crate) is_bgr: bool,
    /// The option `#heads=`.
    pub(crate) heads: Option<u32>,
}

/// Of red, green and blue between 0 and 1.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Normalisation {
    pub(crate) mean: [f64; 3],
    pub(crate) std: [f64; 3],
}

#[derive(Debug, thiserror::Error)]
#[error("{}, which has the names and the untrained tensors of the run's source, is missing or damaged", .0.display())]
pub struct LostForm(PathBuf);

impl SourceForm {
    /// `imported` are the tensors that were made of the `original` ones, with the names of the network's layout.
    pub(crate) fn new(
        network: &Network,
        imported: &SourceTensors,
        original: &Original,
        files: SourceFiles,
    ) -> io::Result<Self> {
        let mut layout = SourceLayout {
            prefix: original.prefix.clone(),
            files,
            pieces: BTreeMap::new(),
            shapes: BTreeMap::new(),
            has_torchvision_epsilon: original.has_torchvision_epsilon,
            left_out: Vec::new(),
        };

        let mut n_copied = BTreeMap::<&str, usize>::new();
        let mut n_trained = 0;
        let mut trained = SourceTensors::new();
        for name in network.trained_names() {
            let found = imported.get(&format!("{}{name}", network.prefix()));
            let Some(tensor) = found.filter(|tensor| !tensor.pieces.is_empty()) else {
                layout.left_out.push(name);
                continue;
            };

            for piece in &tensor.pieces {
                let own = &piece.name_in_file;
                layout
                    .shapes
                    .insert(own.clone(), original.tensors[own].shape.clone());
                let count = n_copied.entry(own).or_default();
                *count = count.saturating_add(if piece.is_copy {
                    piece.range.len()
                } else {
                    usize::MAX
                });
            }
            n_trained += tensor.n_elements();
            layout.pieces.insert(name.clone(), tensor.pieces.clone());
            trained.insert(name, tensor.clone());
        }

        let mut rest = StateDict::new();
        let mut room = FREE_ELEMENTS + MOST_ENCODERS * n_trained;
        for (name, tensor) in &original.tensors {
            let n_elements = tensor.n_elements();
            match n_copied.get(name.as_str()) {
                Some(n) if *n == n_elements => {}
                Some(_) => {
                    let own = layout.rest_of(network, name, &(tensor.read)()?, &trained)?;
                    if own.bytes.iter().any(|byte| *byte != 0) {
                        rest.insert(name.clone(), own);
                    }
                }
                None => match (n_elements <= room).then(|| (tensor.read)()) {
                    Some(Ok(own)) if pth::storage_class(own.dtype).is_some() => {
                        room -= n_elements;
                        rest.insert(name.clone(), own);
                    }
                    _ => layout.left_out.push(name.clone()),
                },
            }
        }
        Ok(Self { layout, rest })
    }

    /// Writes the file into `folder`, and returns its digest.
    pub(crate) fn write(&self, folder: &Path) -> Result<String, OutputError> {
        let layout = serde_json::to_string(&self.layout).expect("a layout is plain data");
        let mut bytes = Vec::new();
        let tensors = Vec::from_iter(self.rest.clone());
        safetensors_file::write(&tensors, &BTreeMap::from([(KEY, layout)]), &mut bytes)
            .expect("memory takes any bytes");

        let digest = blake3::hash(&bytes).to_string();
        let path = folder.join(form_file(&digest));
        replace_file(&path, |file| file.write_all(&bytes)).map_err(OutputError::of_write(&path))?;
        Ok(digest)
    }

    /// Returns `None` if the checkpoint is outside its run's folder, or if the run has stored no form.
    pub(crate) fn of_checkpoint(checkpoint: &Path) -> Result<Option<Self>, LostForm> {
        let run = run_of(checkpoint);
        let name = run
            .and_then(ImportRecord::of)
            .and_then(|record| record.form_file());
        let Some((run, name)) = run.zip(name) else {
            return Ok(None);
        };

        let path = run.join(&name);
        let bytes = std::fs::read(&path).ok();
        let whole = bytes.filter(|bytes| form_file(&blake3::hash(bytes).to_string()) == name);
        let form = whole.and_then(|bytes| Self::parse(&bytes));
        form.map(Some).ok_or(LostForm(path))
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let (_, header) = SafeTensors::read_metadata(bytes).ok()?;
        let layout = serde_json::from_str(header.metadata().as_ref()?.get(KEY)?).ok()?;
        let file = SafeTensors::deserialize(bytes).ok()?;
        let rest = file.iter().map(|(name, view)| (name.to_owned(), view.into()));
        Some(Self {
            layout,
            rest: rest.collect(),
        })
    }

    /// Returns the source's state dict with the `trained` float32 tensors of the graph; `None` if these are of another network.
    pub(crate) fn state_dict(&self, network: &Network, mut trained: StateDict) -> Option<StateDict> {
        let layout = &self.layout;
        if layout.has_torchvision_epsilon {
            torchvision::take_epsilon(&network.model, &mut trained);
        }

        let mut all = self.rest.clone();
        for (name, shape) in &layout.shapes {
            let zeros = || Some(vec![0.0; shape.iter().product()]);
            let mut sum = all.get(name).map_or_else(zeros, tensors::floats)?;
            layout.add_pieces(name, &trained, 1.0, &mut sum)?;
            all.insert(
                name.clone(),
                tensors::converted(&tensors::of_floats(shape.clone(), &sum), Dtype::F32)?,
            );
        }
        Some(all)
    }
}

impl SourceLayout {
    /// Returns what the tensor `name` of the source has beyond its `imported` pieces, in float64. Untrained, it then comes back bit for bit.
    fn rest_of(
        &self,
        network: &Network,
        name: &str,
        tensor: &NamedBytes,
        imported: &SourceTensors,
    ) -> io::Result<NamedBytes> {
        let mut needed = StateDict::new();
        for (own, pieces) in &self.pieces {
            if pieces.iter().any(|piece| piece.name_in_file == name) {
                let variance = own
                    .strip_suffix("weight")
                    .map(|layer| format!("{layer}running_var"));
                for own in variance.into_iter().chain([own.clone()]) {
                    if let Some(found) = imported.get(&own) {
                        needed.insert(own, found.floats()?);
                    }
                }
            }
        }
        if self.has_torchvision_epsilon {
            torchvision::take_epsilon(&network.model, &mut needed);
        }

        let rest = tensors::floats(tensor).and_then(|mut rest| {
            self.add_pieces(name, &needed, -1.0, &mut rest)?;
            Some(tensors::of_floats(tensor.shape.clone(), &rest))
        });
        rest.ok_or_else(|| io::Error::other(format!("{name} does not hold floats")))
    }

    /// Adds `factor` times the pieces of the `trained` tensors that lie in the tensor `name` of the source.
    fn add_pieces(&self, name: &str, trained: &StateDict, factor: f64, sum: &mut [f64]) -> Option<()> {
        for (own, pieces) in &self.pieces {
            let pieces = Vec::from_iter(pieces.iter().filter(|piece| piece.name_in_file == name));
            if pieces.is_empty() {
                continue;
            }

            let values = tensors::floats(trained.get(own)?)?;
            for piece in pieces {
                let place = sum.get_mut(piece.start_in_file..)?.get_mut(..piece.range.len())?;
                for (sum, value) in place.iter_mut().zip(values.get(piece.range.clone())?) {
                    *sum += factor * value;
                }
            }
        }
        Some(())
    }
}
