//! Lets a test control the fake trainers, through files in the folder that `M2T_FAKE_CONTROL` names.
//!
//! - `hold`: a step. Trainers wait before it and all later ones until the file is removed, a stop is
//!   requested, or they must quiesce.
//! - `pace`: milliseconds that a step takes for the images of one rank. More images take longer.
//! - `pace-MACHINE:DEVICE`: the same for one device. Trainers report this time as their own, whatever the clock says.
//! - `starved`: while the file exists, devices report half of each step as a wait for data.
//! - `collapsed`: while the file exists, devices report the measures of a collapsed encoder.
//! - `healthy-until`: a step. Devices report healthy measures up to it, and collapsed ones after it.
//! - `not-finite`: a step, which all devices drop.
//! - `fault-MACHINE:DEVICE`: "STEP die", "STEP exit CODE" or "STEP hang". Happens once, before
//!   that step or the next one taken.
//! - `corrupt-MACHINE:DEVICE`: a step. Once, at this step or the next one taken, a bit of the device's state
//!   is flipped.
//! - `away-MACHINE:DEVICE`: while the file exists, the device cannot read its data.
//! - `full-MACHINE`: while the file exists, the devices of the machine cannot write checkpoints.
//! - `ballast`: bytes that are added to each checkpoint.
//! - `gpus`: number of GPUs of the machine. Without this file, the machine has no driver.
//! - `pid-MACHINE:DEVICE`: process id, written by the trainer when it enters a generation.

use std::path::{Path, PathBuf};
use std::process;
use std::time::Duration;

use anyhow::{Context, anyhow};
use m2t_common::quality::{EFFECTIVE_RANK, FEATURE_SPREAD, Measures};
use m2t_common::{DeviceId, Step};
use rustix::process::{Signal, getpid, kill_process};

pub const VARIABLE: &str = "M2T_FAKE_CONTROL";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Kills itself with SIGKILL.
    Die,
    /// Prints a reason on standard error and exits with this code.
    Exit(i32),
    /// Suspends itself with SIGSTOP: only SIGKILL and SIGCONT have an effect.
    Hang,
}

/// The folder with the control files.
#[derive(Clone, Debug)]
pub struct Control(PathBuf);

impl Control {
    pub fn new(folder: impl Into<PathBuf>) -> Self {
        Self(folder.into())
    }

    pub fn from_environment() -> anyhow::Result<Self> {
        let folder =
            std::env::var_os(VARIABLE).ok_or_else(|| anyhow!("set {VARIABLE} to the control folder"))?;
        Ok(Self::new(folder))
    }

    pub fn folder(&self) -> &Path {
        &self.0
    }

    pub fn give_gpus(&self, n_gpus: u32) {
        self.write("gpus", &n_gpus.to_string());
    }

    pub(super) fn n_gpus(&self) -> Option<u32> {
        let text = std::fs::read_to_string(self.0.join("gpus")).ok()?;
        text.trim().parse().ok()
    }

    /// Makes all trainers wait before `step`.
    pub fn hold(&self, step: u64) {
        self.write("hold", &step.to_string());
    }

    pub fn release(&self) {
        // The file may not exist.
        let _ = std::fs::remove_file(self.0.join("hold"));
    }

    pub fn add_ballast(&self, n_bytes: usize) {
        self.write("ballast", &n_bytes.to_string());
    }

    pub(super) fn ballast(&self) -> usize {
        self.number("ballast").unwrap_or(0)
    }

    /// Makes all checkpoints of `machine` fail.
    pub fn fill_disk(&self, machine: &str) {
        self.write(&format!("full-{machine}"), "");
    }

    pub(super) fn require_room(&self, device: &DeviceId) -> anyhow::Result<()> {
        let is_full = self.0.join(format!("full-{}", device.machine)).exists();
        anyhow::ensure!(!is_full, "the test filled the disk");
        Ok(())
    }

    pub fn pace(&self, step: Duration) {
        self.write("pace", &step.as_millis().to_string());
    }

    pub fn pace_of(&self, device: &str, step: Duration) {
        self.write(&format!("pace-{device}"), &step.as_millis().to_string());
    }

    pub fn starve(&self) {
        self.write("starved", "");
    }

    pub fn collapse(&self) {
        self.write("collapsed", "");
    }

    pub fn collapse_after(&self, step: u64) {
        self.write("healthy-until", &step.to_string());
    }

