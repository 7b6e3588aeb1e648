//! The processes of a chaos run: a coordinator and its daemons.
//!
//! [`Fleet`] kills them when it is dropped. It restarts nothing by itself.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};

use anyhow::{Context, Result, bail};
use m2t_common::status::Status;
use rustix::process::Signal;

use super::Chaos;
use super::setting::{MachineSpec, control};
use crate::fleet::machines::Machines;
use crate::fleet::member::{Member, listening_address, placed};

const COORDINATOR: &str = "coordinator";
const BAD_DISK: &str = "bad_disk.so";

pub(super) struct Fleet<'a> {
    chaos: &'a Chaos<'a>,
    folder: PathBuf,
    address: String,
    coordinator: Option<Member>,
    /// In the order of `places`.
    slots: Vec<MachineSlot>,
    places: &'a [MachineSpec],
    // Dropped last, because the processes in the namespaces must end first.
    machines: Option<Machines>,
}

enum MachineSlot {
    Empty,
    Runs(Member),
    /// Killed. Dropping `_remains` would also kill the trainers, but they must end by themselves.
    Dead {
        _remains: Member,
    },
    /// Drained, or stopped with SIGTERM.
    Leaves(Member),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DataPlace {
    Mounted,
    Away,
}

pub(super) enum CommandOutcome {
    Accepted,
    Refused(String),
}

impl<'a> Fleet<'a> {
    pub(super) fn start(
        chaos: &'a Chaos<'a>,
        folder: PathBuf,
        n_steps: u64,
        places: &'a [MachineSpec],
        machines: Option<Machines>,
    ) -> Result<Self> {
        let cannot = || format!("cannot write {}", folder.display());
        fs::create_dir_all(&folder).with_context(cannot)?;
        fs::write(folder.join("chaos.toml"), chaos.setting.experiment(n_steps)).with_context(cannot)?;
        let mut fleet = Self {
            chaos,
            address: machines
                .as_ref()
                .map_or_else(|| "127.0.0.1:0".to_owned(), |_| Machines::listen()),
            coordinator: None,
            slots: places.iter().map(|_| MachineSlot::Empty).collect(),
            places,
            folder,
            machines,
        };
        fleet.start_coordinator()?;
        fleet.address = listening_address(chaos.interrupt, &fleet.coordinator_log())?;
        Ok(fleet)
    }

    pub(super) fn output(&self) -> PathBuf {
        self.folder.join("output")
    }

    pub(super) fn coordinator_log(&self) -> PathBuf {
        self.folder.join(format!("{COORDINATOR}.log"))
    }

    pub(super) fn status(&self) -> Option<Status> {
        let mut command = self.chaos.program("m2t");
        command.args(["status", "--json", "--coordinator", &self.address]);
        let mut command = placed(COORDINATOR, command, self.machines.as_ref());
        serde_json::from_slice(&command.output().ok()?.stdout).ok()
    }

    /// Starts the coordinator. A restarted one keeps its address.
    pub(super) fn start_coordinator(&mut self) -> Result<()> {
        let world = self.chaos.setting.world.to_string();
        let mut command = self.chaos.program("m2t-coordinator");
        command.args([
            "--world",
            &world,
            "--start-devices",
            "1",
            "--listen",
            &self.address,
        ]);
        command
            .arg("--experiment")
            .arg(self.folder.join("chaos.toml"))
            .arg("--data")
            .arg(self.chaos.work.join("data/train"))
            .arg("--output")
            .arg(self.output())
            .env("LD_PRELOAD", self.chaos.work.join(BAD_DISK))
            .env("BAD_DISK", self.output())
            .env("BAD_DISK_FAULT", self.disk_fault());
        self.coordinator = Some(Member::start(
            COORDINATOR,
            &self.folder,
            command,
            self.machines.as_ref(),
        )?);
        Ok(())
    }

    fn disk_fault(&self) -> PathBuf {
        self.folder.join("disk-fault")
    }

    /// Gives the coordinator a bad disk. `fault` is a line for `tests/testbed/bad_disk.c`.
    pub(super) fn break_disk(&self, fault: &str) -> Result<()> {
        fs::write(self.disk_fault(), fault).context("cannot write the fault of the disk")
    }

    pub(super) fn repair_disk(&self) -> Result<()> {
        fs::remove_file(self.disk_fault()).context("cannot remove the fault of the disk")
    }

    /// Moves the images, as if their file server were away or back.
    pub(super) fn move_data(&self, to: DataPlace) -> Result<()> {
        let data = self.chaos.work.join("data");
        let (mounted, away) = (data.join("train"), data.join("away"));
        let moved = match to {
            DataPlace::Away => fs::rename(mounted, away),
            DataPlace::Mounted => fs::rename(away, mounted),
        };
        moved.with_context(|| format!("cannot move the images in {}", data.display()))
    }

    /// Kills the coordinator by dropping it.
    pub(super) fn kill_coordinator(&mut self) {
        self.coordinator = None;
    }

