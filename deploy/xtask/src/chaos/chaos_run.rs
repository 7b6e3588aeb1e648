//! The run under faults: injects and undoes the faults of the plan, until the run ends.
//!
//! The run may refuse a command for good reasons, such as the drain of a machine that has just lost its
//! connection. Such commands are counted as refused, not as faults. `faults.log` records what was done.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};

use super::Chaos;
use super::fleet::{CommandOutcome, DataPlace, Fleet, folder};
use super::load::{Load, Watch};
use super::plan::{Fault, FaultKind, FaultPlan};
use super::setting::Pace;
use crate::fleet::in_short;
use crate::fleet::machines::Machines;
use crate::fleet::steps::Steps;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Time without a step after which the chaos run fails.
const STALL_TIMEOUT: Duration = Duration::from_secs(90);
/// What `tests/testbed/bad_disk.c` can do to a disk.
const DISK_FAULTS: [&str; 4] = ["full", "failing", "read-only", "slow 1500"];
/// Time until a refused `m2t resume` is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(500);

pub(super) struct ChaosOutcome {
    /// Time from the first step to the end of the run.
    pub(super) took: Duration,
    pub(super) output: PathBuf,
    pub(super) faults: BTreeMap<&'static str, u32>,
    pub(super) refused: u32,
    pub(super) steps_lost: u64,
    pub(super) load: Load,
}

pub(super) fn run(
    chaos: &Chaos<'_>,
    plan: &FaultPlan,
    n_steps: u64,
    machines: Option<Machines>,
) -> Result<ChaosOutcome> {
    chaos.setting.set_pace(&chaos.work, Pace::Chaos)?;
    let places = &chaos.setting.machines;
    let folder = folder(chaos, "chaos");
    let mut fleet = Fleet::start(chaos, folder.clone(), n_steps, places, machines)?;
    for i in 0..places.len() - 1 {
        fleet.start_daemon(i)?;
    }
    let log = folder.join("faults.log");
    let mut course = ChaosRun {
        chaos,
        steps: Steps::follow(fleet.output().join("metrics.jsonl")),
        fleet,
        watch: Watch::default(),
        due: BTreeMap::new(),
        n_due: 0,
        began: Instant::now(),
        log: File::create(&log).with_context(|| format!("cannot write {}", log.display()))?,
        faults: BTreeMap::new(),
        refused: 0,
    };
    while course.steps.last().is_none() {
        ensure!(!course.look()?, "the run ended before its first step");
    }
    course.began = Instant::now();
    for fault in &plan.0 {
        course.plan(fault.at, Action::Begin(*fault));
    }
    course.go_on()?;
    Ok(ChaosOutcome {
        took: course.began.elapsed(),
        output: course.fleet.output(),
        faults: course.faults,
        refused: course.refused,
        steps_lost: course.steps.done_again(),
        load: course.watch.load(),
    })
}

enum Action {
    Begin(Fault),
    Undo(Undo),
}

/// The action that ends a fault, with the index of the machine.
enum Undo {
    StartDaemon(usize),
    ContinueDaemon(usize),
    ContinueTrainer(usize, Pid),
    Heal(usize),
    /// Restarts the daemon of a drained machine.
    Return(usize),
    /// Ends the daemon of the spare machine with SIGTERM.
    Dismiss(usize),
    StartCoordinator,
    Resume,
    RepairDisk,
    ReturnData,
}

struct ChaosRun<'a> {
    chaos: &'a Chaos<'a>,
    fleet: Fleet<'a>,
    steps: Steps,
    watch: Watch,
    /// Actions by due time. A number distinguishes those that are due at the same time.
    due: BTreeMap<(Duration, u32), Action>,
    n_due: u32,
    began: Instant,
    log: File,
    faults: BTreeMap<&'static str, u32>,
    refused: u32,
}

