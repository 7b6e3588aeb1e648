//! What `m2t report` asks the trainer: the features of some images at the start and at the end of a run.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::Recipe;
use crate::protocol::machine::DatasetInfo;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SampleRequest {
    /// Its rules list, decode and crop the images.
    pub recipe: Recipe,
    pub data: PathBuf,
    /// The data set in which `samples` count.
    pub facts: DatasetInfo,
    /// The run's output folder, which has its lists of images.
    #[serde(default)]
    pub run: PathBuf,
    pub samples: Vec<u64>,
    /// The samples that get pictures of their patch features.
    pub pictured: Vec<u64>,
    pub encoders: Vec<SampleEncoder>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SampleEncoder {
    /// The teacher of the checkpoint in this folder.
    Checkpoint(PathBuf),
    /// The initial weights of the recipe's seed.
    Random,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SampleFeatures {
    /// Those of the request that can be decoded.
    pub samples: Vec<u64>,
    /// For each encoder, `[samples, d]` row by row, or why it has no features.
    pub features: Vec<Result<Vec<f32>, String>>,
    pub pictures: Vec<PatchPictures>,
}

/// An image beside the pictures of its patch features, each as a `data:` address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PatchPictures {
    pub file: String,
    pub image: String,
    /// One for each encoder, unless that has no finite patch features.
    pub patches: Vec<Option<String>>,
}
