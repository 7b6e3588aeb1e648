//! `bench warm-start`: what `m2t train DATA --init WEIGHTS` gains in k-NN accuracy, with the automatic recipe.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use testbed::Binaries;
use testbed::measurement::{Measurement, rounded};

use crate::json_lines;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Folder with train and val or test [default: clothing and cifar10 in M2T_SHARED/datasets, or ../shared/datasets]
    #[arg(long, value_name = "DIR", requires_all = ["pixels", "steps"])]
    data: Option<PathBuf>,
    /// Side of the images
    #[arg(long, requires = "data")]
    pixels: Option<u32>,
    /// Length of a run
    #[arg(long, requires = "data")]
    steps: Option<u32>,
    /// Merge the training and held-out images, and hold out each of N parts once; 0: classify the held-out images
    #[arg(long, value_name = "N", default_value_t = 5, requires = "data")]
    folds: u32,
    /// Pretrained weights, as for m2t train
    #[arg(long, value_name = "WEIGHTS", default_value = "timm/resnet18.a1_in1k")]
    init: String,
    #[arg(long, value_delimiter = ',', default_value = "1,2,3")]
    seeds: Vec<u32>,
}

struct Case {
    data: PathBuf,
    pixels: u32,
    steps: u32,
    folds: u32,
}

pub(crate) fn run(folder: &Path, options: &Options) -> Result<()> {
    for case in cases(folder, options)? {
        let name = case.data.file_name().unwrap_or_default().to_string_lossy();
        let imported = folder.join(format!("{name}-start"));
        succeed(m2t("import").arg(&options.init).arg("--to").arg(&imported))?;
        let start = case.accuracy(&imported)?;
        let (mut ends, mut seconds) = (Vec::new(), Vec::new());
        for seed in &options.seeds {
            let output = folder.join(format!("{name}-{seed}"));
            let began = Instant::now();
            succeed(&mut case.training(&options.init, *seed, &output))?;
            seconds.push(began.elapsed().as_secs());
            ends.push(case.accuracy(&output)?);
            eprintln!("{name}, seed {seed}: from {start} % to {ends:?} %, in {seconds:?} s");
            std::fs::remove_dir_all(&output)?;
        }
        let gains: Vec<f64> = ends.iter().map(|end| end - start).collect();
        let line =
            Measurement::new("warm-start", &name, "points", &gains).with("init", options.init.as_str());
        let line = line
            .with("pixels", case.pixels)
            .with("steps", case.steps)
            .with("seconds", seconds);
        println!("{}", line.with("start", start).with("ends", ends));
    }
    Ok(())
}

fn cases(folder: &Path, options: &Options) -> Result<Vec<Case>> {
    let case = |data, pixels, steps, folds| Case {
        data,
        pixels,
        steps,
        folds,
    };
    if let (Some(data), Some(pixels), Some(steps)) = (&options.data, options.pixels, options.steps) {
        return Ok(vec![case(data.clone(), pixels, steps, options.folds)]);
    }
    let missing = "the usual data sets are not there; name yours with --data, --pixels and --steps";
    let photographs = testbed::real_photographs().context(missing)?;
    let clothing = photographs.with_file_name("");
    let cifar = folder.join("cifar10");
    std::fs::create_dir(&cifar)?;
    for part in ["train", "test"] {
        let archive = clothing.join(format!("../cifar10/{part}.tar.xz"));
        succeed(Command::new("tar").arg("-xf").arg(archive).arg("-C").arg(&cifar)).context(missing)?;
    }
    Ok(vec![case(clothing, 64, 212, 5), case(cifar, 32, 600, 0)])
}

impl Case {
    fn training(&self, init: &str, seed: u32, output: &Path) -> Command {
        let mut train = m2t("train");
        train
            .arg(&self.data)
            .args(["--init", init])
            .arg("--output")
            .arg(output);
        train.arg(format!("--seed={seed}"));
        train.args([
            format!("--set=pixels={}", self.pixels),
            format!("--set=steps={}", self.steps),
        ]);
        train
    }

    /// Returns the k-NN accuracy of a run's last teacher, in %.
    fn accuracy(&self, run: &Path) -> Result<f64> {
        let mut knn = m2t("knn");
        knn.arg(run).arg("--data").arg(&self.data);
        knn.args([
            format!("--pixels={}", self.pixels),
            format!("--folds={}", self.folds),
        ]);
        knn.arg(format!("--threads={}", std::thread::available_parallelism()?));
        let top1 = json_lines(&mut knn)?
            .first()
            .and_then(|line| line["top1"].as_f64());
        Ok(rounded(100.0 * top1.context("m2t knn printed no accuracy")?))
    }
}

fn m2t(subcommand: &str) -> Command {
    let mut command = Command::new(Binaries::get().path("m2t"));
    command.arg(subcommand);
    command
}

fn succeed(command: &mut Command) -> Result<()> {
    let status = command.stdin(Stdio::null()).stdout(std::io::stderr()).status()?;
    ensure!(status.success(), "{command:?} failed ({status})");
    Ok(())
}
