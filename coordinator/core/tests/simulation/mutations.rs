//! Deliberate bugs, which show that each invariant catches one. They change the effects, deadlines and status
//! that the core returns; the core itself has no test code.

mod gpus;
mod health;
mod operations;
mod storage;
mod timing;
mod verification;

use m2t_common::protocol::machine::{Assignment, StateSource, ToMachine, Work};
use m2t_common::protocol::manifest::CheckpointName;
use m2t_common::protocol::operator_command::{CommandAccepted, CommandReply};
use m2t_common::protocol::status::Status;
use m2t_common::{Generation, Placement, Step, Timestamp};
use m2t_coordinator_core::{Effect, Input, JournalRecord, Notice, RunFailure};

use crate::history::{History, Kind};
use crate::observed::{Observed, is_order};
use gpus::GpuBug;
pub(crate) use health::HealthBug;
use operations::OperationBug;
pub(crate) use storage::StorageBug;
use timing::TimingBug;
use verification::VerificationBug;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mutation {
    /// Sends the previous generation's number to machines on standby.
    SendsAnOldGeneration,
    /// Deletes a surplus checkpoint before the journal drops it.
    DeletesTooEarly,
    /// Counts a checkpoint as soon as a device reports it.
    BelievesUnverified,
    /// Shows a committed step that is one too low.
    ShowsTooFew,
    /// Places ranks on a machine that is cut off.
    PlacesTheUnreachable,
    /// Does not say that a group waits for data.
    HidesAnOutage,
    HidesTheRisk,
    /// Reports deadlines ten seconds late.
    TellsDeadlinesLate,
    /// Starts from the state of a survivor that is behind another.
    PicksASourceBehind,
    /// Starts from the state of a device outside the placement.
    PicksASourceOutside,
    /// Exits before the last effect.
    ExitsTooEarly,
    FinishesTooEarly,
    SkipsAGeneration,
    /// Tells a machine of a generation before its record is durable.
    TellsTooEarly,
    /// Ends the run when a generation ends, although others could train.
    GivesUp,
    /// Forms a generation without counting the steps of the previous one.
    ForgetsToCount,
    CountsTwice,
    DoublesMetrics,
    TakesAnOldCheckpoint,
    /// Starts from a checkpoint although survivors have a newer state. Skipped where it would
    /// violate two invariants.
    ThrowsMemoryAway,
    LeavesUnanswered,
    /// Replies to an operator before the command is durable.
    AnswersTooEarly,
    ForgetsTheResume,
    /// Hosts one rank on two devices, and another on none.
    HostsARankTwice,
    ForgetsACheckpoint,
    ForgetsTheReadmission,
    /// Closes a stream before the last message on it.
    ClosesTooEarly,
    /// Never sends the rendezvous.
    KeepsTheMeetingPoint,
    Gpu(GpuBug),
    Health(HealthBug),
    Operation(OperationBug),
    Storage(StorageBug),
    Timing(TimingBug),
    Verification(VerificationBug),
}

