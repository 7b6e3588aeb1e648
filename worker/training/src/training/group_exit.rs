//! Why a device leaves its group early. The variant decides what follows, never the text: a failure of this
//! device ends the process, anything else only the group.

use m2t_data::LoadError;
use m2t_torch::TorchError;
use m2t_torch::cuda::CudaError;

use crate::link::input_error::InputError;
use crate::link::membership::Quiesced;
use crate::training::reduction::StepError;

#[derive(Debug, thiserror::Error)]
pub enum GroupExit {
    /// The daemon ended the generation.
    #[error("{}", Quiesced)]
    Quiesced,
    /// A peer failed; the reason as a sentence.
    #[error("{0}")]
    Broken(String),
    /// This device failed while the group connected, and blames no peer.
    #[error("{0}")]
    NotConnected(String),
    /// This device cannot continue, in this generation or any other.
    #[error(transparent)]
    Failed(#[from] anyhow::Error),
}

impl GroupExit {
    /// cuDNN finds no engine if none gets its workspace.
    pub fn is_lack_of_memory(&self) -> bool {
        let Self::Failed(error) = self else { return false };
        matches!(
            error.downcast_ref(),
            Some(CudaError::OutOfMemory | CudaError::NoEngine)
        )
    }
}

impl From<Quiesced> for GroupExit {
    fn from(_: Quiesced) -> Self {
        Self::Quiesced
    }
}

/// A CUDA error counts as this device's own failure, because the process cannot use its GPU again.
impl From<TorchError> for GroupExit {
    fn from(error: TorchError) -> Self {
        match error {
            TorchError::Cuda(error) => Self::Failed(error.into()),
            error => Self::Broken(format!("the group is broken: {error}")),
        }
    }
}

impl From<StepError> for GroupExit {
    fn from(error: StepError) -> Self {
        match error {
            StepError::Collective(error) => error.into(),
            StepError::Gradients(_)
            | StepError::Overflow
            | StepError::NotFinite { .. }
            | StepError::ReducerGone => Self::Failed(error.into()),
        }
    }
}

/// Files that somebody removed or changed are the input's fault. A disk that fails may recover.
impl From<LoadError> for GroupExit {
    fn from(error: LoadError) -> Self {
        match error {
            LoadError::Missing(_)
            | LoadError::Changed { .. }
            | LoadError::NothingDecodes { .. }
            | LoadError::OtherSize { .. } => Self::Failed(InputError::new(error).into()),
            LoadError::Away { .. } | LoadError::Read { .. } | LoadError::Store(_) => {
                Self::Failed(InputError::mark(error.into()))
            }
            LoadError::Panicked(_) | LoadError::Ended | LoadError::Thread(_) => Self::Failed(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_of_the_own_gpu_ends_the_process_and_a_lost_peer_the_group() {
        let lost = || TorchError::Libtorch("connection reset".to_owned());
        let own = || TorchError::Cuda(CudaError::NoGpu);
        for leave in [
            GroupExit::from(lost()),
            GroupExit::from(StepError::Collective(lost())),
        ] {
            assert!(
                matches!(&leave, GroupExit::Broken(reason) if reason.contains("connection reset")),
                "{leave:?}"
            );
        }
        for leave in [
            GroupExit::from(own()),
            GroupExit::from(StepError::Collective(own())),
        ] {
            assert!(matches!(leave, GroupExit::Failed(_)), "{leave:?}");
        }
    }
}
