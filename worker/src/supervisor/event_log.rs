//! The events of one device in its newest generation, kept in case the coordinator misses them.
//!
//! After a reconnection, the daemon repeats all events, and the coordinator ignores those it knows. Once there
//! are [`MAX_EVENTS`], the oldest step reports leave the memory: to the daemon's disk, unless the coordinator
//! [has recorded](EventLog::recorded) them. A long absence of the coordinator therefore leaves no gap.

use std::collections::VecDeque;
use std::mem::discriminant;

use m2t_common::protocol::manifest::CheckpointName;
use m2t_common::protocol::report::DeviceEvent;
use m2t_common::{Generation, Step};

/// Events kept in memory, per device. They also cover what a crashed coordinator had not written yet.
pub(crate) const MAX_EVENTS: usize = 4_096;

#[derive(Clone, Debug, Default)]
pub(crate) struct EventLog {
    /// Generation of the events; 0 before the first trainer ran.
    pub(crate) generation: Generation,
    events: VecDeque<DeviceEvent>,
    /// The newest step that the coordinator has recorded.
    recorded: Step,
    /// The newest step on the daemon's disk; `None` without any.
    on_disk: Option<Step>,
    /// Checkpoints that the coordinator does not know, oldest first.
    unreported: Vec<CheckpointName>,
}

impl EventLog {
    pub(crate) fn new(generation: Generation) -> Self {
        Self {
            generation,
            ..Self::default()
        }
    }

    /// Adds an event. Returns a step report that must move to the disk.
    pub(crate) fn push(&mut self, event: DeviceEvent) -> Option<DeviceEvent> {
        // Only the newest of these events describes the current situation.
        match event {
            DeviceEvent::Checkpointed(_) => {
                self.events.retain(|event| {
                    !matches!(
                        event,
                        DeviceEvent::CheckpointFailed { .. } | DeviceEvent::CheckpointLeftOut { .. }
                    )
                });
            }
            DeviceEvent::CheckpointFailed { .. }
            | DeviceEvent::CheckpointLeftOut { .. }
            | DeviceEvent::Evaluating { .. }
            | DeviceEvent::Teaching(_)
            | DeviceEvent::InputsDiffer(_)
            | DeviceEvent::SlowFiles { .. }
            | DeviceEvent::DataAway { .. } => {
                self.events
                    .retain(|before| discriminant(before) != discriminant(&event));
            }
            _ => {}
        }

        let needs_room = step_of(&event).is_some() && self.events.len() >= MAX_EVENTS;
        self.events.push_back(event);
        if !needs_room {
            return None;
        }

        let oldest = self.events.iter().position(|event| step_of(event).is_some())?;
        let oldest = self.events.remove(oldest)?;
        if step_of(&oldest) <= Some(self.recorded) {
            return None;
        }
        self.on_disk = step_of(&oldest);
        Some(oldest)
    }

    /// Records that the coordinator has written all steps up to `upto`. Returns whether the reports on the disk are
    /// needed no more.
    pub(crate) fn recorded(&mut self, upto: Step) -> bool {
        self.recorded = self.recorded.max(upto);
        self.on_disk.take_if(|newest| *newest <= upto).is_some()
    }

    pub(crate) fn has_any_on_disk(&self) -> bool {
        self.on_disk.is_some()
    }

    /// Records a checkpoint that the coordinator does not learn of now. Returns earlier ones that it does not know either,
    /// and that would only fill the disk.
    pub(crate) fn add_unreported(&mut self, newest: &CheckpointName, verified: Step) -> Vec<CheckpointName> {
        self.unreported.retain(|name| name != newest);
        self.unreported.push(newest.clone());

        let surplus = take_surplus(&mut self.unreported, |name| name.step() <= verified);
        self.events.retain(
            |event| !matches!(event, DeviceEvent::Checkpointed(report) if surplus.contains(&report.name)),
        );
        surplus
    }