/// Every mutation, and the invariant that must catch it.
const CAUGHT_BY: [(Mutation, &str); 54] = [
    (Mutation::Gpu(GpuBug::TriesNoRemedy), "gpu_fault_survived"),
    (Mutation::Gpu(GpuBug::SuspectsAtOnce), "mildest_remedy"),
    (Mutation::Gpu(GpuBug::OverlooksSlowAborts), "no_step_twice"),
    (Mutation::Health(HealthBug::WaitsForEver), "idle_bounded"),
    (Mutation::Storage(StorageBug::IgnoresLeftovers), "spool_kept"),
    (Mutation::Health(HealthBug::OverlooksTheCollapse), "healthy_kept"),
    (Mutation::Health(HealthBug::ForgetsTheMeasures), "healthy_kept"),
    (Mutation::Health(HealthBug::PausesForEver), "pause_bounded"),
    (Mutation::Health(HealthBug::EndsEveryPause), "pause_bounded"),
    (Mutation::Operation(OperationBug::LeavesOneCopy), "work_at_risk"),
    (Mutation::HidesTheRisk, "work_at_risk"),
    (Mutation::Operation(OperationBug::ReportsPlannedRates), "schedule"),
    (
        Mutation::Operation(OperationBug::MisdatesCheckpoints),
        "result_kept",
    ),
    (
        Mutation::Operation(OperationBug::AdoptsAnyCheckpoint),
        "own_state",
    ),
    (Mutation::Operation(OperationBug::TakesAnyTrainer), "own_state"),
    (
        Mutation::Operation(OperationBug::IgnoresInterruptions),
        "stop_ends",
    ),
    (Mutation::SendsAnOldGeneration, "assignments"),
    (Mutation::DeletesTooEarly, "checkpoint_kept"),
    (Mutation::BelievesUnverified, "checkpoint_verified"),
    (Mutation::ShowsTooFew, "committed"),
    (Mutation::PlacesTheUnreachable, "cut_off"),
    (Mutation::HidesAnOutage, "data_away"),
    (Mutation::TellsDeadlinesLate, "deadlines"),
    (Mutation::PicksASourceBehind, "state_source"),
    (Mutation::PicksASourceOutside, "state_source"),
    (Mutation::ExitsTooEarly, "exit"),
    (Mutation::FinishesTooEarly, "finished"),
    (Mutation::SkipsAGeneration, "generations"),
    (Mutation::TellsTooEarly, "journalled_first"),
    (Mutation::GivesUp, "run_needed"),
    (Mutation::ForgetsToCount, "ledger"),
    (Mutation::CountsTwice, "ledger"),
    (Mutation::DoublesMetrics, "metrics"),
    (Mutation::TakesAnOldCheckpoint, "newest_state"),
    (Mutation::ThrowsMemoryAway, "no_step_lost"),
    (Mutation::LeavesUnanswered, "orders"),
    (Mutation::AnswersTooEarly, "orders"),
    (Mutation::ForgetsTheResume, "paused"),
    (Mutation::HostsARankTwice, "ranks"),
    (Mutation::ForgetsACheckpoint, "reload"),
    (Mutation::ForgetsTheReadmission, "set_aside"),
    (Mutation::ClosesTooEarly, "streams"),
    (Mutation::KeepsTheMeetingPoint, "progress"),
    (Mutation::Storage(StorageBug::StartsAtRandom), "given_weights"),
    (
        Mutation::Storage(StorageBug::TrustsTheCheckpoint),
        "damage_blamed",
    ),
    (Mutation::Storage(StorageBug::DeletesTheOlder), "whole_kept"),
    (Mutation::Storage(StorageBug::KeepsNoEpoch), "epochs_kept"),
    (Mutation::Storage(StorageBug::IgnoresVersions), "versions"),
    (Mutation::Storage(StorageBug::KeepsTheWriter), "progress"),
    (
        Mutation::Verification(VerificationBug::BlamesTheNeighbour),
        "sound_unblamed",
    ),
    (
        Mutation::Verification(VerificationBug::DiscardsOnlyTheStep),
        "spoilt_undone",
    ),
    (
        Mutation::Verification(VerificationBug::ForgetsTheAcquittal),
        "quarantine",
    ),
    (
        Mutation::Verification(VerificationBug::LetsOneMachineOutvoteAnother),
        "sound_unblamed",
    ),
    (
        Mutation::Verification(VerificationBug::UndoesTheWholeRun),
        "one_cycle",
    ),
];

