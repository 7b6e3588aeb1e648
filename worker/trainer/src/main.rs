//! `m2t-trainer`: the process that trains on one device. It also does the work of `m2t` that needs libtorch,
//! such as features and offline evaluation.

use std::io::{IsTerminal, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::mpsc::channel;
use std::sync::{Arc, LazyLock};

use anyhow::Context;
use clap::{CommandFactory, Parser, Subcommand};
use m2t_common::protocol::gpu::GpuName;
use m2t_common::protocol::torch_message::plain_message;
use m2t_common::protocol::trainer::{GenerationConfig, VERSION, VersionMismatch, check_versions};
use m2t_common::quality::evaluation::FeatureClassifier;
use m2t_common::recipe::KnnSettings;
use m2t_common::records::ledger::RunLedger;
use m2t_common::{Generation, UsageError};
use m2t_encoder::hardware::{self, GpuSharing, Hardware};
use m2t_encoder::state::checkpoint;
use m2t_program::log::{Audience, LogFormat, LogOptions, Messages, Results};
use m2t_tools::classify::{self, ClassifyOptions, KNN_HELP, MaskOptions, PROBE_HELP};
use m2t_tools::{choose, doctor, features, predict, sample_features, weights};
use m2t_torch::cuda::{CudaError, catch_failure};
use m2t_training::check_gpu::{check_gpu, connect};
use m2t_training::link::input_error::{InputError, last_event};
use m2t_training::link::membership::Membership;
use m2t_training::link::{DaemonConnection, EventSink, StdoutSink, TrainerTask};
use m2t_training::measure_step::{GroupOptions, StepBenchOptions, measure};
use m2t_training::process::TrainerProcess;
use m2t_training::process::fused_norms::FusedNorms;
use m2t_training::replay;
use m2t_training::{measure_checkpoint, precision};
use m2t_weights::{export, import};
use signal_hook::low_level::exit;

const EXAMPLES: &str = "\
m2t-worker starts one trainer for each device; it is rarely started by hand.
Examples:
  m2t-trainer digest outputs/demo
  m2t-trainer knn outputs/demo --data photographs";

const EXIT_CODES: &str = "\
Exit codes: 0 success; 1 failure, with the reason in one sentence on standard
error; 2 wrong arguments.";

/// Train on one device, and do the work of m2t that needs libtorch
#[derive(Parser)]
#[command(version, long_version = version(), after_help = EXIT_CODES, after_long_help = format!("{EXAMPLES}\n\n{EXIT_CODES}"))]
struct Cli {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    log: LogOptions,
}

/// Text of `--version`. It names libtorch's instruction set, because the exact bits of results depend on it.
fn version() -> &'static str {
    static TEXT: LazyLock<String> = LazyLock::new(|| {
        let build = m2t_build_facts::version!(
            "worker/trainer",
            "worker/encoder",
            "worker/tools",
            "worker/training",
            "worker/torch",
            "common"
        );
        let libtorch = m2t_torch::facts::libtorch();
        format!(
            "{build}\nlibtorch  {} ({})",
            libtorch.release, libtorch.instruction_set
        )
    });
    &TEXT
}

