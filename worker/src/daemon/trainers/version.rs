//! Finds out whether a trainer did not start because it is of another release.
//!
//! A trainer of 0.1.0 only complains of an unknown option. The daemon asks after the failure and not at every start,
//! because the answer takes as long as loading libtorch.

use std::path::Path;
use std::time::Duration;

use m2t_common::protocol::trainer::{VERSION, VersionMismatch, check_versions};
use m2t_trainer_client::Trainer;
use tokio::process::Command;
use tokio::time::timeout;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Fails if `program` names another version than this daemon's. A program that names none has another fault.
pub(super) async fn check(program: &Path) -> Result<(), VersionMismatch> {
    let mut command = Command::from(Trainer::at(program).version_query());
    command.kill_on_drop(true);
    let Ok(Ok(answer)) = timeout(ANSWER_TIMEOUT, command.output()).await else {
        return Ok(());
    };
    let said = String::from_utf8_lossy(&answer.stdout);
    match Trainer::version_in(&said) {
        Some(version) => check_versions(VERSION, version),
        None => Ok(()),
    }
}
