//! Lost machines, odd file systems, and programs that meet the wrong port.

use rustix::process::Signal;
use testbed::{Process, Terminal};

use crate::fixture::{CommandFixture, TRAIN_HERE, assert_says, listening_on};

const COORDINATOR: &str =
    "m2t-coordinator --experiment tiny.toml --data data --output out --listen 127.0.0.1:0";

fn line_with(process: &Process, text: &str) -> String {
    process.wait_for_line(text, |line| line.contains(text).then(|| line.to_owned()))
}

#[test]
fn trainers_find_their_own_libtorch_before_that_of_the_environment() {
    let fixture = CommandFixture::new();
    for name in ["libtorch_cpu.so", "libtorch.so", "libc10.so"] {
        fixture.write(&format!("lib/{name}"), "another release");
    }
    fixture.assert_answers("0 | LD_LIBRARY_PATH=lib m2t-trainer gpus --if-any | [] & !error while loading");
}

#[test]
fn a_killed_trainer_is_explained_and_a_lost_machine_is_named_instead_of_its_neighbour() {
    let fixture = CommandFixture::with_four_ranks(100_000);
    fixture.fake_trainers();
    let (coordinator, address) =
        fixture.coordinator("--start-devices 4 --set run.restarts=1 --set run.heartbeat_timeout=5s");
    let [first, mut second] = ["one", "two"].map(|name| {
        fixture.start(&format!(
            "m2t-worker --coordinator {address} -d cpu:2 --name {name}"
        ))
    });
    coordinator.wait_for_text("generation 1 trains");

    second.kill();
    assert_says(&line_with(&coordinator, "generation 1 ended"), "machine two");
    coordinator.wait_for_text("generation 2 trains");
    testbed::signal(first.children()[0], Signal::KILL);
    assert_says(
        &line_with(&coordinator, "generation 2 ended"),
        "memory & -d & batch",
    );
    coordinator.wait_for_text("generation 3 trains");
    assert_says(&coordinator.tail(), "!set aside & !is excluded");
}

#[test]
fn a_file_system_without_flock_is_locked_in_another_way() {
    let fixture = CommandFixture::new();
    let strace = "strace -D -f -o /dev/null -e trace=flock -e inject=flock:error=ENOSYS";
    let traced = fixture.command(&format!("{strace} true")).status();
    if !traced.is_ok_and(|status| status.success()) {
        return testbed::skip("strace is not installed (Debian: apt install strace), or may not trace");
    }

    fixture.fake_trainers();
    let first = fixture.start(&format!("{strace} {COORDINATOR}"));
    let address = listening_on(&first);
    first.wait_for_text("has no flock; the folder is locked with fcntl instead");
    fixture.expect(
        &format!("{strace} {COORDINATOR}"),
        2,
        "another coordinator works in the output folder",
    );
    let worker = fixture.start(&format!("{strace} m2t-worker --coordinator {address} -d cpu:1"));
    worker.wait_for_text("ready: 323 images");
}

#[test]
fn a_file_system_that_ignores_modes_gets_no_secrets() {
    let fixture = CommandFixture::new();
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/clients/fixed_modes.c");
    fixture.run(&format!("cc -shared -fPIC -o fixed_modes.so {source}"), 0);
    let folder = fixture.folder.path().display();
    let before = format!("LD_PRELOAD={folder}/fixed_modes.so FIXED_MODES={folder}/out");

    let coordinator = fixture.start(&format!("{before} {COORDINATOR}"));
    let address = listening_on(&coordinator);
    coordinator.wait_for_text("ignores permissions");
    assert!(!fixture.path("out/state/security").exists());
    fixture.assert_answers(&format!(
        "0 | {before} m2t status out | gathering
         0 | {before} m2t-coordinator token new --role viewer --state out/state |
         0 | {before} m2t status --coordinator {address} --token-file out/state/security/viewer.token | gathering"
    ));
}

#[test]
fn the_port_of_the_page_is_told_from_that_of_the_coordinator() {
    let fixture = CommandFixture::new();
    fixture.fake_trainers();
    let (coordinator, address) = fixture.coordinator("");
    let page = line_with(&coordinator, "page at http://");
    let page = page.trim_start_matches("page at http://").trim_end_matches('/');
    let port = address.rsplit(':').next().unwrap();
    fixture.assert_answers(&format!(
        "2 | m2t-worker -d cpu:1 --coordinator {page} | the coordinator listens on port {port}
         1 | m2t status --coordinator {page} | the coordinator listens on port {port}"
    ));
}

#[test]
fn the_pages_token_is_shown_in_a_terminal_and_never_logged() {
    let fixture = CommandFixture::new();
    fixture.fake_trainers().hold(1);
    for (number, program) in ["m2t-coordinator --listen 127.0.0.1:0", TRAIN_HERE]
        .iter()
        .enumerate()
    {
        let line = format!("{program} -f tiny.toml --data data");
        let logged = fixture.start(&format!("{line} -o logged{number}"));
        logged.wait_for_text("listening on");
        assert_says(&logged.tail(), "!.viewer.");
        let shown = fixture.command(&format!("{line} -o shown{number}"));
        Terminal::start(shown, (200, 50)).wait_for("/#token=m2t.viewer.");
    }
}
