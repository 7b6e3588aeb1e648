//! Where a run's weights, teacher, loss and frozen encoder came from. These are no settings: no digest, history or table has them.
//!
//! A printed recipe has them in the table `[inputs]`, so that another run finds the same files.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::layers::{leaves, lookup, parse_set};
use super::{Recipe, is_default};
use crate::upgrade;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Inputs {
    /// See [`Recipe::origin`].
    #[serde(skip_serializing_if = "is_default")]
    pub weights: WeightsOrigin,
    /// The value of `--distill`. The coordinator reads it again only if the run's copy is lost.
    #[serde(skip_serializing_if = "is_default")]
    pub teacher: String,
    /// As its model card states it.
    #[serde(skip_serializing_if = "is_default")]
    pub teacher_licence: String,
    /// To embed one image.
    #[serde(skip_serializing_if = "is_default")]
    pub teacher_multiply_adds: f64,
    /// Of a linear evaluation: the checkpoint with the encoder, on every machine.
    #[serde(skip_serializing_if = "is_default")]
    pub encoder: PathBuf,
    /// Whether that checkpoint was chosen as its run's best.
    #[serde(skip_serializing_if = "is_default")]
    pub is_best_encoder: bool,
    /// The name of the file that the user gave as the loss.
    #[serde(skip_serializing_if = "is_default")]
    pub loss_name: String,
    /// The file with the tensors that the loss begins with, if its text lacks any.
    #[serde(skip_serializing_if = "is_default")]
    pub loss_tensors: PathBuf,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WeightsOrigin {
    /// m2t draws them from the recipe's seed.
    #[default]
    Drawn,
    /// `--init FILE#random`.
    Untrained,
    /// `--init`, or `m2t import`.
    Pretrained,
    /// `--init`, whose model is also the frozen teacher.
    OwnTeacher,
    /// `--init RUN#continue`.
    EarlierRun,
}

impl Inputs {
    pub(super) const PREFIX: &str = "inputs.";

    /// Returns what `change` fills in as values of `--set`. The error says that a path is not UTF-8.
    pub fn sets(change: impl FnOnce(&mut Self)) -> Result<Vec<String>, crate::UsageError> {
        let mut inputs = Self::default();
        change(&mut inputs);
        let table = toml::Table::try_from(&inputs).map_err(|error| crate::usage!("{error}; rename it"))?;
        let set = |(name, value)| format!("{}{name}={value}", Self::PREFIX);
        Ok(leaves(&table).into_iter().map(set).collect())
    }
}

impl WeightsOrigin {
    pub fn as_set(self) -> String {
        format!("inputs.weights={}", serde_json::json!(self))
    }

    /// Returns the origin of given weights, by their keys as values of `--set`.
    pub fn of_sets(sets: &[String]) -> Self {
        let origin = |set: &String| {
            let mut table = parse_set(set)?;
            upgrade::recipe::keys(&mut table);
            lookup(&table, "inputs.weights")?.clone().try_into().ok()
        };
        sets.iter().find_map(origin).unwrap_or(Self::Pretrained)
    }
}

impl Recipe {
    /// The earliest releases did not record pretrained weights in the recipe, so theirs count as drawn.
    pub fn origin(&self) -> WeightsOrigin {
        match self.inputs.weights {
            WeightsOrigin::Drawn if self.run.weights_pixels > 0 => WeightsOrigin::Pretrained,
            recorded => recorded,
        }
    }
}
