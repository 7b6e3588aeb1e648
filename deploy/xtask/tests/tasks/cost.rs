//! `xtask cost`, through which the gate starts every test.

use std::process::{Command, Output};

fn measured(script: &str) -> Output {
    let folder = tempfile::tempdir().unwrap();
    let mut xtask = Command::new(env!("CARGO_BIN_EXE_xtask"));
    xtask.args(["cost", "sh", "-c", script]).current_dir(&folder);
    xtask.output().unwrap()
}

/// Returns CPU time, wall time, programs and trainers.
fn cost(script: &str) -> Vec<f64> {
    let said = String::from_utf8(measured(script).stderr).unwrap();
    let (_, line) = said.rsplit_once("cost:").unwrap();
    line.split(' ').filter_map(|word| word.parse().ok()).collect()
}

#[test]
fn counts_the_time_of_an_orphan() {
    // The kernel ends the orphan after one CPU second, and `cat` waits for that.
    let cost = cost("( (ulimit -t 1; while :; do :; done) & ) | cat");
    assert!(cost[0] > 0.5, "{cost:?}");
}

#[test]
fn counts_each_start_of_a_trainer_at_any_depth() {
    let script =
        "ln -s /bin/sh m2t-trainer; ./m2t-trainer -c 'exec ./m2t-trainer -c :'; env ./m2t-trainer -c :";
    assert_eq!(cost(script)[2..], [5.0, 3.0]);
}

#[test]
fn a_test_that_fails_or_is_killed_does_not_pass() {
    for (script, code) in [("true", 0), ("exit 101", 101), ("kill -9 $$", 1)] {
        assert_eq!(measured(script).status.code(), Some(code), "{script}");
    }
}
