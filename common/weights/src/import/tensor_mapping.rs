//! Maps a file's tensors to those of a state, lists what is missing or left over, and explains why a file does not fit.

use std::collections::BTreeMap;

use m2t_common::network::heads::{FURTHER_PREDICTOR, PATCH_HEAD};
use m2t_common::network::layout::ParameterRole;
use m2t_common::network::tensors::{converted, floats};
use m2t_common::recipe::{LossTensor, OptimizerKind, Recipe};
use m2t_common::some_of;
use safetensors::Dtype;

use super::selection::{OWN, PUBLISHED, SourceKind};
use super::source::ImportSource;
use super::{ImportError, Request};
use crate::loss_file;
use crate::snapshot::NamedBytes;
use crate::source_tensors::listed;
use crate::state_spec::StateSpec;
use crate::tensor_table::{LOSS_SCALE, TensorEntry, of_spec, state_names};

/// Prefixes of the classifier in torchvision and timm, and in transformers.
const CLASSIFIERS: [&str; 2] = ["fc.", "classifier."];
/// Prefix of the buffers of every optimizer.
const BUFFERS: &str = "momentum.";

/// Which tensors of a file set which of the state. Names are followed by their shapes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct TensorMapping {
    pub(super) taken: Vec<TensorTarget>,
    /// Tensors that the file lacks.
    pub(super) missing: Vec<String>,
    /// Tensors that the network does not know.
    pub(super) extra: Vec<String>,
    /// Entries that m2t does not need, such as a classifier.
    pub(super) aside: Vec<String>,
    /// Whether the optimizer starts with zeros instead of the file's buffers.
    pub(super) resets_optimizer: bool,
}

/// Why a file does not fit, with all names and shapes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum TensorMismatch {
    #[error("it has only {n_found} of the encoder's {n_needed} convolutions, and its tensors are {names}")]
    NoEncoder {
        n_found: usize,
        n_needed: usize,
        names: String,
    },
    #[error("{} tensors have other shapes than the recipe's network: {}", .0.len(), some_of(.0.iter()))]
    Shapes(Vec<String>),
    #[error("it cannot be read at {0}")]
    Unreadable(String),
    #[error("it lacks {} tensors of the network: {}", .0.len(), .0.join(", "))]
    Missing(Vec<String>),
    #[error("it has {} tensors that the network does not know: {}", .0.len(), .0.join(", "))]
    Extra(Vec<String>),
    #[error("its tensor {0} holds {1}, but weights must be floats")]
    NoFloats(String, Dtype),
    #[error("its tensor {0} holds values that are not finite")]
    NotFinite(String),
}

/// A tensor of the file, and the tensors of the state that it sets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TensorTarget {
    from: String,
    to: Vec<String>,
    shape: Vec<usize>,
}

impl TensorMapping {
    /// Compares names and shapes. Nothing of the network's size is in memory yet, which the file might
    /// exaggerate.
    pub(super) fn new(
        source: &ImportSource,
        recipe: &Recipe,
        spec: &StateSpec,
        request: &Request,
    ) -> Result<Self, TensorMismatch> {
        require_encoder(source, spec)?;

        let mut mapping = Self::default();
        mapping.aside.clone_from(&source.beside);
        let mut left: BTreeMap<_, _> = source.tensors.iter().collect();
        let mut targets = targets(source.kind, recipe, spec);
        if source.kind == SourceKind::Whole && has_other_optimizer(source, recipe, spec) {
            mapping.resets_optimizer = true;
            left.retain(|name, _| !name.starts_with(BUFFERS));
            targets.retain(|target| !target.from.starts_with(BUFFERS));
        }

        let mut shapes = Vec::new();
        for target in targets {
            let TensorTarget { from, shape, .. } = &target;
            match left.remove(from) {
                // A state of another precision keeps the recipe's initial scale.
                None if from == LOSS_SCALE => {}
                // A run may continue another with or without a loss on patches, and with other kinds of views.
                None if is_of_optional_head(from) && request.continues => {}
                // The first step initialises a loss that the file lacks.
                None if is_of_loss(from) => {}
                None => mapping.missing.push(format!("{from} {shape:?}")),
                Some(found) if found.shape == *shape => mapping.taken.push(target),
                Some(found) => shapes.push(format!("{from} {:?} instead of {shape:?}", found.shape)),
            }
        }

        let mut n_counts = 0;
        for (name, tensor) in left {
            let named = format!("{name} {:?}", tensor.shape);
            match source.kind {
                _ if name == loss_file::TENSOR => {}
                _ if name.ends_with(".num_batches_tracked") => n_counts += 1,
                _ if name == LOSS_SCALE || is_of_optional_head(name) || is_of_loss(name) => {
                    mapping.aside.push(named);
                }
                // The classifier of an encoder that was trained with labels.
                SourceKind::Encoder if CLASSIFIERS.iter().any(|head| name.starts_with(head)) => {
                    mapping.aside.push(named);
                }
                _ => mapping.extra.push(named),
            }
        }
        if n_counts > 0 {
            mapping.aside.push(format!("{n_counts} num_batches_tracked"));
        }

        if !shapes.is_empty() {
            Err(TensorMismatch::Shapes(shapes))
        } else if !mapping.missing.is_empty() && !request.allow_missing {
            Err(TensorMismatch::Missing(mapping.missing))
        } else if !mapping.extra.is_empty() && !request.allow_extra {
            Err(TensorMismatch::Extra(mapping.extra))
        } else {
            Ok(mapping)
        }
    }

