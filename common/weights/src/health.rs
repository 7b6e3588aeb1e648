//! Opens a checkpoint for use, and finds what is wrong with weights that have no run.
//!
//! A run's records know of a collapse and of lost accuracy. A divergence often ends a run before its state is measured, and foreign
//! weights have no records, so the tensors are checked too.

use std::collections::HashMap;
use std::path::Path;

use m2t_common::network::tensors::first_outside;
use m2t_common::protocol::manifest::Manifest;
use m2t_common::recipe::EncoderKind;
pub use m2t_run_files::health::{Defect, DefectKind};

use crate::checkpoint::{self, CheckpointError, Part};
use crate::snapshot::{NamedBytes, Snapshot};

/// The largest number of float16. Working networks stay far below it, and those that diverge pass it within a few steps.
const LARGEST_WEIGHT: f64 = 65_504.0;
/// Stored variances of constant channels may lie so far below zero. That is a tenth of BatchNorm's usual ε, so it does no harm.
const ROUNDING: f64 = 1e-6;
/// Keys of an export's metadata. That of a healthy encoder has neither.
const KIND_KEY: &str = "defect";
const TEXT_KEY: &str = "warning";

pub struct OpenedCheckpoint {
    pub manifest: Manifest,
    pub snapshot: Snapshot,
    /// `None` for a healthy encoder. Whoever uses another one must show its warning.
    pub defect: Option<Defect>,
}

/// Reads a `part` of the checkpoint in `folder`, and finds the state of its encoder `side`. Measures and evaluations are the teacher's.
pub fn open(folder: &Path, side: EncoderKind, part: Part) -> Result<OpenedCheckpoint, CheckpointError> {
    let (manifest, snapshot) = checkpoint::read_part(folder, part)?;

    let prefix = format!("{side}.");
    let of_weights = snapshot.tensors.iter().find_map(|(name, tensor)| {
        let name = name.strip_prefix("rank0.").unwrap_or(name);
        of_tensor(name.strip_prefix(&prefix)?, tensor)
    });

    Ok(OpenedCheckpoint {
        defect: Defect::of_checkpoint(folder, &manifest, of_weights),
        manifest,
        snapshot,
    })
}

/// Returns a defect if the tensor has a value that no working network has.
pub(crate) fn of_tensor(name: &str, tensor: &NamedBytes) -> Option<Defect> {
    // Other tensors may be counters, or masks with −∞.
    let range = match name.rsplit('.').next()? {
        "weight" | "bias" => -LARGEST_WEIGHT..=LARGEST_WEIGHT,
        "running_mean" => f64::MIN..=f64::MAX,
        "running_var" => -ROUNDING..=f64::MAX,
        _ => return None,
    };
    let value = first_outside(tensor, &range)?;

    let text = format!(
        "the encoder has diverged; {name} has the value {value:.1e}, so its features are useless or not finite; \
         hint: use an earlier checkpoint, or train again with a lower learning rate"
    );
    Some(Defect::new(DefectKind::Diverged, text))
}

pub(crate) fn metadata(defect: &Defect) -> [(&'static str, String); 2] {
    let kind = serde_json::to_value(defect.kind).expect("it is plain data");
    let kind = kind.as_str().unwrap_or_default().to_owned();
    [(KIND_KEY, kind), (TEXT_KEY, defect.text.clone())]
}

/// Returns the defect that an export states.
pub(crate) fn of_metadata(about: &HashMap<String, String>) -> Option<Defect> {
    let kind = serde_json::from_value(about.get(KIND_KEY)?.as_str().into()).ok()?;
    Some(Defect::new(
        kind,
        about.get(TEXT_KEY)?.replace(char::is_control, " "),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_statistics_and_masks_are_no_divergence() {
        for (name, value, is_healthy) in [
            ("bn1.running_var", 1e9_f32, true),
            ("bn1.running_mean", -1e6, true),
            ("attn.mask", f32::NEG_INFINITY, true),
            ("conv1.weight", -6e4, true),
            ("conv1.weight", 1e5, false),
        ] {
            let tensor = NamedBytes {
                dtype: safetensors::Dtype::F32,
                shape: vec![1],
                bytes: value.to_le_bytes().into(),
            };
            assert_eq!(of_tensor(name, &tensor).is_none(), is_healthy, "{name} {value}");
        }
    }

    #[test]
    fn a_variance_that_was_rounded_below_zero_is_healthy() {
        for (value, is_healthy) in [
            (-5.4e-19_f32, true),
            (0.0, true),
            (-0.1, false),
            (f32::NAN, false),
        ] {
            let tensor = NamedBytes {
                dtype: safetensors::Dtype::F32,
                shape: vec![1],
                bytes: value.to_le_bytes().into(),
            };
            assert_eq!(
                of_tensor("bn1.running_var", &tensor).is_none(),
                is_healthy,
                "{value}"
            );
        }
    }
}
