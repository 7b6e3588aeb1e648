//! The daemon's lifecycle: heartbeats, leaving the run, exiting.

use m2t_common::protocol::machine::{FromMachine, RunOutcome, Work};
use m2t_common::{Generation, Step, Timestamp};

use super::device_slot::DeviceSlot;
use super::{
    CoordinatorLink, Deliveries, Effect, ExitReason, Fetches, Level, Lifecycle, Storage, Supervisor,
};

/// Time that a finished daemon waits for its coordinator, in heartbeat timeouts.
const FINISHED_TIMEOUT_FACTOR: u32 = 40;

impl Supervisor {
    /// Tells the stop that a signal at this daemon caused from one that an operator ordered.
    pub fn attribute(&self, ending: ExitReason) -> ExitReason {
        match ending {
            ExitReason::Run(RunOutcome::Stopped | RunOutcome::Drained) if self.was_signalled => {
                ExitReason::Run(RunOutcome::Interrupted)
            }
            other => other,
        }
    }

    /// Ends the trainers and waits for the next coordinator, unless the daemon is leaving anyway.
    pub(super) fn coordinator_interrupted(&mut self) {
        if !matches!(self.lifecycle, Lifecycle::Running) {
            return self.end(ExitReason::Run(RunOutcome::Stopped));
        }

        if self.link == CoordinatorLink::Admitted {
            let text = "a signal stopped the coordinator; the run continues when it is back";
            self.out.log(Level::Info, text);
        }
        self.work = Work::Idle;
        self.reconcile();
    }

    /// Leaves the run at the next step boundary upon the first request, and exits at once upon the second.
    pub(super) fn stop_requested(&mut self) {
        self.was_signalled |= matches!(self.lifecycle, Lifecycle::Running);
        let is_training = self.slots.values().any(DeviceSlot::keeps_state);
        match &self.lifecycle {
            Lifecycle::Running if self.link == CoordinatorLink::Down && !is_training => {
                self.end(ExitReason::Run(RunOutcome::Stopped));
            }
            Lifecycle::Running => {
                let text = "leaving: waiting for the group to stop at a step boundary; a second Ctrl-C exits at once";
                self.out.log(Level::Info, text);
                self.request_leave();
            }
            Lifecycle::Leaving { .. } | Lifecycle::Ending(_) => {
                if is_training {
                    let text = "a second interrupt kills the trainers without waiting for a checkpoint";
                    self.out.log(Level::Warning, text);
                }
                let keys = self.slots.values().filter_map(DeviceSlot::key);
                self.out.effects.extend(keys.map(Effect::Kill));
                self.out.push(Effect::Exit(ExitReason::Run(RunOutcome::Stopped)));
            }
        }
    }

    /// Asks the coordinator to drain the group. No drain is possible if no trainer is in a group or the
    /// coordinator is disconnected. The daemon then leaves after the heartbeat timeout, unless it reconnects
    /// before.
    pub(super) fn request_leave(&mut self) {
        let is_training = self.slots.values().any(DeviceSlot::keeps_state);
        let within = if is_training && self.link == CoordinatorLink::Admitted {
            self.timeouts.daemon_drain()
        } else {
            self.timeouts.machine_loss()
        };

        self.lifecycle = Lifecycle::Leaving {
            until: self.out.now.after(within),
        };
        if self.link == CoordinatorLink::Admitted {
            self.out.send(FromMachine::Leaving);
        }
    }

    /// Waits longer for the drain, because a trainer makes progress towards its step boundary.
    pub(super) fn postpone_leave(&mut self) {
        let later = self.out.now.after(self.timeouts.daemon_drain());
        if let Lifecycle::Leaving { until } = &mut self.lifecycle
            && self.link == CoordinatorLink::Admitted
        {
            *until = later.max(*until);
        }
    }

    /// Ends all trainers, then the daemon. Only the first reason counts.
    pub(super) fn end(&mut self, ending: ExitReason) {
        if !matches!(self.lifecycle, Lifecycle::Ending(_)) {
            self.lifecycle = Lifecycle::Ending(ending);
            self.reconcile();
        }
    }

    /// Discards the previous run, because the coordinator has another one, whose generations start anew.
    pub(super) fn forget_run(&mut self) {
        let text = "the coordinator has another run now; discarding the previous one";
        self.out.log(Level::Warning, text);

        self.generation = Generation(0);
        self.work = Work::Idle;
        self.pause_transfers();
        self.checked = None;
        self.verified = Step(0);
        self.storage = Storage::Unknown;
        self.deliveries = Deliveries::default();
        self.fetches = Fetches::default();
        for slot in self.slots.values_mut() {
            slot.forget(&mut self.out);
        }
    }

    pub(super) fn tick(&mut self) {
        if self.slots.values().any(|slot| self.out.is_due(slot.deadline())) {
            for process in self.slots.values_mut().flat_map(|slot| &mut slot.process) {
                process.kill_if_overdue(&mut self.out);
            }
            self.reconcile();
        }

        if self.out.is_due(self.finished_unheard_at()) {
            let silence = self.out.now.since(self.last_heard).as_secs_f64();
            let text = format!(
                "the run finished, but the coordinator has been away for {silence} s; exiting without it"
            );
            self.out.log(Level::Warning, text);
            self.end(ExitReason::Run(RunOutcome::Finished));
        }

        if self.out.is_due(self.leave_at()) {
            self.out
                .log(Level::Warning, "leaving now: the group did not stop in time");
            self.end(ExitReason::Run(RunOutcome::Stopped));
        }

        if self.out.is_due(self.recheck) {
            self.repeat_preflight();
        }

        self.deliver_next();
        if self.out.is_due(self.heartbeat_due()) {
            self.out.send(FromMachine::Heartbeat);
        }
    }

    /// Returns when a daemon that is leaving stops waiting for the drain.
    pub(super) fn leave_at(&self) -> Option<Timestamp> {
        match self.lifecycle {
            Lifecycle::Leaving { until } => Some(until),
            Lifecycle::Running | Lifecycle::Ending(_) => None,
        }
    }

    /// When the daemon exits without a dismissal: its trainers finished the run, but the coordinator has been
    /// away for long. Nothing is lost, because the output folder holds all results.
    pub(super) fn finished_unheard_at(&self) -> Option<Timestamp> {
        let mut logs = self.slots.values().map(|slot| &slot.log);
        let is_finished = logs.any(|log| log.generation == self.generation && log.is_finished());
        let is_training = self.slots.values().any(DeviceSlot::is_in_group);
        let is_unheard =
            self.link != CoordinatorLink::Admitted && !matches!(self.lifecycle, Lifecycle::Ending(_));
        let patience = self.timeouts.machine_loss() * FINISHED_TIMEOUT_FACTOR;
        (is_finished && !is_training && is_unheard).then(|| self.last_heard.after(patience))
    }

    /// Returns when the next heartbeat is due; `None` while disconnected or before the first welcome or survey.
    pub(super) fn heartbeat_due(&self) -> Option<Timestamp> {
        let is_expected =
            (self.admission.is_some() || self.is_surveyed) && self.link != CoordinatorLink::Down;
        is_expected.then(|| self.out.last_sent.after(self.timeouts.heartbeat()))
    }
}