    /// Returns the file's tensors under their names in a state of this `dtype`.
    pub(super) fn copy(
        &self,
        source: &ImportSource,
        dtype: Dtype,
    ) -> Result<BTreeMap<String, NamedBytes>, TensorMismatch> {
        let mut tensors = BTreeMap::new();
        for TensorTarget { from, to, .. } in &self.taken {
            let tensor = checked(from, &read(source, from)?, dtype)?;
            tensors.extend(to.iter().map(|name| (name.clone(), tensor.clone())));
        }
        Ok(tensors)
    }

    /// Checks the values as [`Self::copy`] does, without a state.
    pub(super) fn check(&self, source: &ImportSource) -> Result<(), TensorMismatch> {
        for TensorTarget { from, .. } in &self.taken {
            checked(from, &read(source, from)?, Dtype::F32)?;
        }
        Ok(())
    }
}

fn is_of_loss(name: &str) -> bool {
    name.contains(&format!(".{}", LossTensor::PREFIX))
}

fn is_of_optional_head(name: &str) -> bool {
    name.contains(PATCH_HEAD) || name.contains(FURTHER_PREDICTOR)
}

/// Refuses the source, with the cure that works for this request.
pub(super) fn misfit(
    mismatch: &TensorMismatch,
    request: &Request,
    source: &ImportSource,
    recipe: &Recipe,
) -> ImportError {
    let model = &recipe.model;
    let own = model.sets();
    let found = source.model().into_iter().flat_map(|found| found.sets());
    let others = found.filter(|set| !own.contains(set));
    let others: Vec<String> = others.map(|set| format!("--set {set}")).collect();

    // The order matters: another network explains only the mismatches that follow its arm.
    let cure = match mismatch {
        TensorMismatch::NoFloats(..) => "give the weights as they were before quantisation".to_owned(),
        TensorMismatch::Unreadable(_) => "check the disk, and try again".to_owned(),
        TensorMismatch::NotFinite(_) => "give an earlier checkpoint of that training".to_owned(),
        _ if !others.is_empty() => format!("the recipe names another network, so add {}", others.join(" ")),
        TensorMismatch::NoEncoder { .. } => "give the weights of the recipe's network".to_owned(),
        TensorMismatch::Shapes(_) => {
            let resnet = model.arch.resnet();
            let wide = resnet.map_or("", |_| ", which a wide ResNet or a ResNeXt is not");
            format!("give the weights of a plain {} for RGB images{wide}", model.arch)
        }
        TensorMismatch::Missing(_) => format!(
            "{} keeps their initial values",
            request.advice(&["allow-missing".to_owned()])
        ),
        TensorMismatch::Extra(_) => format!(
            "{} leaves them out, which is right for a head and wrong for a part of the encoder",
            request.advice(&["allow-extra".to_owned()])
        ),
    };
    request.refuse(&format!("does not fit the network: {mismatch}; {cure}"))
}

fn read(source: &ImportSource, name: &str) -> Result<NamedBytes, TensorMismatch> {
    (source.tensors[name].read)().map_err(|error| TensorMismatch::Unreadable(format!("{name} ({error})")))
}

fn checked(name: &str, found: &NamedBytes, dtype: Dtype) -> Result<NamedBytes, TensorMismatch> {
    let tensor =
        converted(found, dtype).ok_or_else(|| TensorMismatch::NoFloats(name.to_owned(), found.dtype))?;
    // A loss may have a mask with −∞.
    let is_valid = |value: f64| value.is_finite() || (is_of_loss(name) && !value.is_nan());
    if !floats(&tensor).into_iter().flatten().all(is_valid) {
        return Err(TensorMismatch::NotFinite(name.to_owned()));
    }
    Ok(tensor)
}

