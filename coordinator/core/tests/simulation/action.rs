//! Actions of a history, and how often each is chosen.

use m2t_common::recipe::random::RandomStream;

use crate::shell::Disk;

/// One action. Its number selects among what exists, so every action is possible at any time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Delivers any packet, not necessarily the oldest.
    Deliver(u8),
    Repeat(u8),
    Lose(u8),
    /// Lets a trainer take its next action.
    Work(u8),
    Heartbeat(u8),
    /// Starts a daemon, or connects it again.
    Attach(u8),
    BreakStream(u8),
    KillTrainer(u8),
    /// Kills a daemon and its trainers.
    KillDaemon(u8),
    Leave(u8),
    /// Cuts the way from one machine to another, but not back, or restores it.
    ToggleLink(u8),
    /// Takes the data of a device away, or gives them back.
    ToggleData(u8),
    /// Fills the spool or the disk of a machine, or makes room there.
    ToggleRoom(u8),
    /// Damages this many of the newest checkpoints in the output folder.
    DamageCheckpoints(usize),
    /// Damages the checkpoint that a machine has fetched, or is to deliver.
    DamageSpool(u8),
    /// Replaces the objects of the data by this version, which daemons list when they start.
    ReplaceObjects(u8),
    /// Lets a device compute wrongly from now on, unless it ever has.
    GoWrong(u8),
    /// The same for all devices of a machine, which agree with each other.
    MachineGoesWrong(u8),
    /// Lets the encoder collapse, or recover.
    ToggleCollapse,
    /// Makes the next step not finite, or finite again.
    ToggleDivergence,
    /// Asks the run to continue from this step.
    ResumeFrom(u64),
    /// Delivers all packets in order, and lets every trainer take one action.
    Round,
    /// Completes the verification of a checkpoint, or the import of weights.
    Verify,
    /// Completes the fetch and the delivery of a machine without the shared disk.
    Transfer(u8),
    /// Lets time pass, in milliseconds.
    Advance(u64),
    /// Crashes the coordinator after this many more effects, and starts it again.
    CrashCoordinator(usize),
    StopCoordinator,
    /// Stops the run in one of three ways, and waits for its end with healthy disks.
    StopAndWait(u8),
    /// Kills the coordinator, and lets the trainers take this many actions before it starts again.
    CoordinatorAway(u64),
    /// Kills the coordinator, and starts that of the other run at its address.
    SwitchRun,
    /// Copies the newest checkpoint of the other run into the output folder.
    StrayCheckpoint,
    DeleteUndone,
    /// Pauses, resumes or stops the run, or readmits or drains a machine.
    Order(u8),
    Begin,
    Elastic,
    /// Gives the run this many seconds to end.
    Deadline(u64),
    RemoveDeadline,
    /// Takes the data of all devices away for this many seconds.
    Stall(u64),
    /// Moves the time of day by this many seconds, as a suspend or a step of the clock does.
    MoveClock(i64),
    /// Makes all steps take twice as long, or as long as before.
    TogglePace,
    /// Kills all programs, and starts them again after this many seconds.
    Requeue(u64),
    /// Lets the run finish, and extends it by time.
    Extend,
    /// Takes a machine away for some seconds, and no packet says so.
    CutPower(u8),
    /// Makes a device five times as slow, or fast again.
    ToggleSpeed(u8),
    /// Leaves a device memory for one rank only.
    ShrinkMemory(u8),
    Dismiss(u8),
    /// Takes a machine away until it is attached by an action, or all is repaired.
    PowerOff(u8),
    /// Changes how the disk takes the coordinator's records.
    Disk(Disk),
    /// Lets a slow disk take everything that waits.
    Sync,
    /// Lets the trainers take this many actions each while nothing is delivered, and kills all daemons.
    LoseWriter(usize),
    /// Leaves the run alone with this trouble until it ends.
    Neglect(Trouble),
    Inject(GpuFault),
    /// Injects a fault, and demands further steps while it lasts, with the mildest remedy that helps.
    Survive(GpuFault),
    /// The machines whose bits are set lose their RDMA network for good, and the run must finish.
    FinishWithout(u8),
    /// Lets all programs work for this many seconds.
    Wait(u64),
}

