//! Groups of GPUs that keep failing before their first step, although no trainer fails and the machines reach each other.
//!
//! The probes of `links` use TCP, so they miss a fault of the RDMA network. NCCL lists the active ports once per process, so after a
//! port has gone down, only new trainers avoid it. If those fail too, the run looks for the machines without which a group trains.
//!
//! ```text
//! Healthy ─► Failing ── for long ──► RestartDue ──► Saving ──► Restarted ── fails ──► Searching ◄─┐ fails: other
//!    ▲                                                                                 │    └─────┘ machines stay out
//!    └──────────────────────────────── a step, in any stage ───────────────────────────┘
//! ```
//! Leaving out half of the machines finds a group in two attempts. While that trains, the suspects return on trial. Those that break
//! the group again are halved, until single machines remain. These get further trials, later and later, so an outage of the whole
//! network costs no machine for good. Nothing here is journalled, because a new coordinator can search again.

use std::collections::BTreeSet;
use std::time::Duration;

use m2t_common::protocol::machine::Work;
use m2t_common::protocol::status::PhaseName;
use m2t_common::{Backoff, DeviceId, MachineName, Step, Timestamp};

use crate::run::idle::Idle;
use crate::run::machine::Machine;
use crate::{Core, DrainReason, Notice};

/// Generations that must have failed before trainers restart. The first ones find a bad GPU or link.
const N_FAILURES: u32 = 3;
/// At most this share of `run.pause_limit` passes before the restart.
const PAUSE_LIMIT_DIVISOR: u32 = 5;
/// Time between the trials of a single machine. Each one that fails costs the others a regroup.
const BACKOFF: Backoff = Backoff::new(Duration::from_mins(1), Duration::from_hours(1));

#[derive(Debug, Default)]
pub(crate) struct Isolation {
    stage: Stage,
    left_out: Vec<Suspects>,
    /// Suspects that may take part, and have not done a step yet. Only one set at a time, so that a failure tells which.
    on_trial: Option<Suspects>,
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    Healthy,
    Failing {
        n_failures: u32,
        since: Timestamp,
    },
    RestartDue,
    /// One device writes the state. If it cannot, the trainers stay.
    Saving,
    Restarted,
    Searching {
        /// The machines to leave out in later attempts, next last.
        untried: Vec<Vec<MachineName>>,
    },
}

#[derive(Debug)]
struct Suspects {
    machines: Vec<MachineName>,
    /// When their trial begins, or when it ends without a result because no group needs them.
    until: Timestamp,
    backoff: Backoff,
}

impl Suspects {
    fn new(machines: Vec<MachineName>) -> Self {
        Self {
            machines,
            until: Timestamp(0),
            backoff: BACKOFF,
        }
    }
}

impl Isolation {
    pub(crate) fn leaves_out(&self, machine: &MachineName) -> bool {
        let mut left_out = self.left_out.iter();
        left_out.any(|suspects| suspects.machines.contains(machine))
    }

    pub(crate) fn is_restart_due(&self) -> bool {
        matches!(self.stage, Stage::RestartDue)
    }

    pub(crate) fn stepped(&mut self) {
        self.stage = Stage::Healthy;
    }
}

impl Core {
    /// Notes that the newest generation hung or broke before its first step.
    pub(crate) fn isolate_fault(&mut self) {
        let devices = &self.journal.placement.devices;
        let placed = BTreeSet::from_iter(devices.iter().map(|placed| placed.device.machine.clone()));
        if devices.len() < 2 || !placed.iter().any(|name| self.members.has_gpus(name)) {
            return;
        }

        if let Some(suspects) = self.regroup.isolation.on_trial.take() {
            if suspects.machines.iter().any(|name| placed.contains(name)) {
                return self.fail_trial(suspects);
            }
            self.regroup.isolation.left_out.push(suspects);
        }

        self.regroup.isolation.stage = match std::mem::take(&mut self.regroup.isolation.stage) {
            Stage::Healthy => Stage::Failing {
                n_failures: 1,
                since: self.out.now,
            },
            Stage::Failing { n_failures, since } if n_failures + 1 < N_FAILURES || self.may_pass(since) => {
                let n_failures = n_failures + 1;
                Stage::Failing { n_failures, since }
            }
            Stage::Failing { .. } | Stage::RestartDue => {
                self.regroup.not_before = self.out.now;
                Stage::RestartDue
            }
            Stage::Saving | Stage::Restarted => self.search(self.candidates(placed)),
            Stage::Searching { untried } => self.search(untried),
        };
    }

    /// Whether the failures may still be a short outage of the whole network. Trainers that start during one would find no port.
    fn may_pass(&self, since: Timestamp) -> bool {
        let share = self
            .pause_limit()
            .map_or(Duration::MAX, |limit| limit / PAUSE_LIMIT_DIVISOR);
        let formed = self.regroup.timer.as_ref().map(|timer| timer.placed);
        formed < Some(since.after(share.min(self.settings.patience())))
    }

