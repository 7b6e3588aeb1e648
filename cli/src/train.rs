//! `m2t train`: starts this machine's daemon, and on machine 0 the coordinator, with the published options.
//!
//! `invocation` reads the command line, `decision` surveys the machine and has the recipe decided, `programs` derives the
//! options of coordinator and daemon, and `children` runs them. The number of devices does not change a named
//! experiment: on `-d cpu:2`, each device hosts half of the recipe's ranks.

mod children;
mod decision;
pub mod eval;
mod extension;
mod invocation;
mod launchers;
mod options;
mod plan;
mod position;
mod programs;
mod retest;
mod screen;
mod tasks;

use std::ffi::OsString;
use std::io::{IsTerminal, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::Context;
use m2t_common::{refuse, usage};
use m2t_decision::{RunRequest, StoredRun};
use m2t_machine::task::Task;
use m2t_program::log::write_stderr;
use m2t_program::rows::{self, Row};
use m2t_run_files::linear::accuracy_summary;
use m2t_run_files::quality::Ending;

use super::rows::fitted;
use super::sibling_program;
use programs::{Follower, Leader};
use screen::Detail;

pub(crate) use decision::{Decision, decide_without_images};
pub(crate) use invocation::{Invocation, tell_assumption};
pub use options::{SharedTrainOptions, TrainOptions};
pub(super) use position::MachinePosition;

/// How the programs of machine 0 ended.
pub(crate) struct Outcome {
    pub(crate) code: ExitCode,
    output: PathBuf,
    request: RunRequest,
    decision: Decision,
}

/// Rewrites the published option `-expn` as `--expn`, which clap can parse.
pub fn published_spelling(argument: OsString) -> OsString {
    match argument.to_str() {
        Some("-expn") => "--expn".into(),
        Some(text) if text.starts_with("-expn=") => format!("-{text}").into(),
        _ => argument,
    }
}

/// Trains, and writes to `out` how good the encoder has become.
pub fn train(options: &TrainOptions, out: &mut impl Write) -> anyhow::Result<ExitCode> {
    // The Python module names itself, so that its run does not outlive it.
    m2t_system::follow_parent()?;
    if options.live.print_output {
        return print_output(options, out);
    }
    if options.live.print_sizes {
        return print_sizes(options, out);
    }

    let outcome = run_programs(options)?;
    if outcome.code == ExitCode::SUCCESS && outcome.decision.recipe().training.linear.is_none() {
        let shown = outcome.output.to_string_lossy();
        let ending = Ending::read(&outcome.output, &m2t_system::shell_word(&outcome.output));
        let mut ending = ending.with_context(|| format!("cannot read the run in {shown}"))?;
        let command = extension::command_after_cut(&outcome.output, &options.run);
        ending.rows.extend(command.map(|command| ("continue", command)));
        ending.rows.extend(retest::on_named_images(
            &outcome.output,
            &outcome.request,
            &outcome.decision,
        )?);

        let on_data = outcome.decision.rows_on_data(&outcome.output);
        let ending = if Detail::of(options) == Detail::Brief && std::io::stdout().is_terminal() {
            for_terminal(&[on_data, ending.essentials()].concat())
        } else {
            rows::lines(&[on_data, ending.rows].concat())
        };

        if options.live.json {
            write_stderr(&ending);
        } else {
            writeln!(out, "\n{ending}")?;
        }
    } else if outcome.code == ExitCode::SUCCESS && !options.live.json {
        write!(out, "{}", accuracy_summary(&outcome.output).unwrap_or_default())?;
    }
    Ok(outcome.code)
}

fn print_output(options: &TrainOptions, out: &mut impl Write) -> anyhow::Result<ExitCode> {
    let position = MachinePosition::of_environment()?;
    let invocation = Invocation::on_this_machine(options, position)?;
    if let (Some(mirror), 0) = (&options.run.mirror, position.machine) {
        invocation.check_for_machine_0()?;
        restore(mirror, &invocation.output)?;
    }

    writeln!(out, "{}", invocation.output.display())?;
    Ok(ExitCode::SUCCESS)
}

fn print_sizes(options: &TrainOptions, out: &mut impl Write) -> anyhow::Result<ExitCode> {
    let invocation = Invocation::on_this_machine(options, MachinePosition::of_environment()?)?;
    let stored = StoredRun::read(&invocation.output)?.or_parent(invocation.request.branch())?;
    let decision = Decision::preview(&invocation, &stored)?;

    let recipe = decision.recipe();
    let mut sizes = serde_json::json!({ "batch_size": recipe.global_batch() });
    for name in ["low_dim", "feature_dim", "views", "large_views"] {
        sizes[name] = recipe.size_for_loss(name).into();
    }
    writeln!(out, "{sizes}")?;
    Ok(ExitCode::SUCCESS)
}

/// Runs the programs of this machine to their end.
pub(crate) fn run_programs(options: &TrainOptions) -> anyhow::Result<Outcome> {
    let position = MachinePosition::of_environment()?;
    if let Some(warning) = position::lone_task(&|name| std::env::var_os(name)) {
        write_stderr(&warning);
    }

    require_programs(position)?;
    crate::set_up::if_needed(|| match position.machine {
        0 => invocation::require_data(options),
        _ => Ok(()),
    })?;
    let invocation = Invocation::on_this_machine(options, position)?;
    let run = |task: Option<&Task>| {
        options.shared.network.check(&invocation.devices(None))?;
        match position.machine {
            0 => lead(&invocation, task),
            _ => follow(&invocation, task),
        }
    };
    tasks::as_task(&invocation, run, |outcome| outcome.code)
}

/// Runs the coordinator and the daemon of machine 0.
fn lead(invocation: &Invocation<'_>, task: Option<&Task>) -> anyhow::Result<Outcome> {
    let options = invocation.options;
    invocation.check_for_machine_0()?;
    if let Some(mirror) = &options.run.mirror {
        restore(mirror, &invocation.output)?;
    }

    let _listings = m2t_data::SharedListings::begin();
    let stored = StoredRun::read(&invocation.output)?.or_parent(invocation.request.branch())?;
    let decision = Decision::make(invocation, &stored)?;
    let plan = decision.check(&stored)?;
    decision.require_memory()?;
    decision.decided.record(&invocation.output)?;

    match Detail::of(options) {
        Detail::Brief => write_stderr(&for_terminal(&plan::brief(invocation, &decision, &plan))),
        Detail::Full => plan::announce(invocation, &decision, &plan),
    }

    let leader = Leader::new(invocation, &decision.decided.setup(), &decision.hardware.devices);
    Ok(Outcome {
        code: children::lead(&leader, &options.live, &invocation.output, task)?,
        output: invocation.output.clone(),
        request: invocation.request.clone(),
        decision,
    })
}

/// Only machine 0 needs the coordinator.
fn require_programs(position: MachinePosition) -> anyhow::Result<()> {
    let coordinator = (position.machine == 0).then_some("m2t-coordinator");
    for name in ["m2t-trainer", "m2t-worker"].into_iter().chain(coordinator) {
        let program = sibling_program(name)?;
        if !program.is_file() {
            return Err(usage!("there is no {}; {}", program.display(), crate::INSTALL_ALL).into());
        }
    }
    Ok(())
}

/// Becomes the daemon of a machine other than 0. Returns only if that fails.
fn follow(invocation: &Invocation<'_>, task: Option<&Task>) -> anyhow::Result<Outcome> {
    if let Some(warning) = &invocation.warning {
        write_stderr(&format!("warning: {warning}"));
    }

    let follower = Follower::new(invocation)?;
    let program = sibling_program("m2t-worker")?;
    if let Some(extension) = follower.extension {
        extension.await_start(task)?;
    }
    if invocation.options.live.json
        && (invocation.request.is_automatic() || invocation.request.output.is_some())
    {
        children::print_output_folder(&invocation.output);
    }

    let error = Command::new(&program)
        .args(follower.daemon.arguments)
        .envs(task.and_then(Task::variable))
        .exec();
    Err(error).with_context(|| format!("cannot run {}", program.display()))
}

/// Fills an empty or damaged output folder from the mirror, because the run there has its recipe already.
fn restore(mirror: &str, output: &Path) -> anyhow::Result<()> {
    let program = sibling_program("m2t-coordinator")?;
    let mut restore = Command::new(&program);
    restore
        .args(["restore", "--if-any", "--output"])
        .arg(output)
        .args(["--", mirror])
        // It is not the child of the process that this variable names.
        .env_remove(m2t_system::PARENT_ENV_VAR);

    let status = restore
        .status()
        .with_context(|| format!("cannot run {}", program.display()))?;
    if !status.success() {
        refuse!("cannot begin with this --mirror, for the reason above");
    }
    Ok(())
}

fn for_terminal(rows: &[Row]) -> String {
    let lines = Vec::from_iter(rows.iter().map(|(name, text)| fitted(name, text)));
    lines.join("\n")
}

#[cfg(test)]
mod tests;
