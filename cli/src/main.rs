//! `m2t`, the operator's tool: parses the command line and calls the module that does the work.

use std::ffi::OsString;
use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, CommandFactory, Parser, Subcommand};
use m2t::commands::{self, ControlCommand};
use m2t::{
    audit, data, demo, describe, doctor, help, launch, metrics, recipe, report, set_up, status, train,
};
use m2t_common::UsageError;
use m2t_common::protocol::machine::RunOutcome;
use m2t_common::recipe::key_of_option;
use m2t_data::synth::{Synth, SynthError, generate};
use m2t_machine::gpus::DriverNotReady;
use m2t_program::log::{Messages, Results};

const VERSION: &str = m2t_build_facts::version!("cli", "proto", "common");

/// Train encoders without labels, with Momentum² Teacher or by distillation, and evaluate and export them
#[derive(Parser)]
#[command(
    name = "m2t",
    version,
    long_version = VERSION,
    help_template = help::template(&Command::augment_subcommands(clap::Command::new("m2t"))),
    after_help = help::EXIT_CODES,
    after_long_help = help::M2T
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Generate sample images, train a small encoder on them, and evaluate it
    #[command(after_help = demo::HELP)]
    Demo,
    /// Train an encoder on this machine, alone or with others
    Train(train::TrainOptions),
    /// Evaluate an encoder as published: train a linear head on it, on this machine, alone or with others
    Eval(train::eval::EvalOptions),
    /// Train on many hosts over ssh: start the coordinator on the first host and a worker on each
    Launch(launch::LaunchOptions),
    /// Agent that `m2t launch` runs on each host
    #[command(name = launch::AGENT_COMMAND, hide = true)]
    LaunchSeat,
    /// Supervisor under which the agent runs a program
    #[command(name = launch::KEEPER, hide = true)]
    LaunchKeep,
    /// Show the status of a run
    Status(status::StatusOptions),
    #[command(flatten)]
    Order(ControlCommand),
    /// Check whether this machine can train, and print how to fix what is wrong
    Doctor(doctor::DoctorOptions),
    /// Download the libtorch that the trainer needs, and leave your own torch as it is
    SetUp(set_up::SetUpOptions),
    /// Print a recipe with the source of each value; without a name, list the published runs
    Recipe(recipe::RecipeOptions),
    /// Write a page with plots of one or several runs, which needs no network
    Report(report::ReportOptions),
    /// Export the metrics of runs to TensorBoard or CSV
    Metrics(metrics::MetricsOptions),
    /// Export a run to TensorBoard until the input ends, for the coordinator
    #[command(hide = true)]
    ExportLive { run: PathBuf, logs: Option<PathBuf> },
    /// Prove from a run's output folder that every sample counted exactly once
    Audit(audit::AuditOptions),
    /// Print a completion script for a shell
    Completions(describe::CompletionsOptions),
    /// Write the programs' man pages to a folder
    Man(describe::ManOptions),
    /// Create, arrange, check and pack data sets
    #[command(subcommand)]
    Data(DataCommand),
    /// Inspect a checkpoint
    #[command(subcommand)]
    Checkpoint(CheckpointCommand),
    /// Classify held-out images by their nearest neighbours in feature space
    Knn(TrainerArgs),
    /// Classify held-out images by ridge regression from features to classes, or measure the mIoU on masks
    Probe(TrainerArgs),
    /// Export a checkpoint's encoder, or its whole state, for PyTorch, timm, transformers or ONNX
    Export(TrainerArgs),
    /// Write the features of every image in a folder to a file for other tools
    Features(TrainerArgs),
    /// Keep an encoder loaded, for the Python module
    #[command(hide = true)]
    Embed(TrainerArgs),
    /// Pick the images whose labels teach most, and write a table and a page to label them
    Choose(TrainerArgs),
    /// Label images with a classifier that is fitted to a few labelled ones
    Predict(TrainerArgs),
    /// Turn weights of the published implementation, torchvision, timm, transformers or Meta into a run's output folder
    Import(TrainerArgs),
    /// Read the weights or the teacher of a run without libtorch, for the other programs
    #[command(subcommand, hide = true)]
    Read(m2t::read::ReadCommand),
}

