//! What m2t found out before it decides the recipe of a new run. A program gathers what it can; a rule that lacks a fact does not apply.
//!
//! No fact is a measurement, so one command on one kind of machine always gives one recipe.

use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Dtype, Framing, Recipe, TeacherFacts, WeightsOrigin, Windows};
use crate::network::BackboneSummary;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Facts {
    pub data: Option<DataFacts>,
    pub devices: Option<DeviceFacts>,
    pub weights: Option<Weights>,
    /// The model of `--distill`.
    pub teacher: Option<TeacherFacts>,
    /// Whether the weights of `--init` were tried in float16, and exceed its range.
    pub overflows_float16: bool,
    /// What `--time` or `--until` gives the run.
    pub time: Option<Duration>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DataFacts {
    pub n_samples: u64,
    /// Class folders of the training images. Only a linear evaluation needs it.
    pub n_classes: u32,
    /// Typical length of an image's shorter side, in pixels. Only an automatic recipe needs it.
    pub side: Option<u32>,
    /// Estimated number of nearly square tiles of all images. Only an automatic recipe needs it.
    pub n_tiles: Option<u64>,
    pub held_out: HeldOut,
    /// Training and held-out images with masks, polygons or boxes. Only an automatic recipe needs it; 0 for any other.
    pub n_annotated: u64,
    /// Whether more than a few images are so elongated that a centre crop shows less than a third.
    pub has_strips: bool,
}

/// The images on which accuracy can be measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeldOut {
    /// The images have no labels, or the recipe evaluates nothing.
    None,
    /// So many, apart from the training images.
    Apart(u64),
    /// So many test a grid of heads, and a validation split beside the training images can choose among those.
    BesideValidation(u64),
    /// Only the training images have labels.
    WithinData,
    /// Only so many of the training images have labels.
    PartOfData(u64),
    /// The training images have no labels, but so many others do.
    OnlyApart(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeviceFacts {
    /// Daemons with one address count as one machine, because no network lies between them.
    pub n_machines: u32,
    /// Over all machines.
    pub n_devices: u32,
    /// Processor cores for each device.
    pub n_cores: u32,
    pub processor: Processor,
    /// Bytes of the smallest GPU, if that is known.
    pub gpu_memory: Option<u64>,
}

/// A CPU or GPU has the fast number formats of the CPUs or GPUs above it, so the least of several suits them all.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Processor {
    Cpu,
    /// One with instructions for bfloat16.
    CpuWithBfloat16,
    Gpu,
    /// A GPU whose tensor cores lack bfloat16.
    GpuWithFloat16,
    GpuWithBfloat16,
}

/// The pretrained weights with which a run begins.
#[derive(Clone, Debug, PartialEq)]
pub enum Weights {
    /// Those of `--init`.
    New(Pretrained),
    /// The keys that a start which ended during its import has recorded for the weights, as values of `--set`. No rule adds to them.
    Recorded(Vec<String>),
}

/// What `m2t import --describe` says about pretrained weights.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Pretrained {
    /// Of the file with the weights.
    pub blake3: String,
    /// Of the tensors that decide the features of a backbone file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used_blake3: Option<String>,
    /// Their network, and their normalisation of images if it is known, as values of `--set`.
    pub sets: Vec<String>,
    /// Present unless their network is a ResNet or a MobileNet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backbone: Option<Box<BackboneSummary>>,
    /// Side of the images that they were made for, if their source states it.
    #[serde(default)]
    pub pixels: Option<u32>,
    /// The part of an image that they see, if their source states it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub framing: Option<Framing>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub earlier: Option<Box<EarlierRun>>,
    /// What a history says of them.
    #[serde(default)]
    pub start: super::history::FirstWeights,
}

/// The run that `--init RUN#continue` names.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EarlierRun {
    pub recipe: Recipe,
    /// Its copy of its frozen teacher, or else that teacher's source.
    pub teacher: Option<String>,
    /// `None` for a checkpoint that was copied out of its run.
    #[serde(default)]
    pub folder: Option<PathBuf>,
}

/// The facts that an automatic recipe needs, all of them known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Situation {
    pub data: DataFacts,
    /// Typical length of an image's shorter side, in pixels.
    pub side: u32,
    pub devices: DeviceFacts,
    pub is_pretrained: bool,
}

impl Situation {
    /// Whether the run can afford networks of the published size, and has the images for them.
    pub(super) fn is_large(&self) -> bool {
        const MANY_IMAGES: u64 = 100_000;
        self.devices.processor.is_gpu() && self.data.n_samples >= MANY_IMAGES
    }
}

impl Facts {
    pub fn situation(&self) -> Option<Situation> {
        Some(Situation {
            data: self.data?,
            side: self.data?.side?,
            devices: self.devices?,
            is_pretrained: self.is_pretrained(),
        })
    }

    /// Returns the run that a new one continues.
    pub fn earlier(&self) -> Option<&EarlierRun> {
        match &self.weights {
            Some(Weights::New(weights)) => weights.earlier.as_deref(),
            _ => None,
        }
    }

    pub(super) fn is_pretrained(&self) -> bool {
        match &self.weights {
            Some(Weights::New(Pretrained { sets, .. }) | Weights::Recorded(sets)) => {
                WeightsOrigin::of_sets(sets) != WeightsOrigin::Untrained
            }
            None => false,
        }
    }
}

impl DataFacts {
    /// Returns the steps of an epoch, and 1 if the images do not fill a batch.
    pub fn steps_per_epoch(&self, batch: u64) -> u64 {
        (self.n_samples / batch).max(1)
    }

    /// Returns the mean number of fixed windows of an image; 1 without any.
    pub fn windows_per_image(&self, windows: Windows) -> f64 {
        match self.n_tiles {
            Some(n_tiles) if windows == Windows::Tiles => {
                (n_tiles as f64 / self.n_samples.max(1) as f64).max(1.0)
            }
            _ => 1.0,
        }
    }

    /// Returns the numbers of training images and of held-out images that an evaluation can have.
    pub fn labelled(&self) -> [u64; 2] {
        let fifth = |n: u64| [n - n.div_ceil(5), n.div_ceil(5)];
        match self.held_out {
            HeldOut::None => [0, 0],
            HeldOut::Apart(n) | HeldOut::BesideValidation(n) => [self.n_samples, n],
            HeldOut::WithinData => fifth(self.n_samples),
            HeldOut::PartOfData(n) | HeldOut::OnlyApart(n) => fifth(n),
        }
    }
}

impl Processor {
    pub fn is_gpu(self) -> bool {
        matches!(self, Self::Gpu | Self::GpuWithFloat16 | Self::GpuWithBfloat16)
    }

    /// Returns the value of `dtype` in which this processor trains fastest.
    pub(super) fn fastest_dtype(self) -> Dtype {
        match self {
            Self::Cpu | Self::Gpu => Dtype::Float32,
            Self::GpuWithFloat16 => Dtype::Float16,
            Self::CpuWithBfloat16 | Self::GpuWithBfloat16 => Dtype::Bfloat16,
        }
    }
}
