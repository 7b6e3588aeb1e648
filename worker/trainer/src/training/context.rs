//! What a device knows about its generation from the beginning to the end.

use std::sync::Arc;

use anyhow::Context;
use m2t_common::Rank;
use m2t_common::protocol::report::DeviceEvent;
use m2t_common::protocol::trainer::GenerationConfig;
use m2t_common::recipe::TrainingPlan;
use m2t_data::Index;

use crate::link::EventSink;
use crate::link::membership::Membership;

pub struct GenerationContext<'a> {
    pub config: &'a GenerationConfig,
    pub plan: TrainingPlan,
    /// Ranks of this device.
    pub ranks: Vec<Rank>,
    pub index: Arc<Index>,
    pub membership: &'a Arc<Membership>,
    pub events: &'a dyn EventSink,
}

impl<'a> GenerationContext<'a> {
    /// Fails if the device hosts no rank, or if recipe and data do not fit together.
    pub fn new(
        config: &'a GenerationConfig,
        index: Arc<Index>,
        membership: &'a Arc<Membership>,
        events: &'a dyn EventSink,
    ) -> anyhow::Result<Self> {
        let plan = config.recipe.plan(config.n_samples)?;
        let mut devices = config.placement.devices.iter();
        let placed = devices.find(|placed| placed.device == config.device);
        let placed = placed.with_context(|| format!("device {} hosts no rank", config.device))?;

        Ok(Self {
            config,
            plan,
            ranks: placed.ranks.clone(),
            index,
            membership,
            events,
        })
    }

    pub fn send(&self, event: DeviceEvent) {
        self.events.send(self.config.generation, event);
    }
}
