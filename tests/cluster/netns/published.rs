//! The two commands of the README on four machines that share a home and a working folder.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use m2t_common::protocol::status::{PhaseName, Status};
use tempfile::TempDir;
use testbed::fake::{CONTROL_VARIABLE, Control};
use testbed::{Binaries, Network, PATIENCE, Process, pretend_data};

use super::n_training;

pub(super) struct Site {
    pub(super) network: Network,
    folder: TempDir,
}

impl Site {
    /// Installs the programs, with `trainer` as `m2t-trainer`.
    pub(super) fn new(trainer: &str) -> Option<Self> {
        let network = Network::new(4)?;
        let folder = tempfile::tempdir().unwrap();
        let path = |name| folder.path().join(name);
        for name in ["bin", "home", "work/data", "control"] {
            std::fs::create_dir_all(path(name)).unwrap();
        }
        // The daemon looks for the trainer beside its own file, so a link to it would not do.
        std::fs::copy(Binaries::get().path("m2t-worker"), path("bin/m2t-worker")).unwrap();
        for (name, program) in [
            ("m2t", "m2t"),
            ("m2t-coordinator", "m2t-coordinator"),
            ("m2t-trainer", trainer),
        ] {
            std::os::unix::fs::symlink(Binaries::get().path(program), path("bin").join(name)).unwrap();
        }
        Some(Self { network, folder })
    }

    pub(super) fn path(&self, name: &str) -> std::path::PathBuf {
        self.folder.path().join(name)
    }

    pub(super) fn command(&self, machine: usize, line: &str) -> Command {
        let mut words = line.split_whitespace();
        let mut command = Command::new(self.path("bin").join(words.next().unwrap()));
        command.args(words).current_dir(self.path("work"));
        command
            .env("HOME", self.path("home"))
            .env("TMPDIR", self.folder.path());
        command.env_remove("XDG_CONFIG_HOME").env_remove("M2T_TOKENS");
        command.env(CONTROL_VARIABLE, self.path("control"));
        self.network.machine(machine).wrap(&command)
    }

    pub(super) fn start(&self, machine: usize, line: &str) -> Process {
        Process::start(line, &mut self.command(machine, line))
    }

    pub(super) fn coordinator(&self) -> String {
        format!("--coordinator {}:7117", self.network.machine(0).address())
    }

    /// The namespaces share one host name, so each worker needs a name.
    fn worker(&self, machine: usize) -> Process {
        let line = format!("m2t-worker {} --name m{machine} --trainer", self.coordinator());
        let trainer = Binaries::get().path("m2t-fake-trainer");
        Process::start(&line, self.command(machine, &line).arg(trainer))
    }

    fn wait_for(&self, what: &str, wanted: impl Fn(&Status) -> bool) -> Status {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let said = self
                .start(1, &format!("m2t status --json {}", self.coordinator()))
                .output();
            match serde_json::from_str(&said) {
                Ok(status) if wanted(&status) => return status,
                _ => assert!(
                    Instant::now() < deadline,
                    "never saw {what}; the last status is {said}"
                ),
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

#[test]
fn a_world_and_an_address_start_the_published_run_on_32_gpus() {
    let Some(site) = Site::new("m2t-fake-trainer") else {
        return;
    };
    pretend_data(&site.path("work/data/imagenet_train"), 4096);
    let control = Control::new(site.path("control"));
    control.give_gpus(8);
    control.hold(2);
    let coordinator = site.start(0, "m2t-coordinator --world 32 --set run.heartbeat_timeout=20s");
    // The log has a thread of its own, and may come first.
    let first = coordinator.wait_for_line("its first line", |line| {
        (!line.contains(" INFO ")).then(|| line.to_owned())
    });
    assert!(
        first.starts_with("experiment 32x_v100_100e, the published recipe for 32 ranks"),
        "{first}"
    );
    coordinator.wait_for_text("listening on 0.0.0.0:7117");

    let mut workers: Vec<Process> = (0..3).map(|machine| site.worker(machine)).collect();
    let waiting = site.wait_for("three machines", |status| status.reason.starts_with("24 of 32"));
    assert!(waiting.reason.contains("m2t begin"), "{}", waiting.reason);
    workers.push(site.worker(3));
    let status = site.wait_for("all GPUs training", |status| {
        let step = status.progress.as_ref().map(|progress| progress.step.0);
        status.phase == PhaseName::Training && step == Some(2)
    });
    assert_eq!((n_training(&status), status.batch_per_rank), (32, 128));
}

#[test]
fn a_worker_without_a_token_is_told_which_file_to_copy() {
    let Some(site) = Site::new("m2t-fake-trainer") else {
        return;
    };
    pretend_data(&site.path("work/data/imagenet_train"), 2048);
    let coordinator = site.start(0, "m2t-coordinator --world 16");
    coordinator.wait_for_text("8x_v100_100e, the published recipe nearest to a world of 16");
    coordinator.wait_for_text("world 16 ranks, batch 2048 images");
    coordinator.wait_for_text("listening on");
    let other_home = site.path("other");
    let worker = || {
        let mut command = site.command(1, &format!("m2t-worker {} --trainer", site.coordinator()));
        command.arg(Binaries::get().path("m2t-fake-trainer"));
        Process::start("m2t-worker", command.env("HOME", &other_home))
    };
    let mut refused = worker();
    refused.expect_exit(2);
    let said = refused.output();
    let (_, advice) = said.split_once("copy ~/").unwrap();
    let file = Path::new(advice.split(' ').next().unwrap());
    std::fs::create_dir_all(other_home.join(file.parent().unwrap())).unwrap();
    std::fs::copy(site.path("home").join(file), other_home.join(file)).unwrap();
    let _admitted = worker();
    coordinator.wait_for_text("is ready to train");
}

#[test]
fn an_insecure_coordinator_and_a_run_on_one_machine_stay_on_loopback() {
    let Some(site) = Site::new("m2t-fake-trainer") else {
        return;
    };
    pretend_data(&site.path("work/data/imagenet_train"), 1024);
    for (machine, line) in [
        (0, "m2t-coordinator --world 32 --insecure"),
        (1, "m2t train -f 8x_v100_100e -d cpu:1"),
    ] {
        site.start(machine, line)
            .wait_for_text("listening on 127.0.0.1:7117");
    }
}
