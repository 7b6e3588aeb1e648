//! The commands of `m2t-trainer` that only read weights. Loading libtorch would take longer than they do.

use std::io::Write;
use std::path::Path;
use std::process::ExitCode;

use m2t_weights::checkpoint;
use m2t_weights::import::teacher::TeacherOptions;
use m2t_weights::import::{Import, describe};

#[derive(Debug, clap::Subcommand)]
pub enum ReadCommand {
    /// As `m2t import --describe`
    Import(Import),
    /// As `m2t-trainer teacher`
    Teacher(TeacherOptions),
}

pub fn run(command: &ReadCommand, out: &mut impl Write) -> anyhow::Result<ExitCode> {
    let json = match command {
        ReadCommand::Import(import) => serde_json::to_string(&describe(import)?)?,
        ReadCommand::Teacher(options) => serde_json::to_string(&options.run()?)?,
    };
    writeln!(out, "{json}")?;
    Ok(ExitCode::SUCCESS)
}

/// Verifies the checkpoint, as `m2t-trainer digest` does.
pub fn print_digest(path: &Path, out: &mut impl Write) -> anyhow::Result<ExitCode> {
    let (manifest, _) = checkpoint::read(&checkpoint::find(path))?;
    writeln!(out, "{}", manifest.state_digest)?;
    Ok(ExitCode::SUCCESS)
}