impl Mutation {
    /// Changes the core's effects. `seen` is the state before them.
    pub(crate) fn tamper(self, seen: &Observed, effects: &mut Vec<Effect>) {
        let pauses = |effect: &Effect| matches!(effect, Effect::Persist(JournalRecord::Paused));
        match self {
            Self::ThrowsMemoryAway if effects.iter().any(pauses) => {}
            Self::BelievesUnverified
            | Self::PicksASourceBehind
            | Self::PicksASourceOutside
            | Self::FinishesTooEarly
            | Self::SkipsAGeneration
            | Self::TakesAnOldCheckpoint
            | Self::ThrowsMemoryAway
            | Self::HostsARankTwice => effects.iter_mut().for_each(|effect| self.change(seen, effect)),
            Self::SendsAnOldGeneration | Self::KeepsTheMeetingPoint => {
                effects.iter_mut().for_each(|effect| self.change_message(effect));
            }
            Self::DeletesTooEarly | Self::ExitsTooEarly | Self::ClosesTooEarly => {
                self.reorder(effects);
            }
            Self::PlacesTheUnreachable => place_cut_off(seen, effects),
            Self::CountsTwice | Self::DoublesMetrics => self.double(effects),
            Self::AnswersTooEarly | Self::TellsTooEarly | Self::GivesUp => {
                effects.extend(self.addition(seen, effects));
            }
            Self::ForgetsToCount => {
                let forms =
                    |effect: &Effect| matches!(effect, Effect::Persist(JournalRecord::Generation { .. }));
                if effects.iter().any(forms) {
                    effects.iter_mut().for_each(|effect| self.forget(effect));
                }
            }
            Self::ForgetsTheResume | Self::ForgetsACheckpoint | Self::ForgetsTheReadmission => {
                effects.iter_mut().for_each(|effect| self.forget(effect));
            }
            Self::LeavesUnanswered => effects.retain(|effect| !matches!(effect, Effect::Reply { .. })),
            Self::Gpu(bug) => bug.tamper(effects),
            Self::Timing(bug) => bug.tamper(seen, effects),
            Self::Storage(bug) => bug.tamper(seen, effects),
            Self::Verification(bug) => bug.tamper(seen, effects),
            Self::Operation(bug) => bug.tamper(seen, effects),
            Self::Health(_)
            | Self::ShowsTooFew
            | Self::HidesAnOutage
            | Self::HidesTheRisk
            | Self::TellsDeadlinesLate => {}
        }
    }

    /// Whether the core never learns of an input.
    pub(crate) fn hides(self, input: &Input) -> bool {
        matches!(self, Self::Storage(bug) if bug.hides(input))
    }

    /// Returns an input as the core gets it.
    pub(crate) fn distort(self, input: &Input) -> Input {
        let mut heard = input.clone();
        match self {
            Self::Verification(bug) => bug.distort(&mut heard),
            Self::Timing(bug) => bug.distort(&mut heard),
            Self::Gpu(bug) => bug.distort(&mut heard),
            Self::Health(bug) => bug.distort(&mut heard),
            Self::Operation(bug) => bug.distort(&mut heard),
            _ => {}
        }
        heard
    }

    pub(crate) fn distort_for_survey(self, input: &Input) -> Input {
        match (self, input) {
            (Self::Timing(TimingBug::SurveysWithoutTimeout), Input::Tick) => Input::Backlog(None),
            _ => input.clone(),
        }
    }

    pub(crate) fn delay(self, deadline: Option<Timestamp>) -> Option<Timestamp> {
        match self {
            Self::TellsDeadlinesLate => deadline.map(|at| Timestamp(at.0 + 10_000)),
            _ => deadline,
        }
    }

    pub(crate) fn misreport(self, status: &mut Status) {
        match (self, &mut status.progress) {
            (Self::ShowsTooFew, Some(progress)) => progress.step = Step(progress.step.0.saturating_sub(1)),
            (Self::HidesAnOutage, _) => status.reason.clear(),
            (Self::HidesTheRisk, _) => status.at_risk = None,
            _ => {}
        }
    }

    /// Returns an effect that comes too early.
    fn addition(self, seen: &Observed, effects: &[Effect]) -> Option<Effect> {
        effects.iter().find_map(|effect| match (self, effect) {
            (Self::AnswersTooEarly, Effect::Persist(record)) if is_order(record) => {
                let request = *seen.asked.last_key_value()?.0;
                let reply = CommandReply::Accepted(CommandAccepted::WillPause);
                Some(Effect::Reply { request, reply })
            }
            (Self::TellsTooEarly, Effect::Persist(JournalRecord::Generation { generation, .. })) => {
                let (&stream, generation, work) = (seen.streams.keys().next()?, *generation, Work::StandBy);
                let message = ToMachine::Assign(Assignment { generation, work });
                Some(Effect::Send { stream, message })
            }
            (
                Self::GivesUp,
                Effect::Notify {
                    at,
                    notice: Notice::Ended { .. },
                },
            ) => {
                let exits = effects.iter().any(|effect| matches!(effect, Effect::Exit(_)));
                let is_needed = !exits && seen.healthy_devices().len() >= seen.min_devices;
                let reason = "one failed".to_owned();
                let notice = Notice::Failed(RunFailure::AllSetAside { reason });
                is_needed.then_some(Effect::Notify { at: *at, notice })
            }
            _ => None,
        })
    }