/// Faults that no probe sees. The number selects a machine or a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GpuFault {
    /// The trainers that now run on a machine reach no other machine. New ones use another port.
    DeadPort(u8),
    /// No trainer of the machines whose bits are set reaches another machine.
    NoRdma(u8),
    /// No trainer reaches another machine for a minute.
    Outage,
    /// A trainer freezes in its group, and the aborts of its neighbours wait for its death.
    Freeze(u8),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trouble {
    NoGroupForms,
    NoData,
    OneMachineLeft,
}

type Make = fn(u8, &mut RandomStream) -> Action;

/// Actions with their relative frequency.
const CHAOS: [(u64, Make); 25] = [
    (12, |_, _| Action::Round),
    (24, |index, _| Action::Deliver(index)),
    (24, |index, _| Action::Work(index)),
    (3, |index, _| Action::Heartbeat(index)),
    (3, |index, _| Action::Repeat(index)),
    (2, |index, _| Action::Lose(index)),
    (4, |index, _| Action::Attach(index)),
    (2, |index, _| Action::BreakStream(index)),
    (1, |index, _| Action::KillTrainer(index)),
    (1, |index, _| Action::KillDaemon(index)),
    (1, |index, _| Action::Leave(index)),
    (1, |index, _| Action::ToggleLink(index)),
    (1, |index, _| Action::ToggleData(index)),
    (1, |index, _| Action::ToggleRoom(index)),
    (1, |_, draw| Action::DamageCheckpoints(1 + draw.below(3) as usize)),
    (1, |index, _| Action::DamageSpool(index)),
    (1, |index, _| Action::ReplaceObjects(index % 2)),
    (4, |_, _| Action::Verify),
    (4, |index, _| Action::Transfer(index)),
    (4, |_, draw| Action::Advance(1 + draw.below(2_000))),
    (1, |_, draw| Action::CrashCoordinator(draw.below(6) as usize)),
    (1, |_, _| Action::StopCoordinator),
    (2, |index, _| Action::Order(index)),
    (2, |_, draw| Action::Disk(any_disk(draw))),
    (3, |_, _| Action::Sync),
];

/// Faults that a run with one survivor overcomes without losing a step.
const FAULTS: [(u64, Make); 8] = [
    (3, |index, _| Action::KillTrainer(index)),
    (3, |index, _| Action::KillDaemon(index)),
    (2, |index, _| Action::Leave(index)),
    (2, |index, _| Action::ToggleLink(index)),
    (2, |index, _| Action::ToggleData(index)),
    (2, |index, _| Action::ToggleRoom(index)),
    (2, |index, _| Action::BreakStream(index)),
    (2, |_, draw| Action::CrashCoordinator(draw.below(6) as usize)),
];

/// What operators do to a cluster. A new command belongs here.
const OPERATIONS: [(u64, Make); 15] = [
    (1, |_, _| Action::RemoveDeadline),
    (2, |_, _| Action::Elastic),
    (1, |_, draw| Action::Deadline(1 + draw.below(12))),
    (2, |index, _| Action::ToggleSpeed(index)),
    (1, |index, _| Action::ShrinkMemory(index)),
    (8, |_, draw| Action::ResumeFrom(draw.below(8) * 3)),
    (3, |index, _| Action::Order(index)),
    (2, |_, _| Action::Begin),
    (2, |index, _| Action::Dismiss(index)),
    (2, |index, _| Action::PowerOff(index)),
    (2, |index, _| Action::StopAndWait(index)),
    (2, |_, draw| Action::CoordinatorAway(draw.below(20))),
    (3, |_, _| Action::SwitchRun),
    (1, |_, _| Action::StrayCheckpoint),
    (1, |_, _| Action::DeleteUndone),
];

