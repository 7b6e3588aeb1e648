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
//! The search looks for any group that works (see `search`). While that trains, the suspects return on trial. Those that break
//! the group again are halved, until single machines remain. These get further trials, later and later, so an outage of the whole
//! network costs no machine for good.
//!
//! A group with fewer devices than the run needs is only *tested*: it connects, and drains before its first step. Trials then enlarge
//! it until it may train. The first round of the search and its trials are finite, so they do not count against `run.pause_limit`.
//! Nothing here is journalled, because a new coordinator can search again.

mod search;

use std::collections::BTreeSet;
use std::time::Duration;

use m2t_common::protocol::machine::Work;
use m2t_common::protocol::status::PhaseName;
use m2t_common::{Backoff, DeviceId, MachineName, Step, Timestamp};

use crate::run::idle::Idle;
use crate::run::machine::Machine;
use crate::{Core, DrainReason, Notice};
use search::{Candidates, LONGEST_ROUND};

/// Generations that must have failed before trainers restart. The first ones find a bad GPU or link.
const N_FAILURES: u32 = 3;
/// At most this share of `run.pause_limit` passes before the restart.
const PAUSE_LIMIT_DIVISOR: u32 = 5;
/// Time between the trials of a single machine, and between the rounds of the search while a machine trains alone. Each one that
/// fails costs the others a regroup.
const BACKOFF: Backoff = Backoff::new(Duration::from_mins(1), Duration::from_hours(1));

#[derive(Debug, Default)]
pub(crate) struct Isolation {
    stage: Stage,
    left_out: Vec<Suspects>,
    /// Suspects that may take part, and have not done a step yet. Only one set at a time, so that a failure tells which.
    on_trial: Option<Suspects>,
    rounds: Rounds,
    /// Further failures that reset the clock of `run.pause_limit`. Only a step can renew them.
    n_excused: usize,
}

/// The rounds of the search since several machines last worked together.
#[derive(Debug)]
struct Rounds {
    n_pairs_tried: usize,
    backoff: Backoff,
}

impl Default for Rounds {
    fn default() -> Self {
        Self {
            n_pairs_tried: 0,
            backoff: BACKOFF,
        }
    }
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
    /// Whether they take part only because the other machines have become too few.
    is_last_resort: bool,
}

impl Suspects {
    fn new(machines: Vec<MachineName>) -> Self {
        Self {
            machines,
            until: Timestamp(0),
            backoff: BACKOFF,
            is_last_resort: false,
        }
    }

    fn are_untried(&self) -> bool {
        self.until == Timestamp(0)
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
        self.n_excused = 0;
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
            let others = Vec::from_iter(placed.iter().filter(|name| !suspects.machines.contains(name)));
            let n_devices = devices
                .iter()
                .filter(|it| others.contains(&&it.device.machine))
                .count();

            if others.len() == placed.len() {
                self.regroup.isolation.left_out.push(suspects);
            } else if !suspects.is_last_resort || n_devices >= self.n_needed() {
                // A machine that has trained alone may itself be the faulty one.
                if others.len() < 2 && self.trainable().count() > 2 {
                    return self.search_again(&placed);
                }
                return self.fail_trial(suspects);
            }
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
                self.excuse_a_round();
                self.regroup.not_before = self.out.now;
                Stage::RestartDue
            }
            Stage::Saving | Stage::Restarted => self.begin_round(&placed),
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

    /// Returns the machines that could train, including those that are left out.
    fn trainable(&self) -> impl Iterator<Item = &Machine> {
        let machines = self.members.machines();
        machines.filter(|machine| self.may_train(machine) && self.links.failed_link(machine.name()).is_none())
    }

    /// Returns the machines that could train and are not left out.
    fn admitted(&self) -> impl Iterator<Item = &Machine> {
        self.members.machines().filter(|machine| self.may_join(machine))
    }

    fn candidates(&self) -> Candidates {
        let with_size = |machine: &Machine| (machine.name().clone(), machine.devices().count());
        Candidates::new(self.admitted().map(with_size).collect(), self.n_needed())
    }

    /// Halving the suspects takes fewer than two trials per machine.
    fn excuse_a_round(&mut self) {
        self.regroup.isolation.n_excused = LONGEST_ROUND + 2 * self.trainable().count();
    }

    fn excuse_failure(&mut self) {
        if self.regroup.isolation.n_excused > 0 && !self.is_ending() {
            self.regroup.isolation.n_excused -= 1;
            self.regroup.idle = Idle::default();
            self.regroup.not_before = self.out.now;
        }
    }

