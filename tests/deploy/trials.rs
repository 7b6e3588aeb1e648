//! Runs the scripts of `tests/trials` for systemd and Slurm. Each takes a minute or two, so they are a soak.
//! `units.rs` and `scripts.rs` check the same files without running them.

use std::process::Command;

use testbed::{Binaries, photographs, skip};

use crate::deploy;

/// Exit code of a script that cannot run on this machine.
const SKIPPED: i32 = 77;

fn make(script: &str) {
    let data = photographs();
    let programs = Binaries::get().path("m2t");
    let made = Command::new(deploy("../tests/trials").join(script))
        .arg(data)
        .env("M2T_BIN", programs.parent().unwrap())
        .output()
        .unwrap();
    let said = format!(
        "{}{}",
        String::from_utf8_lossy(&made.stdout),
        String::from_utf8_lossy(&made.stderr)
    );
    match made.status.code() {
        Some(0) => assert!(said.contains("all as it should be"), "{said}"),
        Some(SKIPPED) => skip(said.rsplit_once("skipped: ").expect(&said).1.trim()),
        code => panic!("{script} ended with {code:?}\n{said}"),
    }
}

mod soak {
    #[test]
    fn a_unit_that_is_killed_is_started_again_and_rejoins() {
        super::make("systemd.sh");
    }

    #[test]
    fn a_job_that_is_requeued_resumes_at_its_step() {
        super::make("slurm.sh");
    }
}
