//! The devices of an evaluation. Each of n devices takes every n-th chunk. All process their chunks in lockstep, so
//! that none waits longer than the group's timeout, and a failure shows at once.

use m2t_common::machine_protocol::StopRequest;
use m2t_torch::collective::{Collective, ReduceOp};

use super::{EvaluationError, EvaluationObserver};
use crate::embedding::resnet::ImageSet;
use crate::training::reduction::stop_request_of;

/// The devices that evaluate together, and who follows them.
#[derive(Clone, Copy)]
pub struct EvaluationGroup<'a> {
    pub group: &'a dyn Collective,
    pub observer: &'a dyn EvaluationObserver,
}

impl EvaluationGroup<'_> {
    pub(super) fn require_same_images(self, held_out: &ImageSet) -> Result<(), EvaluationError> {
        let own = held_out.fingerprint();
        if self.group.combine(&[own, -own], ReduceOp::Max)? == [own, -own] {
            return Ok(());
        }
        let (n, root) = (held_out.n_images(), held_out.root().display());
        Err(EvaluationError::Failed(format!(
            "the held-out images of the machines differ (here: {n} in {root}); give every machine the same folder"
        )))
    }

    /// Calls `look` for each chunk of this device, in lockstep with the other devices.
    pub(crate) fn for_each_chunk(
        self,
        n_chunks: u64,
        mut look: impl FnMut(u64) -> anyhow::Result<()>,
    ) -> Result<(), EvaluationError> {
        let Self { group, observer } = self;
        let (size, index) = (group.size() as u64, group.index() as u64);
        let n_rounds = n_chunks.div_ceil(size);
        for round in 0..n_rounds {
            let chunk = round * size + index;
            let looked = if chunk < n_chunks { look(chunk) } else { Ok(()) };
            let failed = if looked.is_err() { index as i64 + 1 } else { 0 };
            let all = group.combine(&[failed, observer.stop_request() as i64], ReduceOp::Max)?;
            if let Err(error) = looked {
                tracing::warn!("the evaluation failed on this device: {error:#}");
                return Err(EvaluationError::Failed(format!("{error:#}")));
            }
            if all[0] > 0 {
                let device = all[0] - 1;
                let reason = format!("device {device} of the group could not do its part; see its log");
                return Err(EvaluationError::Failed(reason));
            }
            match stop_request_of(all[1]) {
                StopRequest::Continue => observer.progress(round + 1, n_rounds),
                stop_request => return Err(EvaluationError::Interrupted(stop_request)),
            }
        }
        Ok(())
    }
}
