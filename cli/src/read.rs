//! Reads and imports weights in this process, because loading libtorch would take longer than that. Other programs ask through `m2t read`.

use std::ffi::OsString;
use std::io::Write;
use std::path::Path;
use std::process::ExitCode;

use clap::Parser;
use m2t_common::recipe::TeacherFacts;
use m2t_common::recipe::facts::Pretrained;
use m2t_common::{UsageError, usage};
use m2t_program::log::{LogFormat, LogOptions, Messages, warn_user};
use m2t_trainer_client::{NewImages, WeightsReader};
use m2t_weights::checkpoint;
use m2t_weights::import::teacher::TeacherOptions;
use m2t_weights::import::{self, Import, describe};

#[derive(Debug, clap::Subcommand)]
pub enum ReadCommand {
    /// As `m2t import`
    Import(Import),
    /// As `m2t-trainer teacher`
    Teacher(TeacherOptions),
}

#[derive(Parser)]
#[command(disable_help_flag = true)]
struct ImportArguments {
    #[command(flatten)]
    order: Import,
    #[command(flatten)]
    log: LogOptions,
}

/// The reader that is linked into this program.
pub(crate) struct LinkedReader;

impl WeightsReader for LinkedReader {
    fn describe_weights(&self, source: &str) -> Result<Pretrained, UsageError> {
        match describe(&Import::of_init(source)) {
            Ok(description) => Ok(description.facts),
            Err(error) => Err(usage!("--init: {}", UsageError::of(error))),
        }
    }

    fn describe_teacher(
        &self,
        source: &str,
        images: Option<NewImages<'_>>,
    ) -> Result<TeacherFacts, UsageError> {
        let options = TeacherOptions {
            source: source.to_owned(),
            data: images.map(|images| images.data.to_owned()),
            earlier: images.and_then(|images| images.earlier).map(Path::to_owned),
            ..TeacherOptions::default()
        };
        options
            .run()
            .map_err(|error| usage!("--distill: {}", UsageError::of(error)))
    }
}

/// Returns the command that the `arguments` of `m2t import` stand for. The trainer has the help, wrong options and logs in JSON.
pub fn import_of(arguments: &[OsString]) -> Option<ReadCommand> {
    let parsed = ImportArguments::try_parse_from([&"import".into()].into_iter().chain(arguments));
    let ImportArguments { order, log } = parsed.ok()?;
    (log.log == LogFormat::Human).then_some(ReadCommand::Import(order))
}

pub fn run(command: &ReadCommand, out: &mut impl Write) -> anyhow::Result<ExitCode> {
    let json = match command {
        ReadCommand::Import(order) if !order.describe => return write_run(order),
        ReadCommand::Import(order) => serde_json::to_string(&describe(order).map_err(crate::refusal)?)?,
        ReadCommand::Teacher(options) => serde_json::to_string(&options.run()?)?,
    };
    writeln!(out, "{json}")?;
    Ok(ExitCode::SUCCESS)
}

fn write_run(order: &Import) -> anyhow::Result<ExitCode> {
    crate::start_log();
    let imported = import::import(order).map_err(crate::refusal)?;
    for warning in &imported.warnings {
        warn_user(warning);
    }
    writeln!(Messages, "{}", imported.summary.join("\n"))?;
    Ok(ExitCode::SUCCESS)
}

/// Verifies the checkpoint, as `m2t-trainer digest` does.
pub fn print_digest(path: &Path, out: &mut impl Write) -> anyhow::Result<ExitCode> {
    let (manifest, _) = checkpoint::read(&checkpoint::find(path))?;
    writeln!(out, "{}", manifest.state_digest)?;
    Ok(ExitCode::SUCCESS)
}