    /// Records that the coordinator learns of all checkpoints.
    pub(crate) fn reported(&mut self) {
        self.unreported.clear();
    }

    /// Whether the device did the last step of the run.
    pub(crate) fn is_finished(&self) -> bool {
        let is_last = |event| matches!(event, &DeviceEvent::Finished { .. });
        self.events.iter().rev().any(is_last)
    }

    /// Whether the device stopped as requested or finished the run.
    pub(crate) fn has_done_its_work(&self) -> bool {
        let last_word =
            |event: &DeviceEvent| matches!(event, DeviceEvent::Stopped { .. } | DeviceEvent::Finished { .. });
        self.events.iter().any(last_word)
    }

    /// Returns the events before the first step, and all later ones. The steps on the disk lie in between.
    pub(crate) fn parts(&self) -> [Vec<&DeviceEvent>; 2] {
        let is_start = |event: &&DeviceEvent| {
            matches!(event, DeviceEvent::Rendezvous { .. } | DeviceEvent::Ready { .. })
        };
        let (before, after) = self.events.iter().partition(is_start);
        [before, after]
    }
}

/// Removes and returns all `checkpoints` but the last, and the last verified one, to which the run goes back after a fault.
pub(super) fn take_surplus<T>(checkpoints: &mut Vec<T>, is_verified: impl Fn(&T) -> bool) -> Vec<T> {
    let fallback = checkpoints.iter().rposition(is_verified);
    let mut surplus = std::mem::take(checkpoints);
    checkpoints.extend(surplus.pop());
    if let Some(position) = fallback.filter(|position| *position < surplus.len()) {
        checkpoints.insert(0, surplus.remove(position));
    }
    surplus
}

fn step_of(event: &DeviceEvent) -> Option<Step> {
    match event {
        DeviceEvent::Stepped(report) => Some(report.step),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use m2t_common::protocol::report::StepReport;

    use super::*;

    fn stepped(step: u64) -> DeviceEvent {
        DeviceEvent::Stepped(StepReport {
            step: Step(step),
            loss: 0.0,
            gradient_norm: 0.0,
            duration: Duration::ZERO,
            ..StepReport::default()
        })
    }

    #[test]
    fn the_oldest_steps_move_to_the_disk_unless_they_are_recorded() {
        let mut log = EventLog::new(Generation(1));
        log.push(DeviceEvent::Ready { step: Step(0) });
        log.recorded(Step(4));
        let n = MAX_EVENTS as u64;
        let moved: Vec<DeviceEvent> = (1..=n + 9).filter_map(|step| log.push(stepped(step))).collect();
        assert_eq!(moved, Vec::from_iter((5..=10).map(stepped)));
        let [before, after] = log.parts();
        assert_eq!(before, [&DeviceEvent::Ready { step: Step(0) }]);
        assert_eq!((after.len(), after[0]), (MAX_EVENTS - 1, &stepped(11)));
        assert!(!log.recorded(Step(9)) && log.has_any_on_disk());
        assert!(log.recorded(Step(10)) && !log.has_any_on_disk());
        assert!(!log.is_finished());
        let state_digest = "d".to_owned();
        log.push(DeviceEvent::Finished {
            step: Step(9),
            state_digest,
        });
        assert!(log.is_finished());
    }

    #[test]
    fn of_unreported_checkpoints_the_newest_and_the_last_verified_stay() {
        let mut log = EventLog::new(Generation(1));
        let name = |step| CheckpointName::new(Step(step));
        for (step, verified, deleted) in [
            (1, 0, vec![]),
            (2, 0, vec![1]),
            (3, 3, vec![2]),
            (4, 3, vec![]),
            (5, 3, vec![4]),
            (6, 6, vec![3, 5]),
        ] {
            let deleted = Vec::from_iter(deleted.into_iter().map(name));
            assert_eq!(log.add_unreported(&name(step), Step(verified)), deleted);
        }

        log.reported();
        assert_eq!(log.add_unreported(&name(7), Step(7)), []);
    }
}
