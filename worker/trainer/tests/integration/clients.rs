//! Runs the Python scripts in `clients/`, and computes the commands that they ask for through `clients/tools.py`.
//!
//! The scripts give hundreds of commands. A start of `m2t-trainer` for each would cost more than all their work.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, Mutex};

use clap::Parser;
use m2t_common::Rank;
use m2t_common::protocol::machine::StopRequest;
use m2t_common::quality::evaluation::FeatureClassifier;
use m2t_common::recipe::KnnSettings;
use m2t_encoder::state::State;
use m2t_encoder::state::checkpoint::{self, CheckpointMetadata};
use m2t_program::log::{self, Audience, LogFormat, LogOptions};
use m2t_tools::classify::{ClassifyOptions, MaskOptions, measure};
use m2t_tools::{choose, features, predict, weights};
use m2t_torch::collective::SingleDevice;
use m2t_training::link::input_error::InputError;
use m2t_training::training::objective::pretraining;
use m2t_training::training::step::Trainer;
use m2t_weights::import::Import;
use m2t_weights::import::teacher::TeacherOptions;
use serde::Deserialize;
use serde_json::{Value, json, to_string};
use tch::{Device, Kind, Tensor};

use crate::python::{python, workspace};

/// Held during a command, because the working folder and standard error belong to the whole process.
static ANSWERING: Mutex<()> = Mutex::new(());

#[derive(Deserialize)]
struct Request {
    folder: PathBuf,
    words: Vec<String>,
}

#[derive(Parser)]
#[command(no_binary_name = true)]
enum Tool {
    Import(Import),
    Teacher(TeacherOptions),
    Export(weights::ExportOptions),
    Features(features::FeaturesOptions),
    Choose(choose::ChooseOptions),
    Predict(predict::PredictOptions),
    /// With one neighbour.
    Knn(ClassifyOptions),
    Probe {
        #[command(flatten)]
        of: ClassifyOptions,
        #[command(flatten)]
        masks: MaskOptions,
    },
    /// Trains an imported run for a step on noise, writes its checkpoint, and gives the loss.
    Step {
        run: PathBuf,
    },
}

/// Runs scripts, each with its arguments, after importing `modules` once. `NAME.py` works in `folder/NAME`.
///
/// Returns `None` if there is no Python.
pub(crate) fn run_clients(folder: &Path, modules: &str, scripts: &[&str]) -> Option<()> {
    let mut command = python(&workspace().join("tests/clients/together.py"))?;
    command.args(modules.split(' '));
    for line in scripts {
        let mut words = line.split(' ');
        let script = workspace().join("worker/trainer/tests/clients");
        let script = script.join(words.next().unwrap());
        command.arg("--").arg(folder.join(script.file_stem().unwrap()));
        command.arg(script).args(words);
    }
    command.envs([("HF_HUB_OFFLINE", "1"), ("ORT_DISABLE_TELEMETRY", "1")]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());

    let options = LogOptions { log: LogFormat::Json };
    log::start("m2t-trainer", options, Audience::Daemon);
    let mut client = command.spawn().unwrap();
    let mut answers = client.stdin.take().unwrap();
    for line in BufReader::new(client.stdout.take().unwrap()).lines() {
        let line = line.unwrap();
        match line.strip_prefix("request: ") {
            Some(request) => {
                let answer = answer(&serde_json::from_str(request).unwrap(), &folder.join("log"));
                writeln!(answers, "{answer}").unwrap();
            }
            None => println!("{line}"),
        }
    }
    assert!(client.wait().unwrap().success(), "a script has failed");
    Some(())
}

fn answer(request: &Request, log_file: &Path) -> Value {
    let _alone = ANSWERING.lock();
    let own_folder = std::env::current_dir().unwrap();
    let own_stderr = rustix::io::dup(std::io::stderr()).unwrap();
    std::env::set_current_dir(&request.folder).unwrap();
    rustix::stdio::dup2_stderr(File::create(log_file).unwrap()).unwrap();
    m2t_torch::set_threads(1);

    let (code, result) = match std::panic::catch_unwind(|| Tool::try_parse_from(&request.words)?.run()) {
        Ok(Ok(result)) => (0, result),
        Ok(Err(error)) => {
            log::log_exit_reason("m2t", &format!("{error:#}"));
            let is_refusal = InputError::mark(error).is::<InputError>();
            (if is_refusal { 2 } else { 1 }, String::new())
        }
        Err(_) => (101, String::new()),
    };

    rustix::stdio::dup2_stderr(own_stderr).unwrap();
    std::env::set_current_dir(own_folder).unwrap();
    json!({ "code": code, "result": result, "log": std::fs::read_to_string(log_file).unwrap() })
}

impl Tool {
    fn run(self) -> anyhow::Result<String> {
        Ok(match self {
            Self::Import(order) => {
                let imported = m2t_weights::import::import(&order)?;
                [imported.warnings, imported.summary].concat().join("\n")
            }
            Self::Teacher(options) => to_string(&options.run()?)?,
            Self::Export(order) => {
                let exported = order.write()?;
                exported
                    .misfit
                    .map(|misfit| format!("{misfit}\n"))
                    .unwrap_or_default()
                    + &exported.summary
            }
            Self::Features(options) => features::write(&options)?,
            Self::Choose(options) => choose::write(&options)?,
            Self::Predict(options) => match predict::write(&options)? {
                predicted if options.json => to_string(&predicted)?,
                predicted => predicted.to_string(),
            },
            Self::Knn(of) => {
                let nearest = KnnSettings {
                    k: 1,
                    ..KnnSettings::USUAL
                };
                to_string(&measure(
                    &of,
                    FeatureClassifier::Knn(nearest),
                    &MaskOptions::default(),
                )?)?
            }
            Self::Probe { of, masks } => {
                to_string(&measure(&of, FeatureClassifier::Probe { ridge: None }, &masks)?)?
            }
            Self::Step { run } => step(&run).to_string(),
        })
    }
}

fn step(run: &Path) -> f64 {
    let (manifest, snapshot) = checkpoint::read(&checkpoint::find(run)).unwrap();
    let recipe = &manifest.recipe;
    let mut state = State::restored(recipe, &snapshot).unwrap();

    tch::manual_seed(state.step.0 as i64);
    let [n_images, side] = [recipe.training.batch, recipe.training.pixels].map(i64::from);
    let views = [(); 2].map(|()| Tensor::randn([n_images, 3, side, side], (Kind::Float, Device::Cpu)));
    let objective = pretraining(recipe, &state.spec);
    let schedule = recipe.plan(64).unwrap().schedule;
    let group = Arc::new(SingleDevice::default());
    let committed = Trainer::new(recipe, &[Rank(0)], &mut state, &*objective, group)
        .step(&[views.into()], &schedule, StopRequest::Continue)
        .unwrap();

    let metadata = CheckpointMetadata {
        recipe: recipe.clone(),
        n_samples: 64,
        origin: None,
        measures: Default::default(),
    };
    let snapshot = state.snapshot(1, &SingleDevice::default()).unwrap();
    checkpoint::write(&run.join("checkpoints"), &snapshot.tensor_refs(), &metadata).unwrap();
    committed.loss
}
