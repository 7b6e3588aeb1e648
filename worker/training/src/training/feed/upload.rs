//! Takes batches from the loader and copies them to a GPU, on one thread and one stream, while the previous step computes.

use std::panic::resume_unwind;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

use m2t_common::recipe::View;
use m2t_data::augment::Normalization;
use m2t_data::loader::SliceViews;
use m2t_data::{Batch, LoadError, Loader};
use m2t_torch::TorchError;
use m2t_torch::cuda::catch_failure;
use m2t_torch::stream::{Event, SideStream, record_stream, upload};
use m2t_torch::views::{Scales, UploadedTable};
use tch::{Device, Kind, Tensor};

use super::DeviceBatch;
use crate::training::group_exit::GroupExit;
use crate::training::resident::views::scales;
use crate::training::resident::{GpuViews, ImageStore};

/// Its thread ends with the loader, or once nobody takes its batches.
pub(super) struct Uploader {
    batches: Receiver<Result<Upload, UploadError>>,
    thread: Option<JoinHandle<()>>,
    kernels: Option<Arc<GpuViews>>,
    scales: Scales,
    kind: Kind,
}

/// Where the batches go.
pub(super) struct Destination {
    pub(super) device: Device,
    pub(super) views: Vec<View>,
    /// The type of the views.
    pub(super) kind: Kind,
    /// `None` if the loader makes the views.
    pub(super) kernels: Option<(Arc<GpuViews>, Arc<ImageStore>)>,
}

pub(super) enum UploadError {
    Load(LoadError),
    Device(TorchError),
}

pub(super) struct Upload {
    pub(super) batch: Batch,
    slices: Vec<UploadedSlice>,
    copied: Event,
}

enum UploadedSlice {
    Tables(Vec<UploadedTable>),
    /// The loader's views, [B, H, W, 3].
    Levels(Vec<Tensor>),
}

impl Uploader {
    pub(super) fn start(mut loader: Loader, to: Destination) -> Result<Self, LoadError> {
        let kernels = to.kernels.as_ref().map(|(kernels, _)| Arc::clone(kernels));
        let scales = scales(Normalization::of(&to.views[0].augment));
        let kind = to.kind;

        // The thread holds one batch ready.
        let (sender, batches) = sync_channel(0);
        let work = move || {
            loop {
                let batch = loader.next().map_err(UploadError::Load);
                let upload = batch.and_then(|batch| to.upload(batch).map_err(UploadError::Device));
                let has_failed = upload.is_err();
                if sender.send(upload).is_err() || has_failed {
                    // Dropping the loader waits for its reads, and must not keep the GPU's memory meanwhile.
                    drop(to);
                    return;
                }
            }
        };

        let builder = std::thread::Builder::new().name("m2t-upload".to_owned());
        Ok(Self {
            thread: Some(builder.spawn(work).map_err(LoadError::Thread)?),
            batches,
            kernels,
            scales,
            kind,
        })
    }

    /// Returns `None` if the next batch is not ready within `limit`.
    pub(super) fn next_within(&mut self, limit: Duration) -> Result<Option<Upload>, UploadError> {
        match self.batches.recv_timeout(limit) {
            Ok(upload) => upload.map(Some),
            Err(RecvTimeoutError::Timeout) => Ok(None),
            Err(RecvTimeoutError::Disconnected) => match self.thread.take().map(JoinHandle::join) {
                Some(Err(panic)) => resume_unwind(panic),
                _ => Err(UploadError::Load(LoadError::Ended)),
            },
        }
    }

    /// Makes the views of a batch on the current stream.
    pub(super) fn finish(&self, upload: Upload) -> Result<DeviceBatch, TorchError> {
        upload.copied.wait()?;

        let mut uploaded = Vec::new();
        for (slice, loaded) in upload.slices.into_iter().zip(&upload.batch.slices) {
            let mut views = Vec::new();
            match (slice, &self.kernels) {
                (UploadedSlice::Tables(tables), Some(gpu)) => {
                    for table in tables {
                        let all = gpu.kernels.render(&table, self.scales)?;
                        views.extend(all.split(loaded.slice.n_images().into(), 0));
                    }
                }
                (UploadedSlice::Tables(_), None) => unreachable!("tables are made only for kernels"),
                (UploadedSlice::Levels(all), _) => {
                    for levels in all {
                        record_stream(&levels)?;
                        views.push(self.normalised(&levels));
                    }
                }
            }
            uploaded.push(views);
        }

        Ok(DeviceBatch {
            batch: upload.batch,
            uploaded,
        })
    }

    /// Has the bits and the type of the kernels' views, so that a device without them can check one with them.
    fn normalised(&self, levels: &Tensor) -> Tensor {
        let factors = [self.scales.mean, self.scales.per_level];
        let factors = upload(factors.as_flattened(), levels.device()).view([2, 3]);
        let views = (levels - factors.get(0)).g_mul_(&factors.get(1));
        views.to_kind(self.kind).permute([0, 3, 1, 2])
    }
}

impl Destination {
    fn upload(&self, mut batch: Batch) -> Result<Upload, TorchError> {
        let _stream = SideStream::Upload.enter(self.device)?;
        let each = || Vec::from_iter(batch.slices.iter().map(|slice| self.upload_slice(slice, &batch)));
        let slices = catch_failure(each)?;

        // Freeing them takes time, which the thread of the step should not spend.
        for slice in &mut batch.slices {
            slice.drawn.clear();
        }
        Ok(Upload {
            batch,
            slices,
            copied: Event::record(self.device)?,
        })
    }

    fn upload_slice(&self, slice: &SliceViews, batch: &Batch) -> UploadedSlice {
        if slice.precomputed.is_some() {
            return UploadedSlice::Levels(Vec::new());
        }
        if let Some((_, store)) = &self.kernels {
            return UploadedSlice::Tables(store.upload(slice, &batch.replaced, &self.views, self.device));
        }

        let mut all = Vec::new();
        for (levels, view) in slice.views.iter().zip(&self.views) {
            let side = i64::from(view.pixels);
            all.push(upload(levels.bytes(), self.device).view([-1, side, side, 3]));
        }
        UploadedSlice::Levels(all)
    }
}

impl From<UploadError> for GroupExit {
    fn from(error: UploadError) -> Self {
        match error {
            UploadError::Load(error) => error.into(),
            UploadError::Device(error) => error.into(),
        }
    }
}
