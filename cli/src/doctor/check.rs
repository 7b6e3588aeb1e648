//! The checks: pure functions from facts about the machine to findings.
//!
//! A fact is `None` if it was not requested, and `Err` with the reason if it is unknown.

pub(super) mod folders;
pub(super) mod gpus;
pub(super) mod link;
pub(super) mod machine;
pub(super) mod programs;

use super::Finding;

/// The first check fails with `error`, so the others are skipped.
fn first_failed<const N: usize>(checks: [&'static str; N], error: &anyhow::Error, why: &str) -> [Finding; N] {
    let mut findings = checks.map(|check| Finding::skip(check, why));
    findings[0] = Finding::error(checks[0], error);
    findings
}

#[cfg(test)]
mod tests;
