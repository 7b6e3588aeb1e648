//! Observations of a run that goes wrong: what its measures show, and for how long it has paused itself.

use std::collections::BTreeMap;
use std::time::Duration;

use m2t_common::protocol::machine::FromMachine;
use m2t_common::protocol::report::DeviceEvent;
use m2t_common::protocol::status::PhaseName;
use m2t_common::quality::{EFFECTIVE_RANK, Measures};
use m2t_common::{Step, Timestamp};
use m2t_coordinator_core::{Effect, Input};

use super::Event;
use crate::trainer::HEALTHY_RANK;

#[derive(Debug, Default)]
pub(crate) struct Health {
    /// Value of `run.pause_limit` in the recipe.
    pub(crate) pause_limit: Duration,
    /// When this coordinator came to rest in a pause of its own.
    pub(crate) paused_at: Option<Timestamp>,
    /// Whether such a pause has ever lasted as long as the limit.
    pub(crate) was_overdue: bool,
    /// When this coordinator started or last got a step, and the longest time without one.
    stepped_at: Option<Timestamp>,
    pub(crate) longest_wait: Duration,
    /// Whether each measured step is healthy: as devices have reported it, and as the metrics or a checkpoint have it.
    reported: BTreeMap<Step, bool>,
    pub(crate) logged: BTreeMap<Step, bool>,
}

impl Health {
    pub(super) fn fold(&mut self, event: &Event<'_>) {
        match event {
            Event::Input(Input::Message {
                message:
                    FromMachine::DeviceEvent {
                        event: DeviceEvent::Stepped(report),
                        ..
                    },
                ..
            }) if let Some(rank) = report.measures.get(EFFECTIVE_RANK) => {
                self.reported.insert(report.step, *rank >= HEALTHY_RANK);
            }
            Event::Input(
                Input::Started(m2t_coordinator_core::DiskState { measures, .. })
                | Input::MeasuresRead(measures),
            ) => {
                let ranks = measures.healthy_ranks.iter();
                self.logged = ranks.map(|(step, rank)| (*step, rank.is_some())).collect();
            }
            Event::Input(Input::CheckpointMeasures { measures, .. }) => {
                let is_healthy = |of_step: &Measures| of_step[EFFECTIVE_RANK] >= HEALTHY_RANK;
                self.logged.extend(
                    measures
                        .iter()
                        .map(|(step, of_step)| (*step, is_healthy(of_step))),
                );
            }
            Event::Effect(Effect::WriteMetrics(line)) => {
                self.logged.extend(self.reported.get_key_value(&line.report.step));
            }
            Event::Effect(Effect::TruncateAfter { after }) => self.logged.retain(|step, _| step <= after),
            Event::Handled(handled) => {
                let until = self.paused_at.map(|since| since.after(self.pause_limit));
                self.was_overdue |= until.is_some_and(|until| until <= handled.now);

                let since = self.stepped_at.get_or_insert(handled.now);
                self.longest_wait = self.longest_wait.max(handled.now.since(*since));
                if handled
                    .effects
                    .iter()
                    .any(|effect| matches!(effect, Effect::WriteMetrics(_)))
                {
                    *since = handled.now;
                }
            }
            Event::Settled(settled) if settled.status.paused_by.is_none() => self.paused_at = None,
            Event::Settled(settled) if settled.status.phase == PhaseName::Paused => {
                self.paused_at.get_or_insert(settled.status.at);
            }
            _ => {}
        }
    }
}
