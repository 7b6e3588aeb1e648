//! The manifest of a checkpoint: what its folder must contain to be complete.

use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::ids::{Generation, Step};
use crate::quality::{self, MeasureLog};
use crate::recipe::{Recipe, RecipeDigest};

/// Version of the format that this program writes. It reads all earlier ones too.
pub const FORMAT: u32 = 2;
pub const MANIFEST_FILE: &str = "manifest.json";
pub const STATE_FILE: &str = "state.safetensors";

/// Content of `manifest.json` in a checkpoint's folder. It is written last, so a folder that contains it has
/// been complete. Sizes and digests show whether it still is.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Manifest {
    pub format: u32,
    /// Step of the state, which is also the next step to take.
    pub step: Step,
    pub n_samples: u64,
    pub recipe_digest: RecipeDigest,
    /// The whole recipe, so that differences can be named and the encoder rebuilt from this folder alone.
    pub recipe: Recipe,
    /// Digest of the whole state. Equal states have equal digests, whatever the layout of their files.
    pub state_digest: String,
    /// By these, a command verifies one network without reading the rest of the state. Absent if they were not recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network_digests: Option<NetworkDigests>,
    /// All other files of the folder.
    pub files: Vec<FileEntry>,
    /// Head of the hash chain over the metrics up to `step`. The coordinator adds it once they are on disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chain: Option<String>,
    /// Absent for imported weights, without a coordinator, and if it was not recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
    /// The measures up to `step`, as the trainer knew them. The metrics lack any that never reached a coordinator.
    #[serde(default, skip_serializing_if = "MeasureLog::is_empty")]
    pub measures: MeasureLog,
}

/// Each covers the weights and statistics of a network, any backbone, and the text of the state's digest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkDigests {
    pub student: String,
    pub teacher: String,
}

/// What computed a checkpoint. Its step and digest do not show that, because a run may compute a step several times.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// Content of `.probe` in the run's output folder.
    pub run: String,
    pub generation: Generation,
    /// Fingerprint of the data set.
    pub data: String,
    /// The last step of the generation's schedule, if a deadline has changed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_step: Option<Step>,
}

impl Manifest {
    /// Reads and checks a manifest of any release, and returns it as this one would write it. The error is a clause that follows the
    /// checkpoint's name.
    pub fn parse(json: &[u8]) -> Result<Self, String> {
        #[derive(Deserialize)]
        struct Stored {
            recipe: toml::Table,
        }

        let unreadable = |error| format!("{MANIFEST_FILE} is not a manifest: {error}");
        let mut manifest: Self = serde_json::from_slice(json).map_err(unreadable)?;
        let stored: Stored = serde_json::from_slice(json).map_err(unreadable)?;

        let format = manifest.format;
        if !(1..=FORMAT).contains(&format) {
            return Err(format!(
                "its format is {format}, but this version reads only 1 to {FORMAT}"
            ));
        }
        if manifest.recipe_digest != manifest.recipe.digest_as_stored(&stored.recipe) {
            return Err("its recipe was changed: the manifest has the digest of another recipe".to_owned());
        }
        let checked = manifest.recipe.check_bounds();
        checked.map_err(|problem| format!("its recipe is invalid: {problem}"))?;
        manifest.format = FORMAT;
        manifest.recipe_digest = manifest.recipe.digest();
        manifest.measures.retain(|step, measures| {
            *step <= manifest.step && measures.keys().all(|name| quality::is_name(name))
        });

        let names = || manifest.files.iter().map(|file| file.name.as_str());
        let is_within = |name: &str| !name.contains('/') && !matches!(name, "" | "." | "..");
        if !names().any(|name| name == STATE_FILE) || !names().all(is_within) {
            return Err(format!(
                "its manifest lists no {STATE_FILE}, or a file outside the folder"
            ));
        }

        Ok(manifest)
    }

    /// Whether one run has written both. Its folder's name does not show that, because another run may have taken it.
    pub fn is_of_same_run(&self, other: &Self) -> bool {
        match (&self.origin, &other.origin) {
            (Some(own), Some(others)) => own.run == others.run,
            _ if self.step == other.step => self.state_digest == other.state_digest,
            _ => self.recipe_digest == other.recipe_digest,
        }
    }

    /// Returns the size of all other files.
    pub fn n_bytes(&self) -> u64 {
        self.files
            .iter()
            .fold(0, |sum, file| sum.saturating_add(file.size))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileEntry {
    pub name: String,
    pub size: u64,
    pub blake3: String,
}

/// Name of a checkpoint's folder, such as `step-000000400`. Sorts by step.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Display)]
#[serde(try_from = "String")]
pub struct CheckpointName(String);

impl TryFrom<String> for CheckpointName {
    type Error = String;

    fn try_from(name: String) -> Result<Self, String> {
        Self::parse(&name)
            .ok_or_else(|| format!("{name:?} is not the name of a checkpoint, such as step-000000400"))
    }
}

impl CheckpointName {
    pub fn new(step: Step) -> Self {
        Self(format!("step-{:09}", step.0))
    }

    /// Returns `None` unless `name` is exactly as [`Self::new`] writes it.
    pub fn parse(name: &str) -> Option<Self> {
        let step = Step(name.strip_prefix("step-")?.parse().ok()?);
        let canonical = Self::new(step);
        (canonical.0 == name).then_some(canonical)
    }

    pub fn step(&self) -> Step {
        Step(self.0["step-".len()..].parse().unwrap_or_default())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_sort_by_step_and_reject_strangers() {
        assert_eq!(CheckpointName::new(Step(400)).as_str(), "step-000000400");
        assert!(CheckpointName::new(Step(999)) < CheckpointName::new(Step(1_000)));
        assert_eq!(CheckpointName::parse("step-000000400").unwrap().step(), Step(400));
        for invalid in [
            "step-400",
            "step-",
            "checkpoint",
            ".step-000000400",
            "step-000000400.tmp",
        ] {
            assert_eq!(CheckpointName::parse(invalid), None, "{invalid}");
        }
    }
}
