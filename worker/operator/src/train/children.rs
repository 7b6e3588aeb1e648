//! Runs coordinator and daemon as a launch on this machine, with their output above a progress bar.

use std::io::Write;
use std::path::Path;
use std::process::ExitCode;

use m2t_program::log::Results;
use m2t_worker::endpoint::{AccessArgs, CoordinatorEndpoint};
use serde_json::json;

use super::options::LiveOptions;
use super::programs::Leader;
use crate::launch::{self, LISTENING};
use crate::metrics::LiveExport;
use crate::progress::RunProgressBar;
use crate::{client, event_loop};

pub(super) fn lead(leader: &Leader, live: &LiveOptions, output: &Path) -> anyhow::Result<ExitCode> {
    let Leader { plan, access } = leader;
    let logs = live.tensorboard.as_ref();
    let export = logs
        .map(|logs| LiveExport::prepare(output, logs.as_deref()))
        .transpose()?;
    let progress = RunProgressBar::new();
    let print = |line: &str| {
        // Only now is it certain that the output folder is this run's.
        if let Some(address) = line.strip_prefix(LISTENING) {
            if live.json {
                print_output_folder(output);
            }
            export.iter().for_each(LiveExport::begin);
            let bar = (!live.json).then(|| progress.clone());
            tokio::spawn(watch(plan.reachable(address), access.clone(), bar));
        }
        progress.println(line);
    };
    let code = event_loop()?.block_on(launch::run(plan, print));
    progress.clear();
    if code.as_ref().is_ok_and(|code| *code == ExitCode::SUCCESS) {
        // The coordinator of a run that was finished before may not have listened.
        export.iter().for_each(LiveExport::begin);
        if live.json {
            print_output_folder(output);
        }
    }
    export.into_iter().for_each(LiveExport::finish);
    code
}

/// Prints the line once.
pub(super) fn print_output_folder(output: &Path) {
    static ONCE: std::sync::Once = std::sync::Once::new();
    ONCE.call_once(|| print_line(&json!({ "output": output.to_string_lossy() })));
}

fn print_line(line: &serde_json::Value) {
    // The run goes on without a reader.
    let _ = writeln!(Results, "{line}");
}

/// Shows each status in the `bar`, or prints it as JSON if there is none.
async fn watch(address: String, access: AccessArgs, bar: Option<RunProgressBar>) -> anyhow::Result<()> {
    let mut statuses = client::subscribe(&CoordinatorEndpoint::new(address.parse()?, &access)?).await?;
    while let Some(status) = statuses.next().await? {
        match &bar {
            Some(bar) => bar.show(&status),
            None => print_line(&json!({ "status": status })),
        }
    }
    Ok(())
}