/// What happens to a run with a deadline.
const TIMED: [(u64, Make); 14] = [
    (4, |_, draw| Action::Stall(5 + draw.below(40))),
    (2, |_, draw| Action::MoveClock(draw.below(200).cast_signed() - 40)),
    (2, |_, _| Action::TogglePace),
    (2, |_, draw| Action::Requeue(draw.below(200))),
    (1, |_, _| Action::Extend),
    (3, |index, _| Action::CutPower(index)),
    (2, |_, draw| Action::Deadline(1 + draw.below(4))),
    (2, |_, draw| Action::Deadline(20 + draw.below(100))),
    (1, |_, _| Action::RemoveDeadline),
    (2, |_, draw| Action::CrashCoordinator(draw.below(20) as usize)),
    (1, |index, _| Action::StopAndWait(index)),
    (1, |index, _| Action::KillTrainer(index)),
    (1, |index, _| Action::BreakStream(index)),
    (1, |_, _| Action::Begin),
];

/// What happens to a run that nobody watches, and what its owner does in the morning.
const UNATTENDED: [(u64, Make); 9] = [
    (4, |_, _| Action::ToggleCollapse),
    (2, |_, _| Action::ToggleDivergence),
    (4, |_, draw| Action::Advance(draw.below(2_500))),
    (3, |index, _| Action::Order(index)),
    (3, |_, draw| Action::ResumeFrom(draw.below(10) * 3)),
    (2, |_, draw| Action::CrashCoordinator(draw.below(20) as usize)),
    (1, |_, draw| Action::CoordinatorAway(draw.below(20))),
    (1, |index, _| Action::StopAndWait(index)),
    (1, |index, _| Action::KillDaemon(index)),
];

/// What happens on the first day of a cluster.
const NEGLECTED: [(u64, Make); 7] = [
    // These are enough to reach the last step.
    (2, |_, _| Action::LoseWriter(72)),
    (4, |_, _| Action::LoseWriter(4)),
    (2, |index, _| Action::Dismiss(index)),
    (2, |index, _| Action::PowerOff(index)),
    (3, |_, _| Action::Neglect(Trouble::NoGroupForms)),
    (1, |_, _| Action::Neglect(Trouble::NoData)),
    (3, |_, _| Action::Neglect(Trouble::OneMachineLeft)),
];

pub(crate) fn gpu_fault(draw: &mut RandomStream) -> GpuFault {
    let index = draw.below(256) as u8;
    let all = [
        GpuFault::DeadPort(index),
        GpuFault::NoRdma(index),
        GpuFault::Outage,
        GpuFault::Freeze(index),
    ];
    all[draw.below(4) as usize]
}

pub(crate) fn neglected(draw: &mut RandomStream) -> Action {
    pick(&NEGLECTED, draw)
}

pub(crate) fn unattended(draw: &mut RandomStream) -> Action {
    pick(&UNATTENDED, draw)
}

pub(crate) fn timed(draw: &mut RandomStream) -> Action {
    pick(&TIMED, draw)
}

pub(crate) fn operation(draw: &mut RandomStream) -> Action {
    pick(&OPERATIONS, draw)
}

pub(crate) fn any_disk(draw: &mut RandomStream) -> Disk {
    [Disk::AtOnce, Disk::Slowly, Disk::Not][draw.below(3) as usize]
}

pub(crate) fn chaos(draw: &mut RandomStream) -> Action {
    pick(&CHAOS, draw)
}

pub(crate) fn fault(draw: &mut RandomStream) -> Action {
    pick(&FAULTS, draw)
}

fn pick(table: &[(u64, Make)], draw: &mut RandomStream) -> Action {
    let total = table.iter().map(|(share, _)| share).sum();
    let index = draw.below(256) as u8;
    let mut left = draw.below(total);
    for (share, make) in table {
        if left < *share {
            return make(index, draw);
        }
        left -= share;
    }
    Action::Round
}