    /// Puts a record without consequences in the place of another.
    fn forget(self, effect: &mut Effect) {
        let Effect::Persist(record) = effect else {
            return;
        };
        let machine = "nobody".parse().unwrap();
        match (self, &record) {
            (Self::ForgetsTheResume, JournalRecord::Resumed)
            | (Self::ForgetsTheReadmission, JournalRecord::Readmitted { .. }) => {
                *record = JournalRecord::Readmitted { machine };
            }
            (Self::ForgetsToCount, JournalRecord::Committed { .. })
            | (Self::ForgetsACheckpoint, JournalRecord::Checkpoint(_)) => {
                *record = JournalRecord::StatesAgreed { step: Step(0) };
            }
            _ => {}
        }
    }

    fn double(self, effects: &mut Vec<Effect>) {
        let is_doubled = |effect: &Effect| match effect {
            Effect::WriteMetrics(_) => self == Self::DoublesMetrics,
            Effect::Persist(JournalRecord::Committed { .. }) => self == Self::CountsTwice,
            _ => false,
        };
        let twice = |effect: Effect| {
            let n = if is_doubled(&effect) { 2 } else { 1 };
            std::iter::repeat_n(effect, n)
        };
        *effects = std::mem::take(effects).into_iter().flat_map(twice).collect();
    }

    /// Moves effects that should come last one place forward.
    fn reorder(self, effects: &mut [Effect]) {
        let is_late = |effect: &Effect| match effect {
            Effect::DeleteCheckpoint(_) => self == Self::DeletesTooEarly,
            Effect::Exit(_) => self == Self::ExitsTooEarly,
            Effect::Close { .. } => self == Self::ClosesTooEarly,
            _ => false,
        };
        for at in 1..effects.len() {
            if is_late(&effects[at]) {
                effects.swap(at - 1, at);
            }
        }
    }

    fn change_message(self, effect: &mut Effect) {
        let Effect::Send {
            message: ToMachine::Assign(assignment),
            ..
        } = effect
        else {
            return;
        };
        match (self, &mut assignment.work) {
            (Self::SendsAnOldGeneration, Work::StandBy) => {
                assignment.generation = Generation(assignment.generation.0.saturating_sub(1));
            }
            (Self::KeepsTheMeetingPoint, Work::Train(group)) => group.rendezvous = None,
            _ => {}
        }
    }

    fn change(self, seen: &Observed, effect: &mut Effect) {
        if let (Self::BelievesUnverified, Effect::VerifyCheckpoint(report)) = (self, &*effect)
            && !seen.stored.verified.contains(&report.name)
        {
            *effect = Effect::Persist(JournalRecord::Checkpoint(report.clone()));
            return;
        }
        match effect {
            Effect::Persist(JournalRecord::Generation {
                generation,
                placement,
                start_from,
                ..
            }) => {
                if self == Self::SkipsAGeneration {
                    *generation = generation.next();
                }
                if self == Self::HostsARankTwice {
                    host_twice(placement);
                }
                self.start_elsewhere(seen, placement, start_from);
            }
            Effect::TruncateAfter { after } if self == Self::ThrowsMemoryAway => *after = seen.on_disk(),
            Effect::Persist(JournalRecord::Finished { step, .. }) if self == Self::FinishesTooEarly => {
                *step = Step(step.0 - 1);
            }
            _ => {}
        }
    }

