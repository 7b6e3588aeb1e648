//! Draws the faults of a chaos run, as a pure function of the seed.
//!
//! Each kind of fault occurs once before any occurs again. A machine or the coordinator has only one fault at
//! a time. At least one machine has none, because otherwise no device would keep the state in memory, and
//! steps would be lost.

use std::time::Duration;

use m2t_common::recipe::random::RandomStream;

pub(super) struct FleetShape {
    /// Includes the spare, which is the last one and does not run at first.
    pub(super) n_machines: usize,
    /// Whether machines can be disconnected from the network.
    pub(super) has_cables: bool,
    /// Whether the data folder can be taken away. Fake trainers read no images.
    pub(super) has_images: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FaultKind {
    KillTrainer,
    KillDaemon,
    /// Suspends one trainer with SIGSTOP.
    StopTrainer,
    /// Suspends a daemon with SIGSTOP.
    StopDaemon,
    Cut,
    Drain,
    /// Adds the spare machine for a while.
    Spare,
    KillCoordinator,
    Pause,
    /// Fills, breaks or slows down the disk of the output folder.
    Disk,
    /// Takes the data folder away from all machines.
    Data,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Fault {
    /// Time since the first step.
    pub(super) at: Duration,
    pub(super) kind: FaultKind,
    /// Index of the machine; 0 for faults of the coordinator.
    pub(super) machine: usize,
    /// Index of the trainer, modulo the machine's number of trainers.
    pub(super) trainer: usize,
    pub(super) lasts: Duration,
}

/// All faults of a run, in order of time.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct FaultPlan(pub(super) Vec<Fault>);

/// Time to recover from a fault before the next one.
const RESPITE: Duration = Duration::from_millis(1500);
/// Time for which `m2t drain` needs the coordinator.
const ORDER: Duration = Duration::from_secs(1);

impl FaultKind {
    const ALL: [Self; 11] = [
        Self::KillTrainer,
        Self::KillDaemon,
        Self::StopTrainer,
        Self::StopDaemon,
        Self::Cut,
        Self::Drain,
        Self::Spare,
        Self::KillCoordinator,
        Self::Pause,
        Self::Disk,
        Self::Data,
    ];

    /// Returns the key in the report.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::KillTrainer => "kill_trainer",
            Self::KillDaemon => "kill_daemon",
            Self::StopTrainer => "stop_trainer",
            Self::StopDaemon => "stop_daemon",
            Self::Cut => "cut",
            Self::Drain => "drain",
            Self::Spare => "spare",
            Self::KillCoordinator => "kill_coordinator",
            Self::Pause => "pause",
            Self::Disk => "disk",
            Self::Data => "data",
        }
    }
}

impl FaultPlan {
    /// Draws `n_faults` faults over `time`. Omits those that would not end in time.
    pub(super) fn draw(seed: u64, time: Duration, n_faults: u32, shape: &FleetShape) -> Self {
        let mut stream = RandomStream::new("chaos", &[seed]);
        let mut bag: Vec<FaultKind> = Vec::new();
        let mut free = Free {
            machines: vec![Duration::ZERO; shape.n_machines],
            coordinator: Duration::ZERO,
        };
        let mut faults = Vec::new();
        for i in 0..n_faults {
            if bag.is_empty() {
                bag = FaultKind::ALL.to_vec();
                bag.retain(|kind| match kind {
                    FaultKind::Cut => shape.has_cables,
                    FaultKind::Data => shape.has_images,
                    _ => true,
                });
                stream.shuffle(&mut bag);
            }
            let kind = bag.pop().expect("it was just filled");
            let share = (f64::from(i) + stream.unit()) / f64::from(n_faults);
            let fault = Fault {
                at: time.mul_f64(share),
                kind,
                machine: match kind {
                    FaultKind::Spare => shape.n_machines - 1,
                    kind if !is_of_machine(kind) => 0,
                    _ => stream.below(shape.n_machines as u64 - 1) as usize,
                },
                trainer: stream.below(1 << 16) as usize,
                lasts: Duration::from_secs_f64(stream.uniform(0.3, 5.0)),
            };
            let fault = free.find_room(fault);
            if fault.at + fault.lasts <= time {
                free.occupy(&fault);
                faults.push(fault);
            }
        }
        faults.sort_by_key(|fault| fault.at);
        Self(faults)
    }
}

