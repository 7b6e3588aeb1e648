//! Slow, small, lost and returning machines.

use rustix::process::{Pid, Signal, kill_process};
use testbed::{Process, photographs};

use super::{Case, NEVER_SHOWN};
use crate::fixture::{CommandFixture, listening_on};

/// A run of `tiny.toml` on photographs, with two devices on this machine.
struct TinyRun {
    fixture: CommandFixture,
    coordinator: Process,
    daemon: Process,
}

impl TinyRun {
    fn new(more: &str) -> Self {
        let data = photographs();
        let fixture = CommandFixture::with_four_ranks(8);
        let coordinator = fixture.start(&format!(
            "m2t-coordinator --experiment tiny.toml --data {} --output out --listen 127.0.0.1:0 \
             --start-devices 2 --set steps=100000 --set run.evaluate=off {more}",
            data.display()
        ));
        let address = listening_on(&coordinator);
        let daemon = fixture.start(&format!(
            "m2t-worker --coordinator {address} --devices cpu:2 --name one"
        ));
        coordinator.wait_for_text("generation 1 trains");
        Self {
            fixture,
            coordinator,
            daemon,
        }
    }

    fn kill_trainer(&self) {
        let trainer = self.daemon.children()[0];
        kill_process(Pid::from_raw(trainer).unwrap(), Signal::KILL).unwrap();
    }
}

#[test]
fn trainers_find_their_own_libtorch_before_that_of_the_environment() {
    let fixture = CommandFixture::with_four_ranks(8);
    for name in ["libtorch_cpu.so", "libtorch.so", "libc10.so"] {
        fixture.write(&format!("lib/{name}"), "another release");
    }
    let case = Case {
        command: "LD_LIBRARY_PATH=lib m2t-trainer --version",
        exit_code: 0,
        says: &["libtorch"],
        omits: &["error while loading"],
    };
    case.check(&fixture);
}

#[test]
fn a_run_works_under_any_temporary_folder() {
    let data = photographs();
    let fixture = CommandFixture::with_four_ranks(8);
    let long = "x".repeat(130);
    std::fs::create_dir(fixture.path(&long)).unwrap();
    let digests = [(long.as_str(), "one"), ("missing", "two")].map(|(folder, run)| {
        let folder = fixture.path(folder);
        let mut train = fixture.start(&format!(
            "TMPDIR={} m2t train -f tiny.toml --data {} --listen 127.0.0.1:0 --set run.evaluate=off -o {run}",
            folder.display(),
            data.display()
        ));
        train.expect_exit(0);
        crate::spools::newest(&fixture, run).state_digest
    });
    assert_eq!(digests[0], digests[1]);
}

#[test]
fn a_trainer_killed_by_the_kernel_is_explained_by_memory_and_what_to_lower() {
    let run = TinyRun::new("");
    run.kill_trainer();
    let line = run
        .coordinator
        .wait_for_line("the end of the generation", |line| {
            line.contains("generation 1 ended").then(|| line.to_owned())
        });
    for words in ["memory", "-d", "batch"] {
        assert!(line.contains(words), "{line}");
    }
}

#[test]
fn a_lost_machine_is_named_and_not_the_neighbour_whose_connection_broke() {
    let run = TinyRun::new("--set run.restarts=0");
    let address = listening_on(&run.coordinator);
    let mut other = run.fixture.start(&format!(
        "m2t-worker --coordinator {address} --devices cpu:2 --name two"
    ));
    run.coordinator.wait_for_text("generation 2 trains");
    other.kill();
    let line = run
        .coordinator
        .wait_for_line("the end of the generation", |line| {
            line.contains("generation 2 ended").then(|| line.to_owned())
        });
    assert!(line.contains("machine two"), "{line}");
    run.coordinator.wait_for_text("generation 3 trains");
    let log = run.coordinator.tail();
    for text in NEVER_SHOWN
        .iter()
        .chain(&["machine one failed", "set aside", "is excluded"])
    {
        assert!(!log.contains(text), "{text:?} in\n{log}");
    }
}

#[test]
fn a_stopped_run_shows_its_status_and_goes_on_without_a_warning() {
    let data = photographs();
    let fixture = CommandFixture::with_four_ranks(8);
    let line = format!(
        "m2t train -f tiny.toml -d cpu:2 -expn x --set steps=100000 --listen 127.0.0.1:0 --data {}",
        data.display()
    );
    for generation in 1..=2 {
        let mut run = fixture.start(&line);
        run.wait_for_text(&format!("generation {generation} trains"));
        for command in [
            "m2t status --coordinator outputs/x",
            "m2t status --coordinator outputs/x --json",
        ] {
            let case = Case {
                command,
                exit_code: 0,
                says: &["training"],
                omits: &["secs", "nanos", "heartbeat timeout"],
            };
            case.check(&fixture);
        }
        run.signal(Signal::TERM);
        run.expect_exit(4);
        let output = run.output();
        for text in ["WARN", "failed", "came back", "without a step"] {
            assert!(!output.contains(text), "{text:?} in\n{output}");
        }
    }
}

#[test]
fn trainers_exit_quietly_when_coordinator_and_daemon_are_gone() {
    let mut run = TinyRun::new("");
    run.coordinator.kill();
    run.daemon.wait_for_text("waiting for the coordinator");
    run.daemon.signal(Signal::TERM);
    run.daemon.expect_exit(4);
    let output = run.daemon.output();
    for text in NEVER_SHOWN
        .iter()
        .chain(&["signal 11", "internal error", "libtorch"])
    {
        assert!(!output.contains(text), "{text:?} in\n{output}");
    }
    drop(run.fixture);
}
