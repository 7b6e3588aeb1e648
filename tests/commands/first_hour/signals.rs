//! Signals, closed terminals and full logs.

use std::process::Stdio;

use rustix::process::Signal;
use testbed::{Process, wait_for, wait_until_gone};

use crate::fixture::{CommandFixture, Parent, TRAIN_HERE, assert_says, closed_port, listening_on};

/// Undoes what the tests inherited: they may run under `nohup` themselves.
const WITH_SIGNALS: &str = "env --default-signal";
const ENDLESS: &str = "-f tiny.toml --data set -o out --set steps=100000 --set run.heartbeat_timeout=5s";

fn with_fake_trainers() -> CommandFixture {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    fixture.fake_trainers();
    fixture
}

/// Starts or resumes a run, and waits until it trains. `before` precedes the command.
fn train(fixture: &CommandFixture, before: &str) -> Process {
    let run = fixture.start(&format!("{before} {TRAIN_HERE} {ENDLESS}"));
    fixture.await_steps("out", 1);
    run
}

fn assert_no_step_lost(fixture: &CommandFixture) {
    assert_eq!(fixture.newest("out").step.0, fixture.n_steps("out") as u64);
}

#[test]
fn a_repeated_signal_stops_a_run_at_its_last_step_and_it_goes_on_without_a_warning() {
    let fixture = with_fake_trainers();
    for signal in [Signal::INT, Signal::TERM, Signal::HUP] {
        let mut run = train(&fixture, WITH_SIGNALS);
        fixture.assert_answers("0 | m2t status out --json | training & !secs & !nanos & !heartbeat timeout");
        run.signal(signal);
        // A second interrupt would be a request to abort.
        if signal != Signal::INT {
            let pending = || std::fs::read_to_string(format!("/proc/{}/status", run.pid())).unwrap();
            wait_for("its delivery", || pending().find("ShdPnd:\t0000000000000000"));
            run.signal(signal);
        }
        run.expect_exit(4);

        assert_no_step_lost(&fixture);
        let continues = format!("the same command continues from step {}", fixture.n_steps("out"));
        assert_says(
            &run.output(),
            &format!("{continues} & !WARN & !failed & !came back & !without a step"),
        );
    }
}

#[test]
fn a_closed_terminal_does_not_end_a_run_under_nohup() {
    let fixture = with_fake_trainers();
    let mut run = train(&fixture, "nohup");
    for pid in run.children().into_iter().chain([run.pid()]) {
        testbed::signal(pid, Signal::HUP);
    }
    fixture.await_steps("out", 20);
    assert!(run.ended().is_none());
}

#[test]
fn every_signal_that_asks_to_stop_is_obeyed_by_coordinator_and_worker() {
    let fixture = with_fake_trainers();
    let (_socket, address) = closed_port();
    for signal in [Signal::HUP, Signal::USR1, Signal::USR2] {
        for (line, words) in [
            (
                format!("m2t-coordinator {ENDLESS} --listen 127.0.0.1:0"),
                "listening on",
            ),
            (
                format!("m2t-worker -d cpu:1 --coordinator {address}"),
                "waiting for the",
            ),
        ] {
            let mut process = fixture.start(&format!("{WITH_SIGNALS} {line}"));
            process.wait_for_text(words);
            process.signal(signal);
            process.expect_exit(4);
        }
    }
}