    pub(super) fn coordinator_id(&self) -> Option<u32> {
        self.coordinator.as_ref().map(Member::id)
    }

    pub(super) fn coordinator_ended(&mut self) -> Result<Option<ExitStatus>> {
        match &mut self.coordinator {
            Some(coordinator) => coordinator.ended(),
            None => Ok(None),
        }
    }

    /// Starts the daemon of a machine, after killing what is left of the previous one.
    pub(super) fn start_daemon(&mut self, i: usize) -> Result<()> {
        self.slots[i] = MachineSlot::Empty;
        let place = &self.places[i];
        let mut command = self.chaos.program("m2t-worker");
        command.args(["--coordinator", &self.address, "--name", &place.name]);
        command.args(["--devices", &format!("cpu:{}", place.n_devices)]);
        if self.chaos.setting.fake {
            command
                .arg("--trainer")
                .arg(self.chaos.workspace.program("m2t-fake-trainer"))
                .env("M2T_FAKE_CONTROL", control(&self.chaos.work));
        }
        let daemon = Member::start(&place.name, &self.folder, command, self.machines.as_ref())?;
        self.slots[i] = MachineSlot::Runs(daemon);
        Ok(())
    }

    /// Returns the daemon of a machine, unless it was killed or is leaving.
    pub(super) fn daemon(&self, i: usize) -> Option<&Member> {
        match &self.slots[i] {
            MachineSlot::Runs(daemon) => Some(daemon),
            MachineSlot::Empty | MachineSlot::Dead { .. } | MachineSlot::Leaves(_) => None,
        }
    }

    /// Kills only the daemon. Its trainers must end by themselves.
    pub(super) fn kill_daemon(&mut self, i: usize) -> Result<()> {
        let slot = std::mem::replace(&mut self.slots[i], MachineSlot::Empty);
        self.slots[i] = match slot {
            MachineSlot::Runs(daemon) => {
                daemon.signal(Signal::KILL)?;
                MachineSlot::Dead { _remains: daemon }
            }
            other => other,
        };
        Ok(())
    }

    /// Marks a daemon as leaving, so that its end is not an error.
    pub(super) fn expect_leave(&mut self, i: usize) {
        let slot = std::mem::replace(&mut self.slots[i], MachineSlot::Empty);
        self.slots[i] = match slot {
            MachineSlot::Runs(daemon) => MachineSlot::Leaves(daemon),
            other => other,
        };
    }

    pub(super) fn is_leaving(&self, i: usize) -> bool {
        matches!(self.slots[i], MachineSlot::Leaves(_))
    }

    /// Clears the slots of daemons that have ended. Fails if one ended with an error and was not leaving.
    pub(super) fn look_at_daemons(&mut self) -> Result<()> {
        for (slot, place) in self.slots.iter_mut().zip(self.places) {
            let (MachineSlot::Runs(daemon) | MachineSlot::Leaves(daemon)) = slot else {
                continue;
            };
            let Some(status) = daemon.ended()? else { continue };
            // Success means that the run is over: the coordinator releases all daemons before it exits.
            if matches!(slot, MachineSlot::Runs(_)) && !status.success() {
                bail!(
                    "the daemon of machine {} failed ({status}); its log is {}",
                    place.name,
                    self.folder.join(format!("{}.log", place.name)).display()
                );
            }
            *slot = MachineSlot::Empty;
        }
        Ok(())
    }

    pub(super) fn cut(&self, i: usize) -> Result<()> {
        self.cables().cut(&self.places[i].name)
    }

    pub(super) fn heal(&self, i: usize) -> Result<()> {
        self.cables().heal(&self.places[i].name)
    }

    pub(super) fn run_command(&self, order: &[&str]) -> Result<CommandOutcome> {
        let mut command = self.chaos.program("m2t");
        command.args(order).args(["--coordinator", &self.address]);
        let output = placed(COORDINATOR, command, self.machines.as_ref())
            .output()
            .context("cannot run m2t")?;
        if output.status.success() {
            return Ok(CommandOutcome::Accepted);
        }
        let said = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        Ok(CommandOutcome::Refused(said))
    }

    fn cables(&self) -> &Machines {
        self.machines
            .as_ref()
            .expect("cuts are drawn only where there are namespaces")
    }
}

/// Compiles the library that gives a program a bad disk.
pub(super) fn make_bad_disk(chaos: &Chaos<'_>) -> Result<()> {
    let source = chaos.workspace.root.join("tests/testbed/bad_disk.c");
    let mut compile = Command::new("cc");
    compile
        .args(["-shared", "-fPIC", "-O1"])
        .arg(&source)
        .args(["-ldl", "-o"])
        .arg(chaos.work.join(BAD_DISK));
    let status = compile.status().context("cannot run cc, the C compiler")?;
    anyhow::ensure!(status.success(), "cc cannot compile {}", source.display());
    Ok(())
}

pub(super) fn folder(chaos: &Chaos<'_>, name: &str) -> PathBuf {
    Path::join(&chaos.work, name)
}
