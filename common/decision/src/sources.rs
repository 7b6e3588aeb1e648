//! Reads the weights and the teacher that a command gives, as far as a start needs them.

use std::path::Path;

use m2t_common::UsageError;
use m2t_trainer_client::{Trainer, weights_source};

use crate::start::{Given, OtherData, StartRequest};
use crate::stored::StoredRun;

/// What a command names besides its recipe, as it was typed.
pub struct Sources<'a> {
    pub init: Option<&'a str>,
    pub distill: Option<&'a str>,
    /// The training images, if this machine has them. A new run compares a file of features with them.
    pub data: Option<&'a Path>,
    /// Present if they are not those of the run.
    pub other_data: Option<OtherData>,
    pub extends: bool,
}

impl Sources<'_> {
    /// A run that has begun needs its own sources no longer, and they may be gone. A new run reads its teacher later,
    /// because the weights may bring one.
    pub(crate) fn read(&self, stored: &StoredRun) -> Result<StartRequest, UsageError> {
        let mut request = StartRequest {
            other_data: self.other_data.clone(),
            extends: self.extends,
            ..StartRequest::default()
        };
        if request.other_data.is_some() {
            return Ok(request);
        }

        if let Some(typed) = self.init {
            let source = weights_source(typed);
            let is_other = stored
                .init
                .as_ref()
                .is_some_and(|init| !names(typed, &init.source));
            let mut facts = None;
            if stored.begun.is_none() || is_other {
                facts = Some(trainer()?.describe_weights(&source)?);
            }
            request.weights = Some(Given { source, facts });
        }

        if let Some((typed, recipe)) = self.distill.zip(stored.begun.as_ref()) {
            let source = weights_source(typed);
            let mut facts = None;
            if recipe.training.distill.is_some() && !names(typed, &recipe.run.distill_source) {
                facts = Some(trainer()?.describe_teacher(&source, self.data)?);
            }
            request.teacher = Some(Given { source, facts });
        }
        Ok(request)
    }
}

pub(crate) fn trainer() -> Result<Trainer, UsageError> {
    Trainer::installed().map_err(UsageError::of)
}

/// Whether `typed` is the `recorded` source, which need not exist.
fn names(typed: &str, recorded: &str) -> bool {
    weights_source(typed) == recorded
        || std::path::absolute(typed).is_ok_and(|path| path == Path::new(recorded))
}