#[test]
fn the_end_of_any_program_of_m2t_train_ends_the_others() {
    let fixture = with_fake_trainers();
    let mut run = train(&fixture, "");
    let children: [i32; 2] = run.children().try_into().unwrap();
    run.kill();
    children.into_iter().for_each(wait_until_gone);
    fixture.expect("cat out/events.jsonl", 0, "run_stopped");

    let mut run = train(&fixture, "");
    testbed::signal(run.children()[1], Signal::TERM);
    run.expect_exit(4);
    assert_says(&run.output(), "no worker is left, so the run stops too");

    // A coordinator that is killed while it stops makes no clean stop.
    let mut run = train(&fixture, "");
    let coordinator = run.children()[0];
    testbed::signal(coordinator, Signal::STOP);
    let status = || std::fs::read_to_string(format!("/proc/{coordinator}/status")).unwrap();
    wait_for("it suspended", || status().find("(stopped)"));
    run.signal(Signal::INT);
    wait_for("SIGUSR1 pending", || status().find("ShdPnd:\t0000000000000200"));
    testbed::signal(coordinator, Signal::KILL);
    run.wait_for_text("m2t-coordinator was killed by signal 9");
    run.expect_exit(3);
}

/// Batch systems and service managers signal all processes at once.
#[test]
fn real_trainers_lose_no_step_at_a_signal_to_all_and_exit_quietly_without_their_coordinator() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    let start = || {
        let coordinator = fixture.start(&format!(
            "m2t-coordinator {ENDLESS} --listen 127.0.0.1:0 --start-devices 2"
        ));
        let daemon = fixture.start(&format!(
            "m2t-worker --coordinator {} -d cpu:2",
            listening_on(&coordinator)
        ));
        fixture.await_steps("out", 2);
        (coordinator, daemon)
    };

    let (mut coordinator, mut daemon) = start();
    let trainers: [i32; 2] = daemon.children().try_into().unwrap();
    for pid in trainers.into_iter().chain([daemon.pid(), coordinator.pid()]) {
        testbed::signal(pid, Signal::TERM);
    }
    daemon.expect_exit(4);
    coordinator.expect_exit(4);
    assert_says(&daemon.output(), "!killed by signal");
    assert_no_step_lost(&fixture);

    let (mut coordinator, mut daemon) = start();
    coordinator.kill();
    daemon.wait_for_text("waiting for the coordinator");
    daemon.signal(Signal::TERM);
    daemon.expect_exit(4);
    assert_says(&daemon.output(), "!signal 11 & !libtorch");
}

/// These runs start at the same moment, and choose their ports themselves.
#[test]
fn neither_its_output_nor_its_temporary_folder_stops_a_run() {
    let fixture = CommandFixture::with_parent(Parent::Plain, "calm");
    let train = format!(
        "m2t train -d cpu:1 {} --set run.heartbeat_timeout=5s",
        Parent::Plain.options()
    );
    let long = "x".repeat(130);
    std::fs::create_dir(fixture.path(&long)).unwrap();
    fixture.write(
        "full.sh",
        &format!("TMPDIR=$PWD/{long} exec {train} -o full >/dev/full 2>&1"),
    );
    fixture.write(
        "closed.sh",
        &format!("TMPDIR=$PWD/missing exec {train} -o closed >&- 2>&-"),
    );
    let runs = ["sh full.sh", "sh closed.sh"].map(|line| fixture.start(line));
    for mut run in runs {
        run.expect_exit(0);
    }
    for run in ["full", "closed"] {
        assert_eq!(fixture.digest(run), fixture.digest("calm"));
    }

    // Only a command whose output is its result fails.
    fixture.write(
        "export.sh",
        "exec m2t export full --to encoder.pth >/dev/full 2>&1",
    );
    fixture.write("recipe.sh", "exec m2t recipe 8x_v100_100e >/dev/full");
    fixture.run("sh export.sh", 0);
    fixture.expect(
        "sh recipe.sh",
        1,
        "cannot write to standard output: No space left",
    );
}

#[test]
fn a_log_that_nobody_reads_stops_no_run() {
    let fixture = with_fake_trainers();
    // This logs many times the capacity of a pipe.
    let line = format!("RUST_LOG=trace {TRAIN_HERE} -f tiny.toml --data data -o out");
    let mut run = fixture.command(&line).stderr(Stdio::piped()).spawn().unwrap();
    let _unread = run.stderr.take();
    assert!(run.wait().unwrap().success());
    assert_eq!(fixture.n_steps("out"), 8);
}
