//! Runs coordinator and daemon as a launch on this machine, with their output above a progress bar.

use std::io::IsTerminal;
use std::process::ExitCode;

use m2t_worker::endpoint::{AccessArgs, CoordinatorEndpoint};

use crate::launch::{self, LISTENING, LaunchPlan};
use crate::progress::RunProgressBar;
use crate::{event_loop, status};

/// `access` has the credentials for watching the run.
pub(super) fn lead(plan: &LaunchPlan, access: &AccessArgs) -> anyhow::Result<ExitCode> {
    let progress = RunProgressBar::new();
    let print = |line: &str| {
        if let Some(address) = line.strip_prefix(LISTENING) {
            tokio::spawn(watch(plan.reachable(address), access.clone(), progress.clone()));
        }
        let token = line.starts_with("page at ").then(|| page_token(access));
        progress.println(&format!("{line}{}", token.unwrap_or_default()));
    };
    let code = event_loop()?.block_on(launch::run(plan, print));
    progress.clear();
    code
}

/// Returns what the page's address needs to open without a login. Only terminals get it, because logs must not hold
/// credentials.
fn page_token(access: &AccessArgs) -> String {
    let operator = access.token_file.as_ref();
    let viewer = operator.filter(|_| std::io::stderr().is_terminal());
    let token = viewer.and_then(|file| std::fs::read_to_string(file.with_file_name("viewer.token")).ok());
    token.map_or_else(String::new, |token| format!("#token={}", token.trim()))
}

async fn watch(address: String, access: AccessArgs, progress: RunProgressBar) -> anyhow::Result<()> {
    let mut statuses = status::subscribe(&CoordinatorEndpoint::new(address.parse()?, &access)?).await?;
    while let Some(status) = statuses.next().await? {
        progress.show(&status);
    }
    Ok(())
}
