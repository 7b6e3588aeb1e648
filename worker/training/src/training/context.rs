//! What a device knows about its generation from the beginning to the end.

use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use m2t_common::protocol::report::DeviceEvent;
use m2t_common::protocol::trainer::GenerationConfig;
use m2t_common::recipe::TrainingPlan;
use m2t_common::{Placement, Rank, Slice};
use m2t_data::Index;

use crate::link::EventSink;
use crate::link::membership::Membership;
use crate::training::resident::GpuViews;
use crate::training::step::Share;

pub struct GenerationContext<'a> {
    pub config: &'a GenerationConfig,
    pub plan: TrainingPlan,
    /// That of the configuration, with one slice for each device if norms are synchronised.
    pub placement: Placement,
    /// The ranks whose local statistics this device keeps.
    pub ranks: Vec<Rank>,
    /// The slices of all devices, in batch order.
    pub slices: Vec<Slice>,
    pub own_slices: Vec<Slice>,
    pub index: Arc<Index>,
    pub membership: &'a Arc<Membership>,
    pub events: &'a dyn EventSink,
    /// Present if the device is a GPU that makes its own views.
    pub gpu_views: Option<Arc<GpuViews>>,
}

impl<'a> GenerationContext<'a> {
    /// Fails if the device has no slice, or if placement, recipe and data do not fit together.
    pub fn new(
        config: &'a GenerationConfig,
        index: Arc<Index>,
        membership: &'a Arc<Membership>,
        events: &'a dyn EventSink,
    ) -> anyhow::Result<Self> {
        let plan = config.plan()?;
        let training = &config.recipe.training;
        let slice = |positions| Slice::new(positions, training.batch_per_rank());
        let placement = if config.recipe.synchronised_norms().any() {
            config.placement.joined(training.batch_per_rank())
        } else {
            config.placement.clone()
        };
        let by_device = placement.slices(training.batch_per_rank());
        let position = config.placement.index_of(&config.device);
        let position = position.with_context(|| format!("device {} hosts no rank", config.device))?;
        let slices = Vec::from_iter(by_device.iter().flatten().cloned().map(slice));

        if config.placement.is_elastic() {
            let batch = plan.sampler.global_batch();
            let is_covered = slices.iter().flat_map(|slice| slice.positions()).eq(0..batch);
            ensure!(
                is_covered && slices.iter().all(|slice| slice.n_images() > 0),
                "the slices of generation {} do not split the batch of {batch} images",
                config.generation
            );
            if let Some(cause) = config.recipe.needs_whole_ranks() {
                bail!("generation {} cannot be elastic: {cause}", config.generation);
            }
        }

        Ok(Self {
            config,
            plan,
            placement,
            ranks: config.placement.devices[position].ranks.clone(),
            slices,
            own_slices: by_device[position].iter().cloned().map(slice).collect(),
            index,
            membership,
            events,
            gpu_views: None,
        })
    }

    pub fn share(&self) -> Share {
        Share {
            own: self.own_slices.clone(),
            n_slices: self.slices.len() as u32,
        }
    }

    pub fn send(&self, event: DeviceEvent) {
        self.events.send(self.config.generation, event);
    }
}