#[derive(Subcommand)]
enum Command {
    /// Train under a daemon (--link), or alone from a configuration file
    Run {
        /// Unix socket of the daemon
        #[arg(
            long,
            conflicts_with = "start",
            required_unless_present = "start",
            requires = "daemon_version"
        )]
        link: Option<PathBuf>,
        /// Version of the daemon, which must be that of this trainer
        #[arg(long, value_name = "VERSION", requires = "link")]
        daemon_version: Option<String>,
        /// JSON file with the configuration that a daemon would send: placement, recipe, paths
        start: Option<PathBuf>,
        /// Compute the slices of each generation in this ledger.json, and stop at its end; reproduces an elastic run
        #[arg(long, value_name = "FILE", conflicts_with = "link")]
        ledger: Option<PathBuf>,
        /// Train on this GPU instead of the CPU; a number or UUID
        #[arg(long, value_name = "NAME")]
        gpu: Option<GpuName>,
    },
    /// Print the GPUs that can be used for training as a line of JSON; m2t-worker calls this when it starts
    Gpus {
        /// Print only these GPUs, by number or UUID; fails if one is missing
        names: Vec<GpuName>,
        /// Print an empty list instead of failing if the machine has no NVIDIA driver or no GPU
        #[arg(long, conflicts_with = "names")]
        if_any: bool,
    },
    /// Form a group of one GPU and leave it; m2t-worker reads from NCCL's log which network it chooses
    Connect {
        /// GPU of the group, by number or UUID
        #[arg(long, value_name = "NAME", default_value = "0")]
        gpu: GpuName,
    },
    /// Check NCCL on one GPU: create a group, use it, abort it, create another; prints a line of JSON
    ///
    /// Several devices use their group until one of them is killed.
    CheckGpu {
        /// GPU to check, by number or UUID
        #[arg(long, value_name = "NAME", default_value = "0")]
        gpu: GpuName,
        #[command(flatten)]
        group: GroupOptions,
    },
    /// Print the digest of a checkpoint's state, after verifying it
    Digest {
        /// Folder of a checkpoint, or output folder of a run for its newest checkpoint
        path: PathBuf,
    },
    /// Classify held-out images by their nearest neighbours in feature space; prints a line of JSON
    #[command(after_help = KNN_HELP)]
    Knn {
        #[command(flatten)]
        of: ClassifyOptions,
        /// Number of neighbours that vote
        #[arg(long, default_value_t = KnnSettings::USUAL.k, value_parser = clap::value_parser!(u32).range(1..=10_000))]
        k: u32,
        /// Temperature T: a neighbour's vote has the weight exp(cosine / T)
        #[arg(long, default_value_t = KnnSettings::USUAL.temperature, value_parser = positive)]
        temperature: f64,
    },
    /// Classify held-out images by ridge regression from features to classes, or measure the mIoU on masks; prints a line of JSON
    #[command(after_help = PROBE_HELP)]
    Probe {
        #[command(flatten)]
        of: ClassifyOptions,
        /// Regularisation λ, as a share of the mean variance of a feature [default: chosen by cross-validation on the
        /// training images]
        #[arg(long, value_name = "SHARE", value_parser = positive)]
        ridge: Option<f64>,
        #[command(flatten)]
        masks: MaskOptions,
    },
    /// Print what libtorch finds on this machine (driver, GPUs, NCCL) as a line of JSON, for `m2t doctor`
    Doctor,
    /// Print the name of libtorch's build; m2t-worker calls this when it starts
    Libtorch,
    /// Measure the training step on generated images; prints a line of JSON
    Measure(StepBenchOptions),
    /// Measure writing and reading the checkpoint of a recipe, without training; prints a line of JSON
    MeasureCheckpoint(measure_checkpoint::CheckpointBenchOptions),
    /// Write a checkpoint's encoder or whole state for PyTorch, timm, transformers or ONNX, with a model card
    #[command(after_long_help = export::LOADING)]
    Export(weights::ExportOptions),
    /// Create a run folder with a checkpoint from weights in a file, a folder or on the Hugging Face hub
    #[command(after_long_help = import::HELP)]
    Import(import::Import),
    /// Fetch and check the model of --distill, and print its digest, width and cost as a line of JSON
    #[command(hide = true)]
    Teacher(import::teacher::TeacherOptions),
    /// Write the features of every image of a folder to a safetensors or .npy file
    #[command(after_long_help = features::HELP)]
    Features(features::FeaturesOptions),
    /// Keep an encoder loaded, for the Python module
    #[command(hide = true)]
    Embed(features::FeaturesOf),
    /// Pick the images whose labels teach most, and write a table and a page to label them
    #[command(after_long_help = choose::HELP)]
    Choose(choose::ChooseOptions),
    /// Label images with a classifier that is fitted to a few labelled ones
    #[command(after_long_help = predict::HELP)]
    Predict(predict::PredictOptions),
    /// Print the features of some images as a line of JSON, for `m2t report`
    #[command(hide = true)]
    SampleFeatures { request: String },
    /// Test the head of a linear evaluation on further sets, for `m2t eval`
    #[command(hide = true)]
    TestHead(m2t_tools::test_head::TestHeadOptions),
    /// Print whether pretrained weights give finite features in float16
    #[command(hide = true)]
    FitsFloat16 { source: PathBuf, pixels: u32 },
}

const PROGRAM: &str = "m2t-trainer";
/// The program that users type for the commands that it passes on.
const FRONT: &str = "m2t";

