//! Loads the batches of one generation. Quiescing ends every wait for data, and dropping never blocks.

mod upload;

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use m2t_common::protocol::machine::StopRequest;
use m2t_common::protocol::report::DeviceEvent;
use m2t_common::recipe::Dtype;
use m2t_common::{Slice, Step};
use m2t_data::decode::DecodeRules;
use m2t_data::loader::{LoaderWatch, Outage};
use m2t_data::{Batch, ElementType, LoadError, Loader, LoaderSettings, Stopper};
use m2t_encoder::progress;
use m2t_encoder::state::activations;
use tch::{Device, Kind, Tensor};

use crate::link::membership::Membership;
use crate::training::context::GenerationContext;
use crate::training::group_exit::GroupExit;
use crate::training::objective::Loading;
use upload::{Destination, UploadError, Uploader};

/// How often a device that waits for data checks why.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub struct Feed {
    // `None` only while the feed is dropped.
    source: Option<Source>,
    watch: LoaderWatch,
    stopper: Stopper,
    membership: Arc<Membership>,
    /// Files that are slow to read, as last reported.
    slow: Vec<String>,
    /// Whether the data cannot be read, as last reported.
    is_away: bool,
}

#[derive(Debug)]
pub struct DeviceBatch {
    pub batch: Batch,
    /// For each slice, its views on the GPU: [B, 3, H, W], normalised and with channels last. Empty on a CPU.
    pub uploaded: Vec<Vec<Tensor>>,
}

enum Source {
    Cpu(Loader),
    Gpu(Uploader),
}

impl Feed {
    /// Starts loading the batches of this device, from the generation's first step on.
    pub fn start(
        context: &GenerationContext<'_>,
        loading: Loading,
        device: Device,
    ) -> Result<Self, GroupExit> {
        let steps = context.config.start_from.step().0..context.plan.schedule.total_steps;
        Self::of(context, loading, device, context.own_slices.clone(), steps)
    }

    /// Starts loading the batches of any slices and steps.
    pub fn of(
        context: &GenerationContext<'_>,
        loading: Loading,
        device: Device,
        slices: Vec<Slice>,
        steps: Range<u64>,
    ) -> Result<Self, GroupExit> {
        let GenerationContext { config, plan, .. } = context;
        let recipe = &config.recipe;
        let views = recipe.views()[..loading.n_views].to_vec();
        let kernels = match &context.gpu_views {
            Some(gpu) => Some((
                Arc::clone(gpu),
                gpu.store(recipe, &context.index, &context.own_slices)?,
            )),
            None => None,
        };

        let loader = Loader::start(LoaderSettings {
            index: Arc::clone(&context.index),
            decoding: DecodeRules::of(recipe),
            shards: plan.sampler,
            slices,
            views: views.clone(),
            first_step: Step(steps.start),
            last_step: steps.end,
            threads: recipe.run.n_loader_threads(),
            ahead: recipe.run.loader_ahead,
            resident: kernels.as_ref().map(|(_, store)| Arc::clone(&store.set)),
            element: match recipe.training.dtype {
                _ if device.is_cuda() => ElementType::U8,
                Dtype::Bfloat16 => ElementType::Bf16,
                Dtype::Float32 | Dtype::Float64 | Dtype::Float16 => ElementType::F32,
            },
            read_timeout: recipe.run.read_timeout,
            cycle: recipe.view_cycle(),
            precomputed: loading.precomputed,
        })?;

        let stopper = loader.stopper();
        let watch = loader.watch();
        let source = if device.is_cuda() {
            let kind = Some(activations(recipe)).filter(|kind| *kind != Kind::Double);
            let destination = Destination {
                device,
                views,
                kind: kind.unwrap_or(Kind::Float),
                kernels,
            };
            Source::Gpu(Uploader::start(loader, destination)?)
        } else {
            Source::Cpu(loader)
        };

        let feed = Self {
            source: Some(source),
            watch,
            stopper: stopper.clone(),
            membership: Arc::clone(context.membership),
            slow: Vec::new(),
            is_away: false,
        };
        context.membership.on_quiesce(move || stopper.stop())?;
        Ok(feed)
    }

    /// Waits for the next step's batch, unless the generation is quiesced first. Reports files that are slow to
    /// read, and data that cannot be read. Such data may take any time; a stop request ends the wait for them.
    pub fn batch(&mut self, report: impl Fn(DeviceEvent)) -> Result<DeviceBatch, GroupExit> {
        let began = Instant::now();
        let mut n_ready = 0;
        loop {
            let source = self.source.as_mut().expect("the source exists until the drop");
            let batch = match source.next_within(POLL_INTERVAL, began) {
                Err(UploadError::Load(LoadError::Ended)) => {
                    self.membership.check()?;
                    return Err(LoadError::Ended.into());
                }
                result => result?,
            };

            if !self.slow.is_empty() || batch.is_none() {
                self.check_slow_files(&report);
            }
            let outage = if batch.is_none() {
                self.watch.outage()
            } else {
                None
            };
            if self.is_away != outage.is_some() {
                self.is_away = outage.is_some();
                let reason = outage.as_ref().map(|outage| outage.reason.clone());
                report(DeviceEvent::DataAway { reason });
            }

            if let Some(batch) = batch {
                return Ok(batch);
            }

            let n_before = std::mem::replace(&mut n_ready, self.watch.n_ready());
            if n_ready > n_before || outage.is_some() {
                progress::made();
            }
            if let Some(Outage { reason, .. }) = outage
                && self.membership.stop_request() > StopRequest::Continue
            {
                return Err(GroupExit::Broken(format!(
                    "this device stops without its data: {reason}"
                )));
            }
        }
    }

    fn check_slow_files(&mut self, report: impl Fn(DeviceEvent)) {
        let slow = self.watch.slow_files();
        let names: Vec<_> = slow.iter().map(|file| file.path.display().to_string()).collect();
        if names == self.slow {
            return;
        }

        for file in slow {
            tracing::warn!(
                "reading {} has taken {:.1} s so far",
                file.path.display(),
                file.waited.as_secs_f64()
            );
        }
        self.slow.clone_from(&names);
        report(DeviceEvent::SlowFiles { files: names });
    }
}

impl Drop for Feed {
    /// Drops the loader in the background, because one of its threads may hang on a disk. An uploader's thread does so itself.
    fn drop(&mut self) {
        self.stopper.stop();
        if let Some(Source::Cpu(loader)) = self.source.take() {
            std::thread::spawn(move || drop(loader));
        }
    }
}

impl Source {
    /// Returns `None` if the next batch is not ready within `limit`. The step has waited for it since it `began`.
    fn next_within(&mut self, limit: Duration, began: Instant) -> Result<Option<DeviceBatch>, UploadError> {
        match self {
            Self::Cpu(loader) => {
                let batch = loader.next_within(limit).map_err(UploadError::Load)?;
                Ok(batch.map(|batch| DeviceBatch {
                    batch,
                    uploaded: Vec::new(),
                }))
            }
            Self::Gpu(uploader) => {
                let Some(mut upload) = uploader.next_within(limit)? else {
                    return Ok(None);
                };
                upload.batch.waited = began.elapsed();
                uploader.finish(upload).map(Some).map_err(UploadError::Device)
            }
        }
    }
}