impl ChaosRun<'_> {
    fn go_on(&mut self) -> Result<()> {
        while !self.look()? {
            while let Some(entry) = self.due.first_entry()
                && entry.key().0 <= self.began.elapsed()
            {
                match entry.remove() {
                    Action::Begin(fault) => self.begin(&fault)?,
                    Action::Undo(undo) => self.undo(&undo)?,
                }
            }
        }
        Ok(())
    }

    /// Checks all processes, and waits for `POLL_INTERVAL`. Returns whether the run has finished.
    fn look(&mut self) -> Result<bool> {
        self.chaos.interrupt.check()?;
        self.steps.look()?;
        self.watch.look(self.fleet.coordinator_id());
        if let Some(status) = self.fleet.coordinator_ended()? {
            let log = self.fleet.coordinator_log();
            ensure!(
                status.success(),
                "the coordinator failed ({status}); its log is {}",
                log.display()
            );
            self.steps.look()?;
            return Ok(true);
        }
        self.fleet.look_at_daemons()?;
        let alive = self.steps.last().map_or(self.began, |seen| seen.at);
        if alive.elapsed() > STALL_TIMEOUT {
            let status = self.fleet.status();
            bail!(
                "no step for {} s; {}",
                STALL_TIMEOUT.as_secs(),
                in_short(status.as_ref())
            );
        }
        std::thread::sleep(POLL_INTERVAL);
        Ok(false)
    }

    fn plan(&mut self, at: Duration, action: Action) {
        self.n_due += 1;
        self.due.insert((at, self.n_due), action);
    }

    fn begin(&mut self, fault: &Fault) -> Result<()> {
        let name = self.name(fault);
        match self.inject(fault)? {
            Ok(undo) => {
                *self.faults.entry(fault.kind.name()).or_default() += 1;
                self.note(&format!("{name} for {:.1} s", fault.lasts.as_secs_f64()))?;
                if let Some(undo) = undo {
                    self.plan(self.began.elapsed() + fault.lasts, Action::Undo(undo));
                }
            }
            Err(why) => {
                self.refused += 1;
                self.note(&format!("refused: {name}: {why}"))?;
            }
        }
        Ok(())
    }

    /// Injects a fault. Returns how to undo it, or the reason why it is impossible now.
    fn inject(&mut self, fault: &Fault) -> Result<Result<Option<Undo>, String>> {
        let i = fault.machine;
        let undo = match fault.kind {
            FaultKind::KillTrainer | FaultKind::StopTrainer => {
                let trainers = self
                    .fleet
                    .daemon(i)
                    .map(crate::fleet::member::Member::children)
                    .unwrap_or_default();
                if trainers.is_empty() {
                    return Ok(Err("the machine has no trainer".to_owned()));
                }
                let trainer = trainers[fault.trainer % trainers.len()];
                let is_kill = fault.kind == FaultKind::KillTrainer;
                // Fails if the trainer has ended in the meantime.
                let _ = kill_process(trainer, if is_kill { Signal::KILL } else { Signal::STOP });
                (!is_kill).then_some(Undo::ContinueTrainer(i, trainer))
            }
            FaultKind::KillDaemon => {
                self.fleet.kill_daemon(i)?;
                Some(Undo::StartDaemon(i))
            }
            FaultKind::StopDaemon => {
                self.signal(i, Signal::STOP)?;
                Some(Undo::ContinueDaemon(i))
            }
            FaultKind::Cut => {
                self.fleet.cut(i)?;
                Some(Undo::Heal(i))
            }
            FaultKind::Drain => {
                let machine = self.chaos.setting.machines[i].name.as_str();
                if let CommandOutcome::Refused(why) = self.fleet.run_command(&["drain", machine])? {
                    return Ok(Err(why));
                }
                self.fleet.expect_leave(i);
                Some(Undo::Return(i))
            }
            FaultKind::Spare => {
                self.fleet.start_daemon(i)?;
                Some(Undo::Dismiss(i))
            }
            FaultKind::KillCoordinator => {
                self.fleet.kill_coordinator();
                Some(Undo::StartCoordinator)
            }
            FaultKind::Pause => {
                if let CommandOutcome::Refused(why) = self.fleet.run_command(&["pause"])? {
                    return Ok(Err(why));
                }
                Some(Undo::Resume)
            }
            FaultKind::Disk => {
                self.fleet
                    .break_disk(DISK_FAULTS[fault.trainer % DISK_FAULTS.len()])?;
                Some(Undo::RepairDisk)
            }
            FaultKind::Data => {
                self.fleet.move_data(DataPlace::Away)?;
                Some(Undo::ReturnData)
            }
        };
        Ok(Ok(undo))
    }

    fn undo(&mut self, undo: &Undo) -> Result<()> {
        match *undo {
            Undo::StartDaemon(i) => self.fleet.start_daemon(i)?,
            Undo::ContinueDaemon(i) => self.signal(i, Signal::CONT)?,
            Undo::ContinueTrainer(i, trainer) => {
                // The trainer may have ended, and another process may have its id now.
                let is_there = |daemon: &crate::fleet::member::Member| daemon.children().contains(&trainer);
                if self.fleet.daemon(i).is_some_and(is_there) {
                    let _ = kill_process(trainer, Signal::CONT);
                }
            }
            Undo::Heal(i) => self.fleet.heal(i)?,
            Undo::Return(i) => {
                if self.fleet.is_leaving(i) {
                    self.note(&format!("m{i} has not left yet; killing its daemon"))?;
                }
                self.fleet.start_daemon(i)?;
            }
            Undo::Dismiss(i) => {
                self.signal(i, Signal::TERM)?;
                self.fleet.expect_leave(i);
            }
            Undo::StartCoordinator => self.fleet.start_coordinator()?,
            Undo::RepairDisk => self.fleet.repair_disk()?,
            Undo::ReturnData => self.fleet.move_data(DataPlace::Mounted)?,
            Undo::Resume => {
                if let CommandOutcome::Refused(why) = self.fleet.run_command(&["resume"])? {
                    self.note(&format!("cannot resume yet: {why}"))?;
                    self.plan(self.began.elapsed() + RETRY_DELAY, Action::Undo(Undo::Resume));
                }
            }
        }
        Ok(())
    }

    fn signal(&self, i: usize, signal: Signal) -> Result<()> {
        match self.fleet.daemon(i) {
            Some(daemon) => daemon.signal(signal),
            None => Ok(()),
        }
    }

    fn name(&self, fault: &Fault) -> String {
        let kind = fault.kind.name();
        match fault.kind {
            FaultKind::KillCoordinator | FaultKind::Pause | FaultKind::Disk | FaultKind::Data => {
                kind.to_owned()
            }
            _ => format!("{kind} {}", self.chaos.setting.machines[fault.machine].name),
        }
    }

    fn note(&mut self, what: &str) -> Result<()> {
        let step = self.steps.last().map_or(0, |seen| seen.step);
        let line = format!(
            "{:7.2} s, step {step}: {what}",
            self.began.elapsed().as_secs_f64()
        );
        eprintln!("{line}");
        writeln!(self.log, "{line}").context("cannot write faults.log")
    }
}