#[derive(Args)]
#[command(disable_help_flag = true)]
struct TrainerArgs {
    /// Arguments of the same command of `m2t-trainer`; `--help` lists them, with examples
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

impl TrainerArgs {
    fn run(self, command: &str) -> anyhow::Result<ExitCode> {
        m2t::run_trainer(&[vec![command.into()], self.arguments].concat())
    }
}

#[derive(Subcommand)]
enum DataCommand {
    /// Write a small labelled set of synthetic photographs to DIR/train and DIR/val, to try m2t without data
    /// of your own
    Synth(SynthOptions),
    /// Read and decode every image of a data folder, and report what was found
    Check(data::CheckOptions),
    /// Write the picture that training makes of an image file
    Decode(data::DecodeOptions),
    /// Sort a flat folder of labelled images into one folder per class
    Arrange(data::ArrangeOptions),
    /// Copy a data folder into a few large files, which can be used in its place
    Pack(data::PackOptions),
    /// Restore a data folder from its packed files
    Unpack(data::UnpackOptions),
    /// Write the decoded images of a run to standard output, for the Python module
    #[command(hide = true)]
    Pictures(data::PicturesOptions),
    /// Decode one file after another, for the Python module
    #[command(hide = true)]
    Decoder,
}

#[derive(Args)]
#[command(after_help = help::SYNTH)]
struct SynthOptions {
    /// New or empty folder for the images
    dir: PathBuf,
    /// Random seed; each seed gives different images
    #[arg(long)]
    seed: Option<u64>,
    /// Number of classes
    #[arg(long)]
    classes: Option<u32>,
    /// Training images per class
    #[arg(long)]
    train_per_class: Option<u32>,
    /// Validation images per class
    #[arg(long)]
    val_per_class: Option<u32>,
    /// Width and height of an image in pixels
    #[arg(long)]
    pixels: Option<u32>,
}

#[derive(Subcommand)]
enum CheckpointCommand {
    /// Print the digest of the state in a checkpoint
    #[command(after_long_help = help::DIGEST)]
    Digest {
        /// Checkpoint folder, or a run's output folder for its newest checkpoint
        path: OsString,
    },
    /// Print the folder of the checkpoint that commands take from a run
    #[command(after_long_help = help::CHECKPOINT_PATH)]
    Path {
        /// The run's output folder
        run: PathBuf,
    },
}

fn main() -> ExitCode {
    if let Some(code) = m2t_program::describe::answer(|| describe::with_trainers_options(Cli::command())) {
        return code;
    }

    let arguments = std::env::args_os().map(train::published_spelling);
    let cli: Cli = m2t_program::describe::parse(arguments, key_of_option);

    run(cli.command).unwrap_or_else(|error| {
        m2t_program::log::write_stderr(&format!("m2t: {error:#}"));
        if error.is::<DriverNotReady>() {
            return ExitCode::from(RunOutcome::Failed.exit_code());
        }
        ExitCode::from(if error.is::<UsageError>() { 2 } else { 1 })
    })
}

fn run(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::Demo => demo::run(&mut Messages, &mut Results),
        Command::Train(options) => train::train(&options, &mut Messages),
        Command::Eval(options) => train::eval::eval(&options, &mut Messages),
        Command::Launch(options) => launch::launch(&options),
        Command::LaunchSeat => launch::serve_launcher().map(|()| ExitCode::SUCCESS),
        Command::LaunchKeep => launch::supervise().map(|()| ExitCode::SUCCESS),
        Command::Status(options) => status::run(&options, &mut Results),
        Command::Order(order) => commands::run(order, &mut Messages),
        Command::Doctor(options) => doctor::run(&options, VERSION, &mut Messages),
        Command::SetUp(options) => set_up::run(&options, &mut Results),
        Command::Recipe(options) => recipe::run(&options, &mut Results),
        Command::Report(options) => report::run(&options, &mut Messages),
        Command::Metrics(options) => metrics::run(&options, &mut Messages),
        Command::ExportLive { run, logs } => metrics::export_live(&run, logs.as_deref(), &mut Results),
        Command::Audit(options) => audit::run(&options, &mut Messages),
        Command::Completions(options) => describe::completions(&options, &mut Results),
        Command::Man(options) => describe::man(&options),
        Command::Data(DataCommand::Synth(options)) => make_data(options),
        Command::Data(DataCommand::Check(options)) => data::check(&options, &mut Messages),
        Command::Data(DataCommand::Decode(options)) => data::decode(&options),
        Command::Data(DataCommand::Decoder) => data::serve_decoder(),
        Command::Data(DataCommand::Arrange(options)) => data::arrange(options, &mut Messages),
        Command::Data(DataCommand::Pack(options)) => data::pack(options, &mut Messages),
        Command::Data(DataCommand::Unpack(options)) => data::unpack(options, &mut Messages),
        Command::Data(DataCommand::Pictures(options)) => data::pictures(&options, &mut Results),
        Command::Checkpoint(CheckpointCommand::Digest { path }) => {
            m2t::read::print_digest(path.as_ref(), &mut Results)
        }
        Command::Checkpoint(CheckpointCommand::Path { run }) => m2t::print_checkpoint(&run, &mut Results),
        Command::Knn(arguments) => arguments.run("knn"),
        Command::Probe(arguments) => arguments.run("probe"),
        Command::Export(given) => match m2t::export::without_libtorch(&given.arguments) {
            Some(order) => m2t::export::run(&order),
            None => given.run("export"),
        },
        Command::Features(arguments) => arguments.run("features"),
        Command::Embed(arguments) => {
            m2t::become_trainer(&[vec!["embed".into()], arguments.arguments].concat())
        }
        Command::Choose(arguments) => arguments.run("choose"),
        Command::Predict(arguments) => arguments.run("predict"),
        Command::Import(given) => match m2t::read::import_of(&given.arguments) {
            Some(command) => m2t::read::run(&command, &mut Results),
            None => given.run("import"),
        },
        Command::Read(command) => m2t::read::run(&command, &mut Results),
    }
}

fn make_data(options: SynthOptions) -> anyhow::Result<ExitCode> {
    let usual = Synth::new(options.dir);
    let settings = Synth {
        seed: options.seed.unwrap_or(usual.seed),
        classes: options.classes.unwrap_or(usual.classes),
        train_per_class: options.train_per_class.unwrap_or(usual.train_per_class),
        val_per_class: options.val_per_class.unwrap_or(usual.val_per_class),
        pixels: options.pixels.unwrap_or(usual.pixels),
        dir: usual.dir,
    };

    let summary = generate(&settings).map_err(|error| match error {
        SynthError::Setting { .. } | SynthError::NotEmpty { .. } => UsageError::of(error).into(),
        _ => anyhow::Error::new(error),
    })?;

    let dir = settings.dir.display();
    let pictures = format!(
        "{} pictures to {dir}/train and {} to {dir}/val",
        summary.train, summary.val
    );
    writeln!(Messages, "wrote {pictures}, of {} classes", summary.classes.len())?;
    Ok(ExitCode::SUCCESS)
}
