//! The tests of this crate that need further processes or a C++ compiler.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod abort;
mod kernels;
mod nccl;

use std::ffi::OsString;

/// Is set in a process that a test has started with [`this_test_again`].
const AGAIN: &str = "M2T_TEST_AGAIN";

/// Returns a command line that runs the calling test in a new process.
fn this_test_again() -> [OsString; 7] {
    let program = std::env::current_exe().unwrap();
    let test = std::thread::current().name().unwrap().to_owned();
    [
        "env".into(),
        format!("{AGAIN}=1").into(),
        program.into(),
        "--exact".into(),
        test.into(),
        "--nocapture".into(),
        "--quiet".into(),
    ]
}

fn is_running_again() -> bool {
    std::env::var_os(AGAIN).is_some()
}
