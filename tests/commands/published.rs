//! `m2t train` with a tiny network on photographs and shares of the CPU.

use std::path::Path;

use testbed::{Process, photographs};

use crate::fixture::{CommandFixture, with_four_ranks};

fn digest(said: &str) -> String {
    let (_, digest) = said
        .split_once("the state's digest is ")
        .expect("the run finished");
    digest.split_whitespace().next().unwrap().to_owned()
}

#[test]
fn four_machines_by_machine_and_machine_total_compute_what_one_does() {
    let data = photographs();
    let fixture = CommandFixture::with_four_ranks(8);
    let data = data.display();
    let mut alone = fixture.start(&format!(
        "m2t train -b 32 -d cpu:1 --experiment-name one -f tiny.toml --data {data}"
    ));
    alone.expect_exit(0);
    let mut first = fixture.start(&format!(
        "MACHINE=0 MACHINE_TOTAL=4 m2t train -b 32 -d cpu:1 --experiment-name four -f tiny.toml --data {data}"
    ));
    let mut others: Vec<_> = (1..4)
        .map(|machine| {
            fixture.start(&format!(
                "MACHINE={machine} MACHINE_TOTAL=4 m2t train -b 32 -d cpu:1 --experiment-name four -f tiny.toml --data {data}"
            ))
        })
        .collect();
    first.expect_exit(0);
    for other in &mut others {
        other.expect_exit(0);
    }
    let said = first.output();
    assert!(said.contains("on 4 devices"), "{said}");
    // No progress bar, because the output is not a terminal.
    assert!(!said.contains('█') && !said.contains('\u{1b}'), "{said}");
    assert_eq!(digest(&said), digest(&alone.output()));
}

#[test]
fn a_signal_stops_all_of_it_and_the_same_command_goes_on() {
    use rustix::process::Signal;
    let data = photographs();
    let fixture = CommandFixture::new();
    fixture.write("tiny.toml", &with_four_ranks(20));
    let line = format!(
        "m2t train -d cpu:2 -expn x -f tiny.toml --data {}",
        data.display()
    );
    let mut trained = fixture.start(&line);
    trained.wait_for_text("generation 1 trains");
    trained.signal(Signal::INT);
    trained.expect_exit(4);
    let said = trained.output();
    assert!(said.contains("the same command continues"), "{said}");
    let mut trained = fixture.start(&line);
    trained.expect_exit(0);
    let resumed = digest(&trained.output());
    let mut calm = fixture.start(&line.replace("-expn x", "-expn y"));
    calm.expect_exit(0);
    assert_eq!(resumed, digest(&calm.output()));
}

#[test]
fn what_is_left_of_it_when_it_is_killed_stops_by_itself() {
    use testbed::wait_until_gone;
    let data = photographs();
    let fixture = CommandFixture::new();
    let mut trained = long_run(&fixture, &data);
    let own: Vec<i32> = trained.children();
    assert_eq!(own.len(), 2, "a coordinator and a daemon");
    trained.kill();
    for pid in own {
        wait_until_gone(pid);
    }
    let events = std::fs::read_to_string(fixture.path("outputs/x/events.jsonl")).unwrap();
    assert!(events.contains("run_stopped"), "{events}");
}

#[test]
fn a_daemon_that_is_stopped_by_hand_stops_the_run_of_one_machine() {
    let data = photographs();
    let fixture = CommandFixture::new();
    let mut trained = long_run(&fixture, &data);
    let daemon = trained.children().into_iter().find(|pid| {
        let name = std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap();
        name.trim() == "m2t-worker"
    });
    let daemon = rustix::process::Pid::from_raw(daemon.unwrap()).unwrap();
    rustix::process::kill_process(daemon, rustix::process::Signal::TERM).unwrap();
    trained.expect_exit(4);
    let said = trained.output();
    assert!(said.contains("no worker is left, so the run stops too"), "{said}");
}

#[test]
fn a_coordinator_that_is_killed_while_it_stops_is_no_clean_stop() {
    use rustix::process::Signal;
    let data = photographs();
    let fixture = CommandFixture::new();
    let mut trained = long_run(&fixture, &data);
    let coordinator = trained.children()[0];
    testbed::signal(coordinator, Signal::STOP);
    let status = || std::fs::read_to_string(format!("/proc/{coordinator}/status")).unwrap();
    testbed::wait_for("it suspended", || status().find("(stopped)"));
    trained.signal(Signal::INT);
    testbed::wait_for("SIGUSR1 pending", || status().find("ShdPnd:\t0000000000000200"));
    testbed::signal(coordinator, Signal::KILL);
    trained.wait_for_text("m2t-coordinator was killed by signal 9");
    trained.expect_exit(3);
}

fn long_run(fixture: &CommandFixture, data: &Path) -> Process {
    fixture.write("tiny.toml", &with_four_ranks(4000));
    let trained = fixture.start(&format!(
        "m2t train -d cpu:2 -expn x -f tiny.toml --data {}",
        data.display()
    ));
    trained.wait_for_text("generation 1 trains");
    trained
}
