//! Marks errors of the trainer's input, so that nobody tries again with the same input.

use std::time::Duration;

use m2t_common::Backoff;
use m2t_common::protocol::report::DeviceEvent;
use m2t_torch::TorchError;
use tch::TchError;

/// Pauses before data that could not be read are read again. The longest is shorter than any deadline of a step.
pub const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(8));

/// The recipe, the data or an encoder cannot be used. Another trainer would find the same error.
#[derive(Debug, thiserror::Error)]
#[error("{0:#}")]
pub struct InputError(anyhow::Error);

impl InputError {
    pub fn new(error: impl Into<anyhow::Error>) -> Self {
        Self(error.into())
    }

    /// Marks the `error` of reading the input, unless it may pass: a file server that is away, a full GPU.
    pub fn mark(error: anyhow::Error) -> anyhow::Error {
        let is_of_device = error
            .chain()
            .any(|cause| cause.is::<TchError>() || cause.is::<TorchError>());

        if is_of_device || m2t_system::may_pass(error.as_ref()) {
            error
        } else {
            Self::new(error).into()
        }
    }
}

/// Whether a disk or a file server is away, so that the same read may succeed later.
pub fn is_of_storage(error: &anyhow::Error) -> bool {
    let mut causes = error.chain().filter_map(|cause| cause.downcast_ref());
    causes.any(m2t_data::is_storage_away)
}

/// Returns the event with which a trainer reports the error that ends it.
pub fn last_event(error: &anyhow::Error) -> DeviceEvent {
    let reason = format!("{error:#}");
    if error.is::<InputError>() {
        DeviceEvent::Refused { reason }
    } else {
        DeviceEvent::Failed { reason }
    }
}

#[cfg(test)]
mod tests {
    use anyhow::{Context, anyhow};
    use rustix::io::Errno;

    use super::*;

    #[test]
    fn an_error_of_the_input_is_a_refusal_and_any_other_a_failure() {
        let error = || anyhow!("no such folder").context("cannot read the data");
        let reason = || "cannot read the data: no such folder".to_owned();
        assert_eq!(last_event(&error()), DeviceEvent::Failed { reason: reason() });
        let of_input = anyhow::Error::new(InputError::new(error()));
        assert_eq!(last_event(&of_input), DeviceEvent::Refused { reason: reason() });
        let of_input = Err::<(), _>(of_input).context("in generation 1").unwrap_err();
        assert!(matches!(last_event(&of_input), DeviceEvent::Refused { .. }));
    }

    #[test]
    fn a_transient_error_of_the_disk_is_a_failure() {
        for (code, is_refused) in [(Errno::NOENT, true), (Errno::IO, false), (Errno::STALE, false)] {
            let error = anyhow::Error::new(std::io::Error::from(code)).context("cannot read the data");
            let event = last_event(&InputError::mark(error));
            assert_eq!(
                matches!(event, DeviceEvent::Refused { .. }),
                is_refused,
                "{event:?}"
            );
        }
    }
}
