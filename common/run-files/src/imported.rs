//! Records in a run's folder from which file it was imported, so that model cards and reports can name the origin.

use std::fs;
use std::path::{Path, PathBuf};

use m2t_common::recipe::WeightsOrigin;
use m2t_common::recipe::facts::Pretrained;
use serde::{Deserialize, Serialize};

use crate::IMPORTED;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportRecord {
    pub file: String,
    /// The name of a model as it was typed, or an absolute path. Empty if it was not recorded.
    #[serde(default)]
    pub source: String,
    pub blake3: String,
    /// Of the tensors that decide the features of a backbone file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used_blake3: Option<String>,
    /// Description of the file's content.
    pub held: String,
    /// Side of the images that the weights were made for, if the source states it.
    #[serde(default)]
    pub pixels: Option<u32>,
    /// The source's network and normalisation, as for `--set`.
    #[serde(default)]
    pub sets: Vec<String>,
    /// What was imported, initialised and left out, one sentence each.
    pub summary: Vec<String>,
    #[serde(default)]
    pub warnings: Vec<String>,
    /// As the model's card states it; empty if that is not known.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub licence: String,
    /// What a continued run descends from, the newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lineage: Vec<String>,
    /// BLAKE3 of the file with the source's names and its untrained tensors. Only a ViT or a ConvNeXt has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub form: Option<String>,
    /// Where an export finds the same for a ResNet or a MobileNet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub original: Option<OriginalWeights>,
    /// What was wrong with the weights.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub defect: Option<Defect>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OriginalWeights {
    /// As for `--init`, with its options.
    pub source: String,
    pub blake3: String,
}

/// The states of an encoder that is not healthy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DefectKind {
    /// It has random weights.
    Untrained,
    Collapsed,
    /// Its features are not finite, or its weights are out of range.
    Diverged,
    /// It is measurably less accurate than what its run began with.
    BelowStart,
}

/// What is wrong with an encoder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Defect {
    pub kind: DefectKind,
    /// With a hint. It has no path, so it holds on other machines.
    pub text: String,
    /// The checkpoint that the hint recommends.
    #[serde(skip)]
    pub(crate) better: Option<PathBuf>,
    /// Whether the encoder trails only the pretrained weights at another resolution, and not its own start.
    #[serde(skip)]
    pub(crate) is_of_size: bool,
}

impl ImportRecord {
    /// Reads the record from a run's output folder; `None` if the run was not imported.
    pub fn of(run: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(run.join(IMPORTED)).ok()?).ok()
    }

    /// Reads the record of the run that a checkpoint belongs to, or the one that a linear evaluation has copied with it.
    pub fn of_checkpoint(checkpoint: &Path) -> Option<Self> {
        Self::of(checkpoint).or_else(|| Self::of(&crate::linear::run_behind(checkpoint)?))
    }

    /// Returns the name of that file in the output folder.
    pub fn form_file(&self) -> Option<String> {
        let name = form_file(self.form.as_ref()?);
        digest_of_form(&name).is_some().then_some(name)
    }

    /// Whether the `given` backbone file has the features of the imported one, whatever its other tensors are.
    pub fn has_features_of(&self, given: &Pretrained) -> bool {
        self.used_blake3.is_some() && self.used_blake3 == given.used_blake3
    }

    /// Whether the user said that the weights are random.
    pub fn is_random(&self) -> bool {
        WeightsOrigin::of_sets(&self.sets) == WeightsOrigin::Untrained
    }

    /// Names the weights for people on other machines.
    pub fn name(&self) -> String {
        model_name(if self.source.is_empty() {
            &self.file
        } else {
            &self.source
        })
    }
}

pub fn form_file(digest: &str) -> String {
    format!("source-{digest}.safetensors")
}

/// Returns the digest that a file must have, if `name` is a [`form_file`].
pub fn digest_of_form(name: &str) -> Option<&str> {
    let digest = name.strip_prefix("source-")?.strip_suffix(".safetensors")?;
    (digest.len() == 64 && digest.bytes().all(|digit| digit.is_ascii_hexdigit())).then_some(digest)
}

/// Returns a name on the hub or the last part of a path, as text that can stand in a code span of a table's cell.
pub fn model_name(source: &str) -> String {
    let path = Path::new(source);
    let last = path.file_name().filter(|_| path.is_absolute());
    let name = last.map_or(source.into(), |name| name.to_string_lossy());
    name.replace(|c: char| c.is_control() || "`|".contains(c), " ")
}