/// Refuses a source that has at most half of the encoder's convolutions. No option allows that, because the result
/// would be a random network that passes for a trained one.
fn require_encoder(source: &ImportSource, spec: &StateSpec) -> Result<(), TensorMismatch> {
    let prefixes = match source.kind {
        SourceKind::Encoder => &[""],
        SourceKind::Published => &PUBLISHED[..],
        SourceKind::Whole => &OWN[..2],
    };
    let encoder = spec.layout.parameters[..spec.encoder.n_parameters].iter();
    let convolutions = encoder.filter(|parameter| parameter.role == ParameterRole::Convolution);
    let n_needed = convolutions.clone().count();

    for prefix in prefixes {
        let names = convolutions
            .clone()
            .map(|parameter| format!("{prefix}{}", parameter.name));
        let n_found = names.filter(|name| source.tensors.contains_key(name)).count();
        if 2 * n_found <= n_needed && n_needed > 0 {
            return Err(TensorMismatch::NoEncoder {
                n_found,
                n_needed,
                names: some_of(listed(&source.tensors)),
            });
        }
    }
    Ok(())
}

/// Buffers of one name mean different things: that of LARS includes the learning rate, and AdamW divides its first by its
/// second. A file without metadata shows its optimizer only by the number of buffers per parameter.
fn has_other_optimizer(source: &ImportSource, recipe: &Recipe, spec: &StateSpec) -> bool {
    let stated = source
        .exported_run
        .as_ref()
        .map(|run| run.recipe.training.optimizer);
    if stated.is_some_and(|stated| stated != recipe.training.optimizer) {
        return true;
    }

    let mut counts = Vec::new();
    for parameter in &spec.layout.parameters {
        let buffers = OptimizerKind::AdamW.buffers().iter();
        let names = buffers.map(|buffer| format!("{buffer}.{}", parameter.name));
        counts.push(names.filter(|name| source.tensors.contains_key(name)).count());
    }

    // An optimizer of other parameters is another one, too.
    let stated = source.exported_run.iter().map(|run| &run.recipe);
    let omits_any = stated
        .chain([recipe])
        .any(|of| of.training.warm_start.frozen_share > 0.0 && !of.training.warm_start.stores_frozen_state);
    let n_omitted = counts.iter().take_while(|n| **n == 0).count();
    (omits_any && n_omitted != spec.omitted.n_parameters)
        || counts.iter().any(|&n| n != 0 && n != spec.buffers.len())
}

/// Returns the targets of the tensors in a file of this kind.
fn targets(kind: SourceKind, recipe: &Recipe, spec: &StateSpec) -> Vec<TensorTarget> {
    let network = |part, prefix: &str, sides: &[&str]| {
        network_targets(recipe, spec.layout.tensors(part), prefix, sides)
    };
    let itself = |entry: TensorEntry| TensorTarget {
        shape: entry.sides(),
        from: entry.name.clone(),
        to: vec![entry.name],
    };
    match kind {
        SourceKind::Whole => of_spec(spec, recipe).into_iter().map(itself).collect(),
        SourceKind::Encoder => network(spec.encoder, "", &["student", "teacher"]),
        SourceKind::Published => {
            let student = network(spec.layout.prefix(), PUBLISHED[0], &["student"]);
            let buffers = spec.loss_buffers.tensors(spec.loss_buffers.prefix());
            let of_loss = network_targets(recipe, buffers, PUBLISHED[0], &["student"]);
            [
                student,
                of_loss,
                network(spec.teacher, PUBLISHED[1], &["teacher"]),
            ]
            .concat()
        }
    }
}

/// The names of a network's tensors begin with `prefix` in the file, and with one of the `sides` in the state. Every rank
/// gets the same statistics.
fn network_targets(
    recipe: &Recipe,
    shapes: Vec<(String, Vec<usize>)>,
    prefix: &str,
    sides: &[&str],
) -> Vec<TensorTarget> {
    let mut targets = Vec::new();
    for (name, shape) in shapes {
        let from = format!("{prefix}{name}");
        let to = Vec::from_iter(sides.iter().flat_map(|side| state_names(recipe, side, &name)));
        targets.push(TensorTarget { from, to, shape });
    }
    targets
}