    fn search_again(&mut self, placed: &BTreeSet<MachineName>) {
        if matches!(self.regroup.isolation.stage, Stage::Healthy) {
            self.excuse_a_round();
        }
        self.regroup.isolation.stage = self.begin_round(placed);
    }

    fn begin_round(&mut self, placed: &BTreeSet<MachineName>) -> Stage {
        let mut round = Vec::new();
        let mut n_pairs_tried = self.regroup.isolation.rounds.n_pairs_tried;
        if n_pairs_tried == 0 {
            round = self.candidates().spare_sets(placed);
        }

        // Earlier suspects stay out of the large groups. They may have been repaired, so they take part in the pairs.
        let earlier = std::mem::take(&mut self.regroup.isolation.left_out);
        for set in &mut round {
            set.extend(earlier.iter().flat_map(|suspects| suspects.machines.clone()));
        }
        for set in self.candidates().small_groups(&mut n_pairs_tried) {
            if !round.contains(&set) {
                round.push(set);
            }
        }

        self.regroup.isolation.rounds.n_pairs_tried = n_pairs_tried;
        round.reverse();
        self.search(round)
    }

    /// Leaves out the next machines. After the last ones, all get another attempt.
    fn search(&mut self, mut untried: Vec<Vec<MachineName>>) -> Stage {
        self.regroup.isolation.left_out.clear();
        let Some(machines) = untried.pop() else {
            self.regroup.isolation.n_excused = 0;
            return Stage::Restarted;
        };

        let mut suspects = Suspects::new(machines.clone());
        let n_others = self.admitted().filter(|it| !machines.contains(it.name())).count();
        if n_others == 1 && machines.len() > 1 {
            let pause = self.regroup.isolation.rounds.backoff.next_pause();
            suspects.until = self.out.now.after(pause);
        }

        self.regroup.isolation.left_out.push(suspects);
        self.excuse_failure();
        self.regroup.not_before = self.out.now;
        self.notify(Notice::TryingWithout { machines });
        Stage::Searching { untried }
    }

    fn fail_trial(&mut self, mut suspects: Suspects) {
        self.excuse_failure();
        suspects.is_last_resort = false;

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
        let has_searched =
            self.regroup.isolation.on_trial.is_some() || !self.regroup.isolation.left_out.is_empty();
        if has_searched && self.journal.placement.only_machine().is_none() {
            self.regroup.isolation.rounds = Rounds::default();
        }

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
        let first = (0..left_out.len()).min_by_key(|&index| left_out[index].until);
        if let Some(due) = first.filter(|&index| left_out[index].until <= now) {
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

    /// While the other machines are too few, begins the trial of the next suspects. Once all have had theirs, all take part.
    pub(crate) fn settle_left_out(&mut self) {
        while self.phase.group().is_none() && self.needs_suspects() && !self.has_group_to_test() {
            let left_out = &mut self.regroup.isolation.left_out;
            if let Some(next) = left_out.iter().position(Suspects::are_untried) {
                let suspects = left_out.remove(next);
                self.begin_trial(suspects);
                continue;
            }

            for mut suspects in std::mem::take(left_out) {
                suspects.is_last_resort = true;
                self.begin_trial(suspects);
            }
            self.regroup.isolation.n_excused = 0;
        }
    }

    fn needs_suspects(&self) -> bool {
        !self.regroup.isolation.left_out.is_empty()
            && self.admitted().flat_map(Machine::devices).count() < self.n_needed()
    }

    /// Whether a test of the admitted machines would tell something new, and could lead to a group that may train.
    fn has_group_to_test(&self) -> bool {
        let isolation = &self.regroup.isolation;
        let is_unknown = isolation.on_trial.is_some() || matches!(isolation.stage, Stage::Searching { .. });
        is_unknown
            && self.admitted().count() > 1
            && self.trainable().flat_map(Machine::devices).count() >= self.n_needed()
    }

    /// Whether the next generation is a test, and all its devices are on standby.
    pub(crate) fn is_test_due(&self) -> bool {
        self.needs_suspects()
            && self.has_group_to_test()
            && self.n_available() == self.admitted().flat_map(Machine::devices).count()
    }

    /// Notes that the machines of a tested group reach each other.
    pub(crate) fn pass_test(&mut self) {
        let isolation = &mut self.regroup.isolation;
        isolation.rounds = Rounds::default();
        if matches!(isolation.stage, Stage::Searching { .. }) {
            isolation.stage = Stage::Restarted;
        }

        let cleared = isolation.on_trial.take().map(|suspects| suspects.machines);
        for machine in cleared.unwrap_or_default() {
            self.notify(Notice::TrainsAgain { machine });
        }
    }
}
