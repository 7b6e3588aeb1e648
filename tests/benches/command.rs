//! `bench command`: whole commands from start to end, against the same work in plain PyTorch.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use m2t_run_files::quality::Ending;
use serde_json::Value;
use testbed::measurement::{Measurement, rounded};

use crate::data_sets::DataSet;
use crate::programs::{self, m2t, succeed};
use crate::script;

const STUDENT: &str = "timm/mobilenetv3_large_100.ra_in1k";
const TEACHER: &str = "facebook/dinov2-small";
const CLASSIFIER: &str = "timm/resnet18.a1_in1k";

#[derive(clap::Args)]
pub(crate) struct Options {
    #[arg(long, value_delimiter = ',', default_value = "train,knn")]
    cases: Vec<Case>,
    /// Folder with train and val or test [default: bloodcells for train, and CIFAR-10 for knn]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Change a key of the recipe of the case train; may be given several times
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Keep the run of the case train in this folder, which must be new
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
    #[arg(long, value_parser = ["pytorch"], required = true)]
    against: String,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum Case {
    Train,
    Knn,
}

/// What a command took.
struct Cost {
    seconds: f64,
    /// Of all its processes together. Shared pages count once.
    peak_mib: u64,
    /// The last line of JSON that it printed.
    said: Value,
}

pub(crate) fn run(scratch: &Path, options: &Options) -> Result<()> {
    let own = || options.data.as_ref().map(|folder| DataSet::of_user(folder, 0));
    options.cases.iter().try_for_each(|case| match case {
        Case::Train => {
            let output = options.keep.clone().unwrap_or_else(|| scratch.join("run"));
            ensure!(!output.exists(), "{} exists", output.display());
            train(
                &own().unwrap_or_else(|| DataSet::usual("bloodcells"))?,
                &output,
                scratch,
                &options.set,
            )
        }
        Case::Knn => knn(&own().unwrap_or_else(|| DataSet::cifar10(scratch))?, scratch),
    })
}

fn train(data: &DataSet, output: &Path, scratch: &Path, sets: &[String]) -> Result<()> {
    let mut command = programs::train(data, output, sets);
    // The machine's cache must not have the teacher's features.
    command.env("M2T_CACHE", scratch.join("cache"));
    let ours = Cost::of(command.args(["--init", STUDENT, "--distill", TEACHER]))?;
    let verdict = Ending::read(output, "")?
        .judgement
        .comparison
        .context("the run has no verdict")?;
    let theirs = Cost::of(
        script("pytorch_command")?
            .arg(&data.folder)
            .args([STUDENT, "train", TEACHER])
            .arg(output),
    )?;
    print("train", data, Some(verdict.result.score()), [ours, theirs]);
    Ok(())
}

/// The run takes no step that changes its encoder, so both sides have the same weights.
fn knn(data: &DataSet, scratch: &Path) -> Result<()> {
    let output = scratch.join("frozen");
    let sets = [
        "pixels=32",
        "steps=1",
        "encoder_lr_share=0",
        "encoder_statistics=fixed",
        "run.evaluate=off",
    ];
    succeed(programs::train(data, &output, &sets.map(str::to_owned)).args(["--init", CLASSIFIER]))?;
    let ours = Cost::of(
        m2t("knn")
            .arg("--keep-duplicates")
            .arg(&output)
            .arg("--data")
            .arg(&data.folder)
            .arg("--k=200"),
    )?;
    let theirs = Cost::of(
        script("pytorch_command")?
            .arg(&data.folder)
            .args([CLASSIFIER, "knn", "32", "200"]),
    )?;
    print("knn", data, ours.said["top1"].as_f64(), [ours, theirs]);
    Ok(())
}

fn print(case: &str, data: &DataSet, top1: Option<f64>, [ours, theirs]: [Cost; 2]) {
    let percent = |share: Option<f64>| share.map(|share| rounded(100.0 * share));
    let line = Measurement::new("command", case, "s", &[ours.seconds])
        .against("pytorch", &[theirs.seconds])
        .with("data", data.name())
        .with("peak_mib", ours.peak_mib)
        .with("baseline_peak_mib", theirs.peak_mib)
        .with("knn", percent(top1))
        .with("baseline_knn", percent(theirs.said["top1"].as_f64()));
    println!("{line}");
}

impl Cost {
    fn of(command: &mut Command) -> Result<Self> {
        let said = tempfile::NamedTempFile::new()?;
        let (began, mut peak_kib) = (Instant::now(), 0);
        let mut child = command.stdin(Stdio::null()).stdout(said.reopen()?).spawn()?;
        let status = loop {
            match child.try_wait()? {
                Some(status) => break status,
                None => peak_kib = peak_kib.max(kib_of_family(&child.id().to_string())),
            }
            std::thread::sleep(Duration::from_millis(500));
        };
        ensure!(status.success(), "{command:?} failed ({status})");
        let said = fs::read_to_string(said)?;
        eprint!("{said}");
        Ok(Self {
            seconds: began.elapsed().as_secs_f64(),
            peak_mib: peak_kib >> 10,
            said: said
                .lines()
                .rev()
                .find_map(|line| line.parse().ok())
                .unwrap_or_default(),
        })
    }
}

/// Returns the proportional set size of a process and its descendants. One that has just ended has none.
fn kib_of_family(process: &str) -> u64 {
    let folder = Path::new("/proc").join(process);
    let read = |file: PathBuf| fs::read_to_string(file).unwrap_or_default();
    let sizes = read(folder.join("smaps_rollup"));
    let own = sizes
        .lines()
        .find_map(|line| line.strip_prefix("Pss:")?.split_whitespace().next()?.parse().ok());
    let threads = fs::read_dir(folder.join("task")).into_iter().flatten().flatten();
    let children: String = threads
        .map(|thread| read(thread.path().join("children")))
        .collect();
    own.unwrap_or(0) + children.split_whitespace().map(kib_of_family).sum::<u64>()
}
