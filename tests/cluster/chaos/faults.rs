//! The run under faults: injects the faults of a plan, and ends each after its time.
//!
//! The run recovers by itself. This module does only what an operator or a service manager would do, such as restarting
//! a killed daemon. The run may refuse a command for good reasons, such as the drain of a machine that has just lost
//! its connection. Such commands count as refused, not as faults.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use testbed::{BadDisk, Cluster, DiskFault, Sharing, Steps, signal, wait_for};

use super::load::Watch;
use super::plan::{Fault, FaultKind, FaultPlan};

const POLL_INTERVAL: Duration = Duration::from_millis(10);
const STALL_TIMEOUT: Duration = Duration::from_secs(90);
const DISK_FAULTS: [DiskFault; 4] = [
    DiskFault::Full,
    DiskFault::Failing,
    DiskFault::ReadOnly,
    DiskFault::Slow(1500),
];
/// Steps that must follow the last fault.
const STEPS_AFTER: u64 = 5;

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Sharers {
    All,
    /// Every other daemon that is started
    Some,
    None,
}

pub(super) struct ChaosRun {
    pub(super) cluster: Cluster,
    pub(super) steps: Steps,
    pub(super) load: Watch,
    pub(super) faults: BTreeMap<&'static str, u32>,
    pub(super) n_refused: u32,
    /// Time without a step after which the run fails.
    pub(super) stall_timeout: Duration,
    pub(super) data: PathBuf,
    pub(super) disk: BadDisk,
    devices_by_machine: Vec<u32>,
    /// Machines whose daemons must be running.
    running: BTreeSet<usize>,
    has_coordinator: bool,
    sharers: Sharers,
}

impl ChaosRun {
    /// Starts all machines but the last, and waits for the first step.
    pub(super) fn start(
        mut cluster: Cluster,
        devices_by_machine: Vec<u32>,
        sharers: Sharers,
        data: PathBuf,
    ) -> Self {
        let disk = cluster.with_bad_disk();
        cluster.start_coordinator();
        let mut run = Self {
            steps: cluster.steps(),
            cluster,
            load: Watch::default(),
            faults: BTreeMap::new(),
            n_refused: 0,
            stall_timeout: STALL_TIMEOUT,
            devices_by_machine,
            data,
            disk,
            running: BTreeSet::new(),
            has_coordinator: true,
            sharers,
        };
        for machine in 0..run.devices_by_machine.len() - 1 {
            run.start_daemon(machine);
        }
        run.steps.wait_for("the first step", Steps::last);
        run
    }

    pub(super) fn suffer(&mut self, plan: &FaultPlan) {
        let edges = |(i, fault): (usize, &Fault)| [(fault.at, i), (fault.at + fault.lasts, i)];
        let schedule: BTreeSet<_> = plan.0.iter().enumerate().flat_map(edges).collect();
        let (mut before, mut active) = (Duration::ZERO, BTreeSet::new());
        for (at, i) in schedule {
            // The plan's clock stands still during an action, so that a slow one shortens no fault and no respite.
            let due = Instant::now() + (at - std::mem::replace(&mut before, at));
            while Instant::now() < due {
                self.look();
            }
            let fault = &plan.0[i];
            if active.remove(&i) {
                self.end(fault);
            } else if at == fault.at {
                eprintln!("step {}: {fault:.1?}", self.look());
                match self.inject(fault) {
                    Ok(()) => {
                        *self.faults.entry(fault.kind.name()).or_default() += 1;
                        active.insert(i);
                    }
                    Err(reason) => {
                        eprintln!("refused: {reason}");
                        self.n_refused += 1;
                    }
                }
            }
        }
    }

    pub(super) fn train_on(&mut self) {
        let last = self.look() + STEPS_AFTER;
        while self.look() < last {}
    }

    /// Stops the run after some more steps, and returns its number of steps.
    pub(super) fn stop(&mut self) -> u64 {
        self.train_on();
        self.cluster.order(&["stop"]).unwrap();
        self.cluster.coordinator().expect_exit(4);
        self.steps.look().unwrap();
        self.steps.last().unwrap().step
    }

