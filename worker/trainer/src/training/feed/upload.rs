//! Copies a batch to a GPU on a thread and a stream of its own, while the previous step computes.

use std::panic::resume_unwind;
use std::thread::JoinHandle;

use m2t_data::Batch;
use m2t_data::loader::RankViews;
use m2t_torch::TorchError;
use m2t_torch::stream::{Event, SideStream, record_stream, upload};
use tch::{Device, Tensor};

#[derive(Debug)]
pub struct DeviceBatch {
    pub batch: Batch,
    /// For each rank, the bytes of its views on the GPU; empty on a CPU.
    pub uploaded: Vec<Vec<Tensor>>,
}

pub(super) struct Upload(JoinHandle<Result<(DeviceBatch, Event), TorchError>>);

impl Upload {
    pub(super) fn start(batch: Batch, n_views: usize, device: Device) -> Self {
        let views = move |rank: &RankViews| {
            let views = rank.views[..n_views]
                .iter()
                .filter(|_| rank.precomputed.is_none());
            views.map(|view| upload(view.bytes(), device)).collect()
        };
        Self(std::thread::spawn(move || {
            let _stream = SideStream::Upload.enter(device)?;
            let uploaded = batch.ranks.iter().map(views).collect();
            Ok((DeviceBatch { batch, uploaded }, Event::record(device)?))
        }))
    }

    /// Hands the batch to the current stream.
    pub(super) fn finish(self) -> Result<DeviceBatch, TorchError> {
        let (batch, copied) = self.0.join().unwrap_or_else(|panic| resume_unwind(panic))?;
        copied.wait()?;
        batch.uploaded.iter().flatten().try_for_each(record_stream)?;
        Ok(batch)
    }
}