/// Time from which the next fault is allowed, for each machine and the coordinator.
struct Free {
    machines: Vec<Duration>,
    coordinator: Duration,
}

impl Free {
    fn find_room(&self, mut fault: Fault) -> Fault {
        if needs_coordinator(fault.kind) {
            fault.at = fault.at.max(self.coordinator);
        }
        if is_of_machine(fault.kind) {
            fault.at = fault.at.max(self.machines[fault.machine]);
            // The spare does not count as a machine without faults, because it comes and goes.
            let others = self.machines[..self.machines.len() - 1].iter().enumerate();
            let peaceful = others.filter(|(i, _)| *i != fault.machine).map(|(_, free)| *free);
            fault.at = fault.at.max(peaceful.min().unwrap_or_default());
        }
        fault
    }

    fn occupy(&mut self, fault: &Fault) {
        let over = fault.at + fault.lasts + RESPITE;
        match fault.kind {
            FaultKind::Drain => self.coordinator = fault.at + ORDER,
            kind if !is_of_machine(kind) => self.coordinator = over,
            _ => {}
        }
        if is_of_machine(fault.kind) {
            self.machines[fault.machine] = over;
        }
    }
}

fn needs_coordinator(kind: FaultKind) -> bool {
    kind == FaultKind::Drain || !is_of_machine(kind)
}

fn is_of_machine(kind: FaultKind) -> bool {
    !matches!(
        kind,
        FaultKind::KillCoordinator | FaultKind::Pause | FaultKind::Disk | FaultKind::Data
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);
    const FOUR: FleetShape = FleetShape {
        n_machines: 4,
        has_cables: true,
        has_images: true,
    };

    #[test]
    fn a_seed_draws_the_same_plan_again_and_another_draws_another() {
        assert_eq!(
            FaultPlan::draw(7, HOUR, 600, &FOUR),
            FaultPlan::draw(7, HOUR, 600, &FOUR)
        );
        assert_ne!(
            FaultPlan::draw(7, HOUR, 600, &FOUR),
            FaultPlan::draw(8, HOUR, 600, &FOUR)
        );
    }

    #[test]
    fn every_kind_comes_up_and_a_cut_only_where_there_are_cables() {
        let minute = Duration::from_secs(60);
        let kinds = |has_cables| {
            let shape = FleetShape {
                n_machines: 4,
                has_cables,
                has_images: true,
            };
            let plan = FaultPlan::draw(1, minute * 10, 100, &shape);
            let mut kinds: Vec<FaultKind> = plan.0.iter().map(|fault| fault.kind).collect();
            kinds.sort_unstable();
            kinds.dedup();
            kinds
        };
        assert_eq!(kinds(true), FaultKind::ALL);
        assert!(!kinds(false).contains(&FaultKind::Cut));
    }

    #[test]
    fn a_machine_suffers_one_fault_at_a_time_and_one_machine_has_peace() {
        for seed in 0..50 {
            let plan = FaultPlan::draw(seed, HOUR, 1800, &FOUR).0;
            assert!(plan.len() > 1000, "{}", plan.len());
            assert!(plan.is_sorted_by_key(|fault| fault.at));
            for (i, fault) in plan
                .iter()
                .enumerate()
                .filter(|(_, fault)| is_of_machine(fault.kind))
            {
                let before = plan[..i].iter().filter(|other| is_of_machine(other.kind));
                let mut busy: Vec<usize> = before
                    .filter(|other| other.at + other.lasts > fault.at)
                    .map(|other| other.machine)
                    .collect();
                assert!(!busy.contains(&fault.machine), "seed {seed}: {fault:?}");
                busy.push(fault.machine);
                assert!(
                    (0..3).any(|machine| !busy.contains(&machine)),
                    "seed {seed}: {fault:?}"
                );
            }
        }
    }
}