    /// Waits for a moment, checks all processes, and returns the last step.
    pub(super) fn look(&mut self) -> u64 {
        std::thread::sleep(POLL_INTERVAL);
        if self.has_coordinator {
            assert_eq!(self.cluster.coordinator().ended(), None, "the coordinator exited");
            self.load.look(self.cluster.coordinator().pid().cast_unsigned());
        }
        for name in self.running.iter().copied().map(name) {
            assert_eq!(
                self.cluster.daemon(&name).ended(),
                None,
                "the daemon of {name} exited"
            );
        }
        self.steps.look().unwrap();
        let last = self.steps.last().unwrap();
        assert!(
            last.at.elapsed() < self.stall_timeout,
            "the run makes no progress: {:#?}",
            self.cluster.status()
        );
        last.step
    }

    /// Returns the reason if the fault is impossible now.
    fn inject(&mut self, fault: &Fault) -> Result<(), String> {
        let name = name(fault.machine);
        match fault.kind {
            FaultKind::KillTrainer => signal(self.trainer(fault)?, Signal::KILL),
            FaultKind::StopTrainer => signal(self.trainer(fault)?, Signal::STOP),
            FaultKind::KillDaemon => {
                self.cluster.daemon(&name).kill();
                self.running.remove(&fault.machine);
            }
            FaultKind::StopDaemon => self.cluster.daemon(&name).signal(Signal::STOP),
            FaultKind::Cut => self.cluster.network().cut(fault.machine),
            FaultKind::Drain => {
                self.cluster.order(&["drain", &name])?;
                self.running.remove(&fault.machine);
            }
            FaultKind::Spare => self.start_daemon(fault.machine),
            FaultKind::KillCoordinator => {
                self.cluster.coordinator().kill();
                self.has_coordinator = false;
            }
            FaultKind::Pause => self.cluster.order(&["pause"])?,
            FaultKind::Disk => self.disk.fail(DISK_FAULTS[fault.trainer % DISK_FAULTS.len()]),
            FaultKind::Data => self.take_data_away(),
        }
        Ok(())
    }

    fn end(&mut self, fault: &Fault) {
        let name = name(fault.machine);
        match fault.kind {
            FaultKind::KillTrainer => {}
            FaultKind::StopTrainer => {
                for trainer in self.cluster.daemon(&name).children() {
                    signal(trainer, Signal::CONT);
                }
            }
            FaultKind::KillDaemon | FaultKind::Drain => self.start_daemon(fault.machine),
            FaultKind::StopDaemon => self.cluster.daemon(&name).signal(Signal::CONT),
            FaultKind::Cut => self.cluster.network().heal(fault.machine),
            FaultKind::Spare => {
                self.cluster.daemon(&name).signal(Signal::TERM);
                self.running.remove(&fault.machine);
            }
            FaultKind::KillCoordinator => {
                self.cluster.start_coordinator();
                self.has_coordinator = true;
            }
            FaultKind::Pause => wait_for("the end of the pause", || self.cluster.order(&["resume"]).ok()),
            FaultKind::Disk => self.disk.repair(),
            FaultKind::Data => self.bring_data_back(),
        }
    }

    /// Returns the number of devices of the machines that run.
    pub(super) fn n_devices(&self) -> usize {
        self.running
            .iter()
            .map(|&machine| self.devices_by_machine[machine] as usize)
            .sum()
    }

    pub(super) fn take_data_away(&self) {
        std::fs::rename(&self.data, self.data.with_extension("away")).unwrap();
    }

    pub(super) fn bring_data_back(&self) {
        std::fs::rename(self.data.with_extension("away"), &self.data).unwrap();
    }

    fn trainer(&mut self, fault: &Fault) -> Result<i32, &'static str> {
        let trainers = self.cluster.daemon(&name(fault.machine)).children();
        let index = fault
            .trainer
            .checked_rem(trainers.len())
            .ok_or("the machine has no trainer")?;
        Ok(trainers[index])
    }

    /// Kills the machine's daemon first, if it has not left yet.
    fn start_daemon(&mut self, machine: usize) {
        self.cluster.forget_daemon(&name(machine));
        self.cluster.sharing = match (self.sharers, self.cluster.sharing) {
            (Sharers::All, _) | (Sharers::Some, Sharing::Spool) => Sharing::Shared,
            (Sharers::None | Sharers::Some, _) => Sharing::Spool,
        };
        self.cluster.start_daemon(
            &name(machine),
            &format!("cpu:{}", self.devices_by_machine[machine]),
        );
        self.running.insert(machine);
    }
}

pub(super) fn name(machine: usize) -> String {
    format!("m{machine}")
}