    /// Makes the loss of `step` not finite.
    pub fn diverge(&self, step: u64) {
        self.write("not-finite", &step.to_string());
    }

    pub(super) fn is_starved(&self) -> bool {
        self.0.join("starved").exists()
    }

    pub(super) fn measures(&self, step: Step) -> Measures {
        let [spread, rank] = match self.number("healthy-until") {
            Some(last) if step.0 <= last => [0.5, 50.0],
            None if !self.0.join("collapsed").exists() => return Measures::new(),
            _ => [0.0, 1.0],
        };
        Measures::from([(FEATURE_SPREAD.into(), spread), (EFFECTIVE_RANK.into(), rank)])
    }

    pub(super) fn diverges(&self, step: Step) -> bool {
        self.number("not-finite") == Some(step.0)
    }

    /// Makes the trainer of `device`, such as "a:0", fail once before `step`.
    pub fn fault(&self, device: &str, step: u64, fault: Fault) {
        let fault = match fault {
            Fault::Die => "die".to_owned(),
            Fault::Exit(code) => format!("exit {code}"),
            Fault::Hang => "hang".to_owned(),
        };
        self.write(&format!("fault-{device}"), &format!("{step} {fault}"));
    }

    /// Flips a bit in the state of `device` at `step`, once.
    pub fn corrupt(&self, device: &str, step: u64) {
        self.write(&format!("corrupt-{device}"), &step.to_string());
    }

    /// Takes the data of `device` away before its next step, until [`Control::bring_back`].
    pub fn take_away(&self, device: &str) {
        self.write(&format!("away-{device}"), "");
    }

    pub fn bring_back(&self, device: &str) {
        std::fs::remove_file(self.0.join(format!("away-{device}"))).expect("the data were taken away");
    }

    pub(super) fn has_data(&self, device: &DeviceId) -> bool {
        !self.0.join(format!("away-{device}")).exists()
    }

    pub fn pid(&self, device: &str) -> Option<i32> {
        self.number(&format!("pid-{device}"))
    }

    /// Writes a file atomically, because trainers read it at any time.
    fn write(&self, name: &str, content: &str) {
        let draft = self.0.join(format!(".{name}.{}", process::id()));
        std::fs::write(&draft, content).expect("the control folder can be written");
        std::fs::rename(&draft, self.0.join(name)).expect("the control folder can be written");
    }

    fn number<T: std::str::FromStr>(&self, name: &str) -> Option<T> {
        std::fs::read_to_string(self.0.join(name))
            .ok()?
            .trim()
            .parse()
            .ok()
    }

    pub(super) fn register(&self, device: &DeviceId) {
        self.write(&format!("pid-{device}"), &process::id().to_string());
    }

    pub(super) fn holds(&self, step: Step) -> bool {
        self.number::<u64>("hold").is_some_and(|held| step.0 >= held)
    }

    pub(super) fn rank_duration(&self, device: &DeviceId) -> Duration {
        let own = self.number(&format!("pace-{device}"));
        Duration::from_millis(own.or_else(|| self.number("pace")).unwrap_or(0))
    }

    /// Whether to flip a bit now. Removes the request, so that this happens once.
    pub(super) fn corrupts(&self, device: &DeviceId, step: Step) -> bool {
        let name = format!("corrupt-{device}");
        let is_due = self.number::<u64>(&name).is_some_and(|due| step.0 >= due);
        is_due && std::fs::remove_file(self.0.join(name)).is_ok()
    }

    pub(super) fn suffer(&self, device: &DeviceId, step: Step) -> anyhow::Result<()> {
        let path = self.0.join(format!("fault-{device}"));
        let Ok(text) = std::fs::read_to_string(&path) else {
            return Ok(());
        };
        let mut words = text.split_whitespace();
        let due: u64 = words.next().context("the fault has no step")?.parse()?;
        if step.0 < due {
            return Ok(());
        }
        std::fs::remove_file(&path)?;
        match words.next() {
            Some("die") => kill_process(getpid(), Signal::KILL)?,
            Some("hang") => kill_process(getpid(), Signal::STOP)?,
            Some("exit") => {
                eprintln!("simulated failure before step {step}");
                process::exit(words.next().context("the exit fault has no code")?.parse()?);
            }
            other => anyhow::bail!("unknown fault {other:?}"),
        }
        Ok(())
    }
}