    /// Splits the machines of a group into the largest sets without which the run can train.
    fn candidates(&self, placed: BTreeSet<MachineName>) -> Vec<Vec<MachineName>> {
        let n_devices = |name: &MachineName| self.members.get(name).map_or(0, |it| it.devices().count());
        let able = Vec::from_iter(self.members.machines().filter(|machine| self.may_join(machine)));
        let n_able: usize = able.iter().map(|machine| machine.devices().count()).sum();
        let can_spare = |machines: &[MachineName]| {
            machines.iter().map(n_devices).sum::<usize>() + self.n_needed() <= n_able
        };

        // The smallest machines stay out first.
        let mut placed = Vec::from_iter(placed);
        placed.sort_by_key(|name| std::cmp::Reverse(n_devices(name)));

        // A machine that trains alone shows nothing about its network.
        let largest = placed.len().div_ceil(2).min(able.len().saturating_sub(2));
        let size = (2..=largest).rfind(|size| placed.chunks(*size).all(can_spare));
        let sets = placed.chunks(size.unwrap_or(1)).filter(|set| can_spare(set));
        sets.map(<[MachineName]>::to_vec).collect()
    }

    /// Leaves out the next machines. After the last ones, all get another attempt.
    fn search(&mut self, mut untried: Vec<Vec<MachineName>>) -> Stage {
        self.regroup.isolation.left_out.clear();
        let Some(machines) = untried.pop() else {
            return Stage::Restarted;
        };

        self.regroup
            .isolation
            .left_out
            .push(Suspects::new(machines.clone()));
        self.regroup.not_before = self.out.now;
        self.notify(Notice::TryingWithout { machines });
        Stage::Searching { untried }
    }

    fn fail_trial(&mut self, mut suspects: Suspects) {
        if let [machine] = &suspects.machines[..] {
            let machine = machine.clone();
            let pause = suspects.backoff.next_pause();
            suspects.until = self.out.now.after(pause);
            self.notify(Notice::Isolated { machine, pause });
        } else {
            let half = suspects.machines.split_off(suspects.machines.len() / 2);
            suspects.until = Timestamp(0);
            self.regroup.isolation.left_out.push(Suspects::new(half));
        }
        self.regroup.isolation.left_out.push(suspects);
    }

    /// Lets one device write the state, which the restart would lose.
    pub(crate) fn save_for_restart(&mut self, source: &DeviceId, step: Step) {
        self.regroup.isolation.stage = Stage::Saving;
        self.save_state_of(source, step, DrainReason::Restart);
    }

    /// Restarts all trainers if that is due, and none has a state that is not on disk.
    pub(crate) fn settle_restart(&mut self) {
        let is_due = matches!(self.regroup.isolation.stage, Stage::RestartDue | Stage::Saving);
        let is_settled = self.journal.durability.has_generation() && self.checkpoints.verifying.is_empty();
        if !is_due || !is_settled || self.newest_kept_state().is_some() {
            return;
        }

        self.regroup.isolation.stage = Stage::Restarted;
        // Slow failures may have used up most of `run.pause_limit`. This happens once between two steps, so the wait stays bounded.
        self.regroup.idle = Idle::default();
        self.notify(Notice::TrainersRestart);
        for name in self.members.names() {
            self.restart_trainers(&name);
        }
    }

    /// A machine that misses the first message keeps its trainers, and the search finds it if they are at fault.
    fn restart_trainers(&mut self, name: &MachineName) {
        if let Some(stream) = self.stream_of(name) {
            self.send_work(name, stream, Work::Idle);
            self.assign(name);
        }
    }

    /// Ends and begins trials while a group trains. Its steps are the clock, so this needs no deadline.
    pub(crate) fn settle_trials(&mut self) {
        let group = self.phase.group();
        if group.is_none_or(|group| self.progress.committed <= group.start()) {
            return;
        }
        let now = self.progress.last_step_at;

        if let Some(mut suspects) = self.regroup.isolation.on_trial.take() {
            let cleared = suspects
                .machines
                .extract_if(.., |name| self.phase.has_machine(name));
            for machine in Vec::from_iter(cleared) {
                self.notify(Notice::TrainsAgain { machine });
            }
            if !suspects.machines.is_empty() && now < suspects.until {
                self.regroup.isolation.on_trial = Some(suspects);
                return;
            }
        }

        let left_out = &mut self.regroup.isolation.left_out;
        if let Some(due) = left_out.iter().position(|suspects| suspects.until <= now) {
            let suspects = left_out.remove(due);
            self.begin_trial(suspects);
        }
    }

    /// Adds to a trial that is under way, if there is one.
    fn begin_trial(&mut self, mut suspects: Suspects) {
        // New trainers find a port that was repaired. Unless a group trains, the old ones may have the only state.
        if self.phase.name() == PhaseName::Training {
            for name in &suspects.machines {
                self.restart_trainers(name);
            }
        }

        let earlier = self.regroup.isolation.on_trial.take();
        suspects
            .machines
            .extend(earlier.into_iter().flat_map(|earlier| earlier.machines));
        suspects.until = self.out.now.after(self.settings.patience());
        self.regroup.isolation.on_trial = Some(suspects);
    }

    /// Tries an excluded machine again at once.
    pub(crate) fn readmit_suspect(&mut self, machine: &MachineName) {
        let left_out = &mut self.regroup.isolation.left_out;
        if let Some(own) = left_out
            .iter()
            .position(|suspects| suspects.machines.contains(machine))
        {
            let machines = left_out.remove(own).machines;
            self.begin_trial(Suspects::new(machines));
        }
    }

    /// Lets all suspects take part if the other machines have become too few.
    pub(crate) fn settle_left_out(&mut self) {
        if self.regroup.isolation.left_out.is_empty() || self.phase.group().is_some() {
            return;
        }
        let able = self.members.machines().filter(|machine| self.may_join(machine));
        if able.flat_map(Machine::devices).count() >= self.n_needed() {
            return;
        }

        for suspects in std::mem::take(&mut self.regroup.isolation.left_out) {
            self.begin_trial(suspects);
        }
    }
}
