//! Linear evaluation as a run: it trains a linear head on a frozen encoder, as published.
//!
//! It is an ordinary recipe because it needs the same fault tolerance as pretraining. Ranks, placement,
//! all-reduce, checkpoints and the ledger do not depend on what is trained.

use serde::{Deserialize, Serialize};

use super::validate::{Checked, Validator};
use crate::recipe::EncoderKind;

/// The table `[linear]`. The encoder's path is in `run.encoder` instead, because only the digest of the
/// encoder affects the result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LinearHead {
    pub side: EncoderKind,
    /// Digest of the state that contains the encoder, as `m2t checkpoint digest` prints it.
    #[serde(default)]
    pub digest: String,
    /// Number of classes, which is the number of folders of the data set.
    #[serde(default)]
    pub classes: u32,
    /// Number of epochs that draw new views. Later epochs repeat these views, with cached features. With 0,
    /// as published, every epoch draws new views.
    #[serde(default, skip_serializing_if = "is_published")]
    pub draws: u32,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde asks so")]
fn is_published(draws: &u32) -> bool {
    *draws == 0
}

impl LinearHead {
    pub(super) fn check(&self, check: &Validator<'_>) -> Checked {
        if self.classes == 0 && self.digest.is_empty() {
            let problem = "is a key of linear evaluations; use this recipe with m2t eval";
            return check.refuse("linear.side", &[], problem);
        }

        if self.side.is_reference() {
            return check.refuse(
                "linear.side",
                &[],
                "must be \"teacher\", \"student\" or \"random\"",
            );
        }

        if self.digest.is_empty() {
            let problem = "must be the digest of the encoder's checkpoint (m2t checkpoint digest RUN); m2t eval fills it in";
            return check.refuse("linear.digest", &[], problem);
        }
        Ok(())
    }
}
