//! `xtask cpu-time`, through which the gate starts every test.

use std::process::{Command, Output};

use testbed::Binaries;

fn measured(script: &str) -> Output {
    let mut xtask = Command::new(Binaries::get().path("xtask"));
    let output = xtask.args(["cpu-time", "sh", "-c", script]).output();
    output.expect("xtask runs")
}

#[test]
fn counts_the_time_of_an_orphan() {
    // The kernel ends the orphan after one CPU second, and `cat` waits for that.
    let output = measured("( (ulimit -t 1; while :; do :; done) & ) | cat");

    let said = String::from_utf8(output.stderr).unwrap();
    let (_, millis) = said.trim().rsplit_once(' ').unwrap();
    assert!(millis.parse::<u32>().unwrap() > 500, "{said}");
}

#[test]
fn a_test_that_fails_or_is_killed_does_not_pass() {
    for (script, code) in [("true", 0), ("exit 101", 101), ("kill -9 $$", 1)] {
        assert_eq!(measured(script).status.code(), Some(code), "{script}");
    }
}