fn main() -> ExitCode {
    if let Some(code) = m2t_program::describe::answer(Cli::command) {
        return code;
    }

    let arguments: Cli = m2t_program::describe::parse(std::env::args_os(), m2t_common::recipe::key_of_option);
    install_panic_hook();
    m2t_program::log::start(PROGRAM, arguments.log, Audience::Daemon);

    let is_typed = matches!(
        arguments.command,
        Command::Knn { .. }
            | Command::Probe { .. }
            | Command::Export(_)
            | Command::Import(_)
            | Command::Teacher(_)
            | Command::Features(_)
            | Command::Embed(_)
            | Command::Choose(_)
            | Command::Predict(_)
            | Command::TestHead(_)
    );
    let is_measure = matches!(arguments.command, Command::Measure(_));
    let is_passed_on = is_typed || matches!(arguments.command, Command::Digest { .. });
    let name = match m2t_program::log::format() {
        LogFormat::Human if is_passed_on => FRONT,
        _ => PROGRAM,
    };

    match catch_failure(|| run(arguments.command)).unwrap_or_else(|error| Err(error.into())) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            m2t_program::log::log_exit_reason(name, &format!("{error:#}"));
            let is_refusal = error.is::<VersionMismatch>() || (is_measure && error.is::<UsageError>());
            if is_refusal || is_typed && InputError::mark(error).is::<InputError>() {
                return ExitCode::from(2);
            }
            ExitCode::FAILURE
        }
    }
}

fn positive(text: &str) -> Result<f64, &'static str> {
    match text.parse::<f64>() {
        Ok(number) if number.is_finite() && number > 0.0 => Ok(number),
        Ok(_) => Err("it must be positive and finite"),
        Err(_) => Err("it is not a number"),
    }
}

fn run(command: Command) -> anyhow::Result<()> {
    match command {
        Command::Run {
            link,
            daemon_version,
            start,
            ledger,
            gpu,
        } => match link.zip(daemon_version) {
            Some((socket, daemon_version)) => {
                check_versions(&daemon_version, VERSION)?;
                under_a_daemon(&socket, gpu.as_ref())
            }
            None => by_hand(&start.unwrap_or_default(), ledger.as_deref(), gpu.as_ref()),
        },
        Command::Gpus { if_any: true, .. } => print_json(&hardware::gpus_if_any()?),
        Command::Gpus { names, .. } => print_json(&hardware::gpus(&names)?),
        Command::Connect { gpu } => connect(&gpu),
        Command::CheckGpu { gpu, group } => print_json(&check_gpu(&gpu, &group, announce)?),
        Command::Digest { path } => {
            let (_, snapshot) = checkpoint::read(&checkpoint::find(&path))?;
            Ok(writeln!(Results, "{}", snapshot.digest())?)
        }
        Command::Knn { of, k, temperature } => {
            let by = FeatureClassifier::Knn(KnnSettings { k, temperature });
            print_results(&of, by, &MaskOptions::default())
        }
        Command::Probe { of, ridge, masks } => print_results(&of, FeatureClassifier::Probe { ridge }, &masks),
        Command::Doctor => print_json(&doctor::torch_info()),
        Command::Libtorch => Ok(writeln!(Results, "{}", doctor::libtorch_build())?),
        Command::Measure(options) => print_json(&measure(&options, announce)?),
        Command::MeasureCheckpoint(options) => print_json(&measure_checkpoint::measure(&options)?),
        Command::Import(order) if order.describe => print_json(&import::describe(&order)?),
        Command::Import(order) => {
            let imported = import::import(&order)?;
            for warning in &imported.warnings {
                m2t_program::log::warn_user(warning);
            }
            Ok(writeln!(Messages, "{}", imported.summary.join("\n"))?)
        }
        Command::Teacher(options) => print_json(&options.run()?),
        Command::Features(options) => Ok(writeln!(Messages, "{}", features::write(&options)?)?),
        Command::Embed(of) => {
            // Its owner may be killed in the middle of a long request.
            m2t_program::log::when_reader_leaves(|| exit(0));
            m2t_tools::embed::serve(&of)
        }
        Command::Choose(options) => Ok(writeln!(Messages, "{}", choose::write(&options)?)?),
        Command::Predict(options) => match predict::write(&options)? {
            predicted if options.json => print_json(&predicted),
            predicted => Ok(writeln!(Messages, "{predicted}")?),
        },
        Command::TestHead(options) => Ok(writeln!(
            Results,
            "{}",
            m2t_tools::test_head::test(&options)?.join("\n")
        )?),
        Command::FitsFloat16 { source, pixels } => print_json(&precision::fits_float16(&source, pixels)?),
        Command::SampleFeatures { request } => {
            print_json(&sample_features::compute(&serde_json::from_str(&request)?)?)
        }
        Command::Export(order) => {
            let exported = order.write()?;
            if let Some(misfit) = exported.misfit {
                m2t_program::log::write_stderr(&format!("{FRONT}: {misfit}"));
            }
            Ok(writeln!(Messages, "{}", exported.summary)?)
        }
    }
}

fn announce(line: impl std::fmt::Display) {
    // Messages cannot fail.
    let _ = writeln!(Messages, "{line}");
}