    fn start_elsewhere(self, seen: &Observed, placement: &Placement, start: &mut StateSource) {
        let newest = seen.checkpoints.last().cloned();
        match (self, start) {
            (Self::PicksASourceBehind, StateSource::Peer { device, step, .. }) => {
                let on_disk = seen.on_disk();
                let behind = |held: &Step| *held < *step && *held >= on_disk;
                let mut others = seen.survivors.iter().filter(|(_, held)| behind(held));
                if let Some((other, held)) = others.find(|(other, _)| placement.index_of(other).is_some()) {
                    (*device, *step) = (other.clone(), *held);
                }
            }
            (Self::PicksASourceOutside, StateSource::Peer { device, .. }) => {
                device.machine = "elsewhere".parse().unwrap();
            }
            (Self::TakesAnOldCheckpoint, StateSource::Checkpoint(name)) => {
                let older: Option<&CheckpointName> = seen.checkpoints.range(..name.clone()).next_back();
                if let Some(older) = older {
                    *name = older.clone();
                }
            }
            (Self::ThrowsMemoryAway, start @ StateSource::Peer { .. })
                if !seen.paused && placement.devices.len() > 1 && !seen.has_set_aside(placement) =>
            {
                *start = newest.map_or(StateSource::Initial, StateSource::Checkpoint);
            }
            _ => {}
        }
    }
}

/// Places the last device on a machine that is or was just cut off, unless it provides the state.
fn place_cut_off(seen: &Observed, effects: &mut [Effect]) {
    let mut machine = seen.cut_off.first().cloned();
    for effect in effects {
        match effect {
            Effect::Notify {
                notice: Notice::CutOff { machine: other, .. },
                ..
            } => machine = Some(other.clone()),
            Effect::Persist(JournalRecord::Generation {
                placement,
                start_from,
                ..
            }) if placement.devices.len() > 1 => {
                let source = match start_from {
                    StateSource::Peer { device, .. } => Some(&*device),
                    _ => None,
                };
                if let (Some(last), Some(machine)) = (placement.devices.last_mut(), &machine)
                    && source != Some(&last.device)
                    // Placing such a machine would violate a second invariant.
                    && !seen.set_aside.contains(machine)
                {
                    last.device.machine = machine.clone();
                }
            }
            _ => {}
        }
    }
}

fn host_twice(placement: &mut Placement) {
    let all = &mut placement.devices;
    if let (Some(first), Some(last)) = (all.first().cloned(), all.last_mut())
        && first.device != last.device
    {
        last.ranks = first.ranks;
    }
}

/// Most histories that try each mutation. The first one that catches it ends the search.
const HISTORIES: u64 = 600;

#[test]
fn each_bug_is_caught_by_its_invariant_and_by_no_other() {
    'mutations: for (mutation, invariant) in CAUGHT_BY {
        let kind = match mutation {
            Mutation::Verification(VerificationBug::LetsOneMachineOutvoteAnother) => Kind::Disputed,
            Mutation::Verification(_) => Kind::Faulty,
            Mutation::Operation(OperationBug::LeavesOneCopy) => Kind::Uneven,
            Mutation::Operation(_) => Kind::Operated,
            Mutation::Health(HealthBug::WaitsForEver) | Mutation::Storage(StorageBug::IgnoresLeftovers) => {
                Kind::Neglected
            }
            Mutation::Health(_) => Kind::Unattended,
            Mutation::Gpu(_) => Kind::Rdma,
            _ => Kind::Chaos,
        };

        for seed in 0..HISTORIES {
            let history = History::new(kind, seed);
            if let Err(violations) = history.run(Some(mutation)) {
                let names: Vec<&str> = violations.iter().map(|violation| violation.invariant).collect();
                assert_eq!(names, [invariant], "{mutation:?} in {history}: {violations:#?}");
                continue 'mutations;
            }
        }
        panic!("nothing catches {mutation:?}");
    }
}

#[test]
fn each_invariant_is_shown_to_catch_a_bug() {
    for (invariant, _) in crate::invariants::ALL {
        let is_shown = CAUGHT_BY.iter().any(|(_, by)| *by == invariant);
        assert!(is_shown, "no mutation shows that {invariant} catches anything");
    }
}
