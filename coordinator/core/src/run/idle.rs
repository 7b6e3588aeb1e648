//! Bounds the time for which a run holds machines without taking a step.
//!
//! ```text
//!  three generations fail before their first step ──┐
//!  the run resumes itself after a pause for data ───┼── run.pause_limit ──► HaltCause::Idle
//!  no generation forms, and no machine comes ───────┘
//! ```
//! Each generation has its own deadlines, so the limit never interrupts one: the run ends between two generations. A step
//! resets all clocks, and so does the one restart of the trainers (see `isolation`). Like that of a pause, they are not journalled.

use m2t_common::Timestamp;
use m2t_common::protocol::status::PhaseName;

use crate::run::machine::{Machine, MachineState};
use crate::{Core, EndCause};

/// Generations that may fail before their time counts as a pause. The first ones find and exclude a bad device or link.
const N_FREE_FAILURES: u32 = 3;
/// Generations that may fail to save the state of a run that ends itself. All but the first have a single device.
const N_FAILED_SAVES: u32 = 5;

#[derive(Debug, Default)]
pub(crate) struct Idle {
    n_failures: u32,
    n_failed_saves: u32,
    /// Since when the attempts to train count as a pause.
    failing_since: Option<Timestamp>,
    /// Why the first generation ended that failed after the limit.
    overdue: Option<String>,
    /// Since when attached machines have waited for a generation, without news.
    waiting_since: Option<Timestamp>,
    /// The most devices that were attached at once. A worker that keeps restarting is no news.
    most_devices: usize,
}

impl Idle {
    pub(crate) fn count_as_pause_since(&mut self, since: Timestamp) {
        self.failing_since.get_or_insert(since);
    }

    /// Notes that a machine is getting on with its preparations.
    pub(crate) fn note_preparation(&mut self) {
        self.waiting_since = None;
    }
}

impl Core {
    /// Notes that a generation has ended before its first step.
    pub(crate) fn ended_without_step(&mut self, cause: &EndCause) {
        let is_failure = !matches!(cause, EndCause::Drained { .. } | EndCause::Paused);
        let is_past_limit = self.failing_deadline().is_some_and(|at| at <= self.out.now);
        let idle = &mut self.regroup.idle;

        if is_failure && is_past_limit {
            idle.overdue.get_or_insert_with(|| cause.to_string());
        }
        idle.n_failures += u32::from(is_failure);
        if idle.n_failures >= N_FREE_FAILURES {
            idle.count_as_pause_since(self.out.now);
        }
    }

    /// Counts a generation that could not form. Returns whether the run is to end without the state in memory.
    pub(crate) fn gives_up_saving(&mut self) -> bool {
        self.regroup.idle.n_failed_saves += u32::from(self.is_ending());
        self.regroup.idle.n_failed_saves >= N_FAILED_SAVES
    }

    /// Starts and stops the clock of the wait for a generation.
    pub(crate) fn settle_idle(&mut self) {
        if !self.waits_for_generation() {
            self.regroup.idle.waiting_since = None;
            return;
        }

        let n_devices = self.members.machines().map(Machine::n_devices).sum();
        let idle = &mut self.regroup.idle;
        if n_devices > idle.most_devices {
            idle.most_devices = n_devices;
            idle.waiting_since = None;
        }
        idle.waiting_since.get_or_insert(self.out.now);
    }

    /// Returns what has kept the run from its next step, if it has held its machines for too long.
    pub(crate) fn idle_for_too_long(&self) -> Option<String> {
        if self.waiting_deadline().is_some_and(|at| at <= self.out.now) {
            return Some(format!("it had {}", self.gather_progress()));
        }

        let is_held = self.journal.paused && self.journal.paused_by.is_none();
        let cause = self.regroup.idle.overdue.as_ref().filter(|_| !is_held)?;
        Some(format!("its last generation ended because {cause}"))
    }

    /// Returns from when on an attempt to train is the last one.
    pub(crate) fn failing_deadline(&self) -> Option<Timestamp> {
        Some(self.regroup.idle.failing_since?.after(self.pause_limit()?))
    }

    /// Returns when the wait for a generation ends the run.
    pub(crate) fn waiting_deadline(&self) -> Option<Timestamp> {
        let since = self.regroup.idle.waiting_since?;
        if !self.waits_for_generation() {
            return None;
        }

        let mut usual = self.settings.patience().max(self.settings.replace_wait);
        let lacks_data = |machine: &Machine| !matches!(machine.state, MachineState::Ready(_));
        if self.members.machines().any(lacks_data) {
            usual = usual.max(self.settings.recipe.run.data_wait);
        }
        Some(since.after(usual).after(self.pause_limit()?))
    }

    /// Whether machines are attached, and wait for longer than anybody has asked for.
    fn waits_for_generation(&self) -> bool {
        if !matches!(self.phase.name(), PhaseName::Gathering | PhaseName::Regrouping) {
            return false;
        }

        let is_asked = self.settings.is_minimum_given && (1..self.n_needed()).contains(&self.n_available());
        self.members.machines().next().is_some() && !is_asked && !self.journal.paused
    }
}
