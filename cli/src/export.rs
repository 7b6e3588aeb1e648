//! Exports a run in this process, because loading libtorch would take longer than that.

use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;

use clap::Parser;
use m2t_program::log::{Messages, warn_user, write_stderr};
use m2t_run_files::checkpoints::{CheckpointFolder, is_checkpoint};
use m2t_weights::export::{Export, export};

#[derive(Parser)]
#[command(disable_help_flag = true)]
struct Arguments {
    #[command(flatten)]
    order: Export,
}

/// Returns the order if it is for a pretraining run alone. The trainer has classifiers, pretrained models, the help and wrong options.
pub fn without_libtorch(arguments: &[OsString]) -> Option<Export> {
    let Arguments { order } =
        Arguments::try_parse_from([&"export".into()].into_iter().chain(arguments)).ok()?;
    let has_state = is_checkpoint(&order.run) || CheckpointFolder::of(&order.run).folder().is_dir();
    let recipe = m2t_run_files::checkpoint_recipe(&order.run).filter(|_| has_state)?;
    recipe.training.linear.is_none().then_some(order)
}

pub fn run(order: &Export) -> anyhow::Result<ExitCode> {
    crate::start_log();
    let exported = export(order).map_err(crate::refusal)?;

    if let Some(defect) = &exported.defect {
        warn_user(&defect.warning(&order.run));
    }
    if let Some(misfit) = exported.misfit {
        write_stderr(&format!("m2t: {misfit}"));
    }
    writeln!(Messages, "{}", exported.summary)?;
    Ok(ExitCode::SUCCESS)
}
