//! Options of the programs, as their `--help` lists them.

use std::process::Command;

use testbed::Binaries;

use crate::tools::succeed;

pub(crate) fn knows(program: &str, option: &str) -> bool {
    let help = succeed(Command::new(Binaries::get().path(program)).arg("--help"));
    help.split(|c: char| !c.is_ascii_alphanumeric() && c != '-')
        .any(|word| word == option)
}

#[test]
fn an_option_is_known_by_its_whole_name() {
    assert!(knows("m2t-worker", "--devices"));
    assert!(!knows("m2t-worker", "--device") && !knows("m2t-worker", "--world"));
}
