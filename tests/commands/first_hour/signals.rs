//! Signals, closed terminals, full logs, odd file systems.

use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};
use testbed::{Process, Terminal, photographs};

use super::Case;
use crate::fixture::{CommandFixture, listening_on, with_four_ranks};

/// Undoes what the tests inherited: they may run under `nohup` themselves.
const WITH_SIGNALS: &str = "env --default-signal";

/// Starts a run of 40 steps, and waits until it trains. `before` precedes the command.
fn train(fixture: &CommandFixture, before: &str) -> Process {
    let data = photographs();
    fixture.write("tiny.toml", &with_four_ranks(40));
    let line = format!(
        "{before} m2t train -d cpu:2 -f tiny.toml -expn x --data {}",
        data.display()
    );
    let run = fixture.start(&line);
    run.wait_for_text("generation 1 trains");
    run
}

fn n_steps(fixture: &CommandFixture) -> usize {
    let metrics = std::fs::read_to_string(fixture.path("outputs/x/metrics.jsonl")).unwrap();
    metrics.lines().count()
}

#[test]
fn a_closed_terminal_does_not_end_a_run_under_nohup() {
    let fixture = CommandFixture::new();
    let mut run = train(&fixture, "nohup");
    for pid in run.children().into_iter().chain([run.pid()]) {
        kill_process(Pid::from_raw(pid).unwrap(), Signal::HUP).unwrap();
    }
    run.expect_exit(0);
    assert_eq!(n_steps(&fixture), 40);
}