/// A terminal gets fewer digits and a sentence. It keeps the JSON, because programs may read that through one.
fn print_results(
    options: &ClassifyOptions,
    by: FeatureClassifier,
    masks: &MaskOptions,
) -> anyhow::Result<()> {
    for of_set in options.per_test_set()? {
        let mut result = classify::measure(&of_set, by, masks)?;
        if std::io::stdout().is_terminal() {
            let sentence = result.to_string();
            result.round();
            print_json(&result)?;
            m2t_program::log::write_stderr(&sentence);
        } else {
            print_json(&result)?;
        }
    }
    Ok(())
}

fn print_json(value: &impl serde::Serialize) -> anyhow::Result<()> {
    Ok(writeln!(Results, "{}", serde_json::to_string(value)?)?)
}

fn under_a_daemon(socket: &std::path::Path, gpu: Option<&GpuName>) -> anyhow::Result<()> {
    die_with_the_daemon()?;
    // Batch systems signal all processes of a machine at once, but only the daemon acts: it drains, then
    // closes the connection. A trainer that ended here would lose its step.
    m2t_system::on_stop_request(|_| {}).context("cannot install signal handlers")?;

    let (link, tasks) = DaemonConnection::connect(socket, || {
        // The daemon ends a trainer by closing the connection. If the daemon dies, the kernel kills it.
        tracing::debug!("the daemon closed the connection; exiting");
        exit(1);
    })?;
    let events: Arc<dyn EventSink> = Arc::new(link);

    let mut generation = Generation(0);
    let ended = Hardware::named(gpu, GpuSharing::Exclusive).and_then(|hardware| {
        let folder = m2t_system::folder_of(socket);
        let norms = FusedNorms::with_marks_in(folder);
        let mut life = TrainerProcess::new(Arc::clone(&events), hardware, norms, folder.to_owned());
        let ended = life.run(&tasks);
        generation = life.generation;
        ended
    });

    // The daemon logs the reason.
    if let Err(error) = &ended {
        events.send(generation, last_event(error));
    }
    exit(i32::from(ended.is_err()))
}

fn by_hand(
    file: &std::path::Path,
    ledger: Option<&std::path::Path>,
    gpu: Option<&GpuName>,
) -> anyhow::Result<()> {
    let hardware = Hardware::named(gpu, GpuSharing::Exclusive)?;
    let text = std::fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
    let mut config: GenerationConfig = serde_json::from_slice(&text)
        .with_context(|| format!("{} is not a valid configuration", file.display()))?;
    anyhow::ensure!(
        config.placement.devices.len() == 1,
        "a trainer started by hand trains alone; place all ranks on one device"
    );

    let lists = config.output.clone();
    let (task, tasks) = channel();
    if let Some(file) = ledger {
        let text = std::fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
        let account: RunLedger = serde_json::from_slice(&text)
            .with_context(|| format!("{} is not the ledger.json of a run", file.display()))?;
        config.stretches = account.stretches;
        for generation in replay::tasks(&config, &account.ledger)? {
            task.send(generation)?;
        }
    } else {
        let membership = Arc::new(Membership::new(config.generation));
        task.send(TrainerTask::Start(Box::new(config), membership))?;
    }
    drop(task);
    TrainerProcess::new(Arc::new(StdoutSink), hardware, FusedNorms::default(), lists).run(&tasks)
}

/// Has the kernel kill this process if the daemon dies, so that it releases the device. The signal is in fact
/// sent when the daemon's *thread* that started this process ends, but that thread lives as long as the
/// daemon. Afterwards compares the parent, because the daemon may have died before this call.
fn die_with_the_daemon() -> anyhow::Result<()> {
    let parent = rustix::process::getppid();
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))
        .context("cannot set the parent death signal")?;
    anyhow::ensure!(rustix::process::getppid() == parent, "the daemon has exited");
    Ok(())
}

/// Prints a panic as one sentence, and the standard trace before it if RUST_BACKTRACE is set.
fn install_panic_hook() {
    let standard = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        let what = info.payload_as_str().unwrap_or("no message");
        match CudaError::in_message(what) {
            // `catch_failure` returns it as an error.
            Some(CudaError::OutOfMemory | CudaError::NoEngine) => return,
            // The process may not get that far: libtorch aborts if it cannot free a tensor.
            Some(error) => return m2t_program::log::log_exit_reason(PROGRAM, &error.to_string()),
            None => {}
        }

        if std::env::var_os("RUST_BACKTRACE").is_some() {
            standard(info);
        }
        m2t_program::log::log_exit_reason(PROGRAM, &format!("internal error: {}", plain_message(what)));
    }));
}
