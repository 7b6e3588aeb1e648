//! The values that pretrained weights expect of images, where no configuration of timm or transformers states them.

use clap::ValueEnum;
use itertools::{Itertools, iproduct};
use m2t_common::recipe::Augment;

use super::names;
use super::processor::Normalisation;
use super::selection::{OWN, PUBLISHED};
use crate::source_tensors::{SourceTensor, SourceTensors};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, derive_more::Display)]
pub enum InputKind {
    /// RGB, normalised by ImageNet's mean and standard deviation
    #[display("imagenet")]
    Imagenet,
    /// BGR from 0 to 255, minus ImageNet's mean, as in Caffe and Detectron
    #[display("caffe")]
    Caffe,
    /// RGB from 0 to 1
    #[value(name = "0..1")]
    #[display("0..1")]
    Unit,
    /// RGB from -1 to 1
    #[value(name = "-1..1")]
    #[display("-1..1")]
    Signed,
    /// RGB from 0 to 255
    #[value(name = "0..255")]
    #[display("0..255")]
    Bytes,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Inputs {
    pub(super) normalisation: Normalisation,
    /// Whether the first channel of the network is blue.
    pub(super) is_bgr: bool,
}

impl InputKind {
    pub(super) fn names() -> String {
        Self::value_variants().iter().join(", ")
    }

    pub(super) fn inputs(self) -> Inputs {
        let imagenet = Normalisation::of_recipe(&Augment::default());
        let (mean, std) = match self {
            Self::Imagenet => (imagenet.mean, imagenet.std),
            Self::Caffe => (imagenet.mean, [1.0 / 255.0; 3]),
            Self::Unit => ([0.0; 3], [1.0; 3]),
            Self::Signed => ([0.5; 3], [0.5; 3]),
            Self::Bytes => ([0.0; 3], [1.0 / 255.0; 3]),
        };
        Inputs {
            normalisation: Normalisation { mean, std },
            is_bgr: self == Self::Caffe,
        }
    }
}

impl Inputs {
    /// Reads the configuration that the libraries of OpenMMLab save in a checkpoint, which is Python's source code. Its
    /// numbers refer to bytes, in the order of the network's channels. Returns `None` unless it is unambiguous.
    pub(super) fn of_openmmlab(config: &str) -> Option<Self> {
        let config: String = config.split_whitespace().collect();
        let is_bgr = match (config.contains("to_rgb=True"), config.contains("to_rgb=False")) {
            (true, false) => false,
            (false, true) => true,
            _ => return None,
        };

        let [mut mean, mut std] = [only_triple(&config, "mean")?, only_triple(&config, "std")?]
            .map(|bytes| bytes.map(|value| value / 255.0));
        if is_bgr {
            mean.reverse();
            std.reverse();
        }
        Some(Self {
            normalisation: Normalisation { mean, std },
            is_bgr,
        })
    }
}

/// Returns the three numbers of `key=[…]`, if all such arguments agree.
fn only_triple(config: &str, key: &str) -> Option<[f64; 3]> {
    let pieces = config.match_indices(key).filter_map(|(at, _)| {
        let is_argument = config[..at].ends_with(['(', ',']);
        let list = config[at + key.len()..]
            .strip_prefix('=')?
            .strip_prefix(['[', '(']);
        let (list, _) = list.filter(|_| is_argument)?.split_once([']', ')'])?;
        let numbers = list.trim_end_matches(',').split(',').map(str::parse::<f64>);
        <[f64; 3]>::try_from(numbers.collect::<Result<Vec<_>, _>>().ok()?).ok()
    });
    pieces.dedup().exactly_one().ok()
}

// Turns weights for BGR into weights for RGB.

/// A first convolution beyond these is refused later.
const MOST_FILTERS: usize = 4096;
const MOST_PLACES: usize = 49;

/// Reverses the input channels of the first convolution. A network for BGR then computes the same from RGB.
pub(super) fn reverse_channels(tensors: &mut SourceTensors) {
    let prefixes = [""].into_iter().chain(PUBLISHED).chain(OWN);
    for (prefix, stem) in iproduct!(prefixes, names::OWN_STEMS) {
        let name = format!("{prefix}{stem}");
        let Some(stem) = tensors.remove(&name) else {
            continue;
        };

        let plane = stem.side(2).saturating_mul(stem.side(3)).min(MOST_PLACES);
        let planes = iproduct!(0..stem.side(0).min(MOST_FILTERS), 0..3);
        let pieces = planes.flat_map(|(filter, channel)| {
            let from = (3 * filter + 2 - channel) * plane;
            stem.pieces_in(from..from + plane, (3 * filter + channel) * plane)
        });
        let pieces = pieces.collect();

        let SourceTensor { shape, read, .. } = stem;
        let read = move || {
            let mut stem = read()?;
            // Any other shape is refused later.
            if let [n_filters, 3, _, _] = stem.shape[..]
                && !stem.bytes.is_empty()
            {
                let plane = stem.bytes.len() / n_filters / 3;
                for filter in stem.bytes.chunks_exact_mut(3 * plane) {
                    let (first, rest) = filter.split_at_mut(plane);
                    first.swap_with_slice(&mut rest[plane..]);
                }
            }
            Ok(stem)
        };
        tensors.insert(
            name,
            SourceTensor {
                pieces,
                ..SourceTensor::new(shape, read)
            },
        );
    }
}