#[test]
fn a_closed_terminal_stops_a_run_with_its_last_checkpoint_however_often_it_signals() {
    let fixture = CommandFixture::new();
    let mut run = train(&fixture, WITH_SIGNALS);
    for _ in 0..3 {
        run.signal(Signal::HUP);
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
    run.expect_exit(4);
    let checkpoint = format!(
        "outputs/x/checkpoints/step-{:09}/manifest.json",
        n_steps(&fixture)
    );
    assert!(fixture.path(&checkpoint).is_file(), "{checkpoint}");
}

#[test]
fn every_signal_that_asks_to_stop_is_obeyed_by_every_program() {
    let fixture = CommandFixture::new();
    for signal in [Signal::HUP, Signal::USR1, Signal::USR2] {
        let line = "m2t-coordinator --experiment tiny.toml --data data --output out --listen 127.0.0.1:0";
        let mut coordinator = fixture.start(&format!("{WITH_SIGNALS} {line}"));
        listening_on(&coordinator);
        coordinator.signal(signal);
        coordinator.expect_exit(4);
        let mut worker = fixture.start(&format!("{WITH_SIGNALS} m2t-worker --coordinator 127.0.0.1:1"));
        worker.wait_for_text("waiting for the coordinator");
        worker.signal(signal);
        worker.expect_exit(4);
    }
}

#[test]
fn a_full_or_closed_output_ends_no_run_and_loses_no_data_silently() {
    let data = photographs();
    let fixture = CommandFixture::new();
    let data = data.display();
    for (name, script) in [
        (
            "full",
            format!("exec m2t train -d cpu:1 -f tiny.toml -expn full --data {data} > /dev/full 2>&1"),
        ),
        (
            "cards",
            "exec m2t export outputs/full --to encoder.pth > /dev/full 2>&1".to_owned(),
        ),
        (
            "closed",
            format!("exec m2t train -d cpu:1 -f tiny.toml -expn closed --data {data} >&- 2>&-"),
        ),
        ("recipe", "exec m2t recipe 8x_v100_100e > /dev/full".to_owned()),
    ] {
        fixture.write(name, &script);
    }
    for (command, exit_code, says) in [
        ("sh full", 0, &[][..]),
        ("sh cards", 0, &[]),
        ("sh closed", 0, &[]),
        (
            "sh recipe",
            1,
            &["cannot write to standard output: No space left"],
        ),
    ] {
        let case = Case {
            command,
            exit_code,
            says,
            omits: &[],
        };
        case.check(&fixture);
    }
}

#[test]
fn a_log_that_nobody_reads_stops_no_run() {
    let data = photographs();
    let fixture = CommandFixture::new();
    // Many times the capacity of a pipe.
    let line = format!(
        "RUST_LOG=trace m2t train -d cpu:1 -f tiny.toml -expn x --data {}",
        data.display()
    );
    let mut run = fixture.command(&line).stderr(Stdio::piped()).spawn().unwrap();
    let _unread = run.stderr.take();
    assert!(run.wait().unwrap().success());
}

#[test]
fn two_runs_start_at_the_same_moment() {
    let data = photographs();
    let fixture = CommandFixture::new();
    let start = |name: &str| {
        let line = format!(
            "m2t train -d cpu:1 -f tiny.toml -expn {name} --data {}",
            data.display()
        );
        fixture.start(&line)
    };
    let names = ["one", "two", "three"];
    for mut run in names.map(start) {
        run.expect_exit(0);
    }
    let digests = names.map(|name| crate::spools::newest(&fixture, &format!("outputs/{name}")).state_digest);
    assert!(digests.iter().all(|digest| *digest == digests[0]), "{digests:?}");
}

#[test]
fn a_refusal_always_has_its_reason() {
    let fixture = CommandFixture::new();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let listen = taken.local_addr().unwrap();
    for _ in 0..20 {
        let mut run = fixture.start(&format!("m2t train -f tiny.toml --data data --listen {listen}"));
        run.expect_exit(2);
        let output = run.output();
        assert!(
            output.contains("choose another address with --listen"),
            "{output:?}"
        );
    }
}

#[test]
fn a_file_system_without_flock_is_locked_in_another_way() {
    let fixture = CommandFixture::new();
    let strace = "strace -D -f -o /dev/null -e trace=flock -e inject=flock:error=ENOSYS";
    let is_traceable = fixture
        .command(&format!("{strace} true"))
        .status()
        .is_ok_and(|status| status.success());
    if !is_traceable {
        return testbed::skip("strace is not installed (Debian: apt install strace), or may not trace");
    }
    let line = "m2t-coordinator --experiment tiny.toml --data data --output out --listen 127.0.0.1:0";
    let first = fixture.start(&format!("{strace} {line}"));
    let address = listening_on(&first);
    first.wait_for_text("has no flock; the folder is locked with fcntl instead");
    let mut second = fixture.start(&format!("{strace} {line}"));
    second.expect_exit(2);
    assert!(
        second
            .output()
            .contains("another coordinator works in the output folder")
    );
    let worker = fixture.start(&format!("{strace} m2t-worker --coordinator {address}"));
    worker.wait_for_text("ready: 323 images");
}

#[test]
fn a_file_system_that_ignores_modes_gets_no_secrets() {
    let fixture = CommandFixture::new();
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/clients/fixed_modes.c");
    let compiled = fixture
        .command(&format!("cc -shared -fPIC -o fixed_modes.so {source}"))
        .status();
    assert!(compiled.unwrap().success(), "cannot compile {source}");
    let folder = fixture.folder.path().display();
    let before = format!("LD_PRELOAD={folder}/fixed_modes.so FIXED_MODES={folder}/out");
    let coordinator = fixture.start(&format!(
        "{before} m2t-coordinator --experiment tiny.toml --data data --output out --listen 127.0.0.1:0"
    ));
    let address = listening_on(&coordinator);
    coordinator.wait_for_text("ignores permissions");
    assert!(!fixture.path("out/state/security").exists());
    fixture.run(&format!("{before} m2t status out"), 0);
    fixture.run(
        &format!("{before} m2t-coordinator token new --role viewer --state out/state"),
        0,
    );
    let token = "out/state/security/viewer.token";
    let mut status = fixture.start(&format!(
        "{before} m2t status --coordinator {address} --token-file {token}"
    ));
    status.expect_exit(0);
}

#[test]
fn the_port_of_the_page_is_told_from_that_of_the_coordinator() {
    let fixture = CommandFixture::new();
    let (coordinator, address) = fixture.coordinator("");
    let page = coordinator.wait_for_line("the page's address", |line| {
        line.strip_prefix("page at http://").map(str::to_owned)
    });
    let page = page.trim_end_matches('/');
    let port = address.rsplit(':').next().unwrap();
    for (program, exit_code) in [("m2t-worker", 2), ("m2t status", 1)] {
        let mut process = fixture.start(&format!("{program} --coordinator {page}"));
        process.expect_exit(exit_code);
        let output = process.output();
        assert!(
            output.contains(&format!("the coordinator listens on port {port}")),
            "{output}"
        );
    }
}

#[test]
fn the_pages_token_is_shown_in_a_terminal_and_never_logged() {
    let data = photographs();
    let fixture = CommandFixture::new();
    let data = data.display();
    for line in [
        "m2t-coordinator --experiment tiny.toml --listen 127.0.0.1:0 --output ",
        &format!("m2t train -d cpu:1 -f tiny.toml --data {data} -expn "),
    ] {
        let logged = fixture.start(&format!("{line}logged"));
        logged.wait_for_text("listening on");
        assert!(!logged.tail().contains(".viewer."), "{}", logged.tail());
        let shown = fixture.command(&format!("{line}shown"));
        Terminal::start(shown, (200, 50)).wait_for("/#token=m2t.viewer.");
    }
}
