//! The three figures of an encoder in `bench distill`: k-NN accuracy, probe and effective rank.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use itertools::Itertools;
use m2t_common::Step;
use m2t_common::quality::evaluation::{EvaluationLine, Method};
use m2t_common::recipe::EncoderKind;
use m2t_run_files::{Warnings, evaluations};
use testbed::measurement::{Mean, Measurement, n_cores, rounded};

use crate::data_sets::DataSet;
use crate::plot::Point;
use crate::programs::{Accuracy, m2t, succeed};
use crate::{json_lines, numbers, script};

/// Held-out images of an effective rank. It cannot be higher.
const N_RANKED: usize = 256;

#[derive(Clone, Copy)]
pub(super) struct Figures {
    pub(super) pixels: u32,
    pub(super) knn: Accuracy,
    /// Accuracy in %.
    pub(super) probe: f64,
    pub(super) effective_rank: f64,
}

impl Figures {
    /// There must be at least one run.
    pub(super) fn mean(runs: &[Self]) -> Self {
        let mean = |figure: fn(&Self) -> f64| Mean::of(&runs.iter().map(figure).collect_vec()).value;
        Self {
            pixels: runs[0].pixels,
            knn: Accuracy {
                top1: mean(|of| of.knn.top1),
                ..runs[0].knn
            },
            probe: mean(|of| of.probe),
            effective_rank: mean(|of| of.effective_rank),
        }
    }
}

/// Measures encoders on one data set, and keeps in a folder what need not be computed again.
pub(super) struct Judge<'a> {
    data: &'a DataSet,
    folder: &'a Path,
    /// The images of an effective rank.
    sample: PathBuf,
}

impl<'a> Judge<'a> {
    pub(super) fn new(data: &'a DataSet, folder: &'a Path) -> Result<Self> {
        let sample = folder.join("sample");
        data.copy_held_out(N_RANKED, &sample)?;
        Ok(Self { data, folder, sample })
    }

    /// Returns the figures of the last state of a run.
    pub(super) fn run(&self, output: &Path, pixels: u32) -> Result<Figures> {
        let is_later = |line: &EvaluationLine| line.step > Step(0) && line.encoder == EncoderKind::Teacher;
        let all = self.figures(output, &output.to_string_lossy(), &is_later)?;
        all.into_iter()
            .find(|of| of.pixels == pixels)
            .context("the end of a run is not evaluated")
    }

    /// Returns the figures of `model` at each size at which the run in `output` has its accuracies of step 0.
    pub(super) fn evaluated(
        &self,
        output: &Path,
        model: &str,
        is_it: &dyn Fn(EncoderKind) -> bool,
    ) -> Result<Vec<Figures>> {
        self.figures(output, model, &|line| line.step == Step(0) && is_it(line.encoder))
    }

    fn figures(
        &self,
        output: &Path,
        model: &str,
        is_it: &dyn Fn(&EvaluationLine) -> bool,
    ) -> Result<Vec<Figures>> {
        let mut lines = evaluations(output, &mut Warnings::default())?;
        lines.retain(is_it);
        // The last evaluation at each size counts.
        lines.reverse();
        let figures = |knn: &EvaluationLine| {
            let is_probe = |line: &&EvaluationLine| line.method == Method::Probe && line.pixels == knn.pixels;
            let probe = lines
                .iter()
                .find(is_probe)
                .context("an evaluation has no probe")?;
            let (pixels, context) = knn.pixels.zip(knn.context).context("an evaluation is too old")?;
            Ok(Figures {
                pixels,
                knn: Accuracy {
                    top1: rounded(100.0 * knn.top1),
                    standard_error: rounded(100.0 * context.standard_error),
                },
                probe: rounded(100.0 * probe.top1),
                effective_rank: self.effective_rank(Path::new(model), pixels)?,
            })
        };
        let by_size = lines.iter().filter(|line| line.method == Method::Knn);
        let by_size = by_size
            .unique_by(|line| line.pixels)
            .sorted_by_key(|line| line.pixels);
        by_size.map(figures).collect()
    }

    pub(super) fn line(&self, case: &str, runs: &[Figures], point: Point) -> Measurement {
        let mean = Figures::mean(runs);
        Measurement::new(
            "distill",
            case,
            "%",
            &runs.iter().map(|of| of.knn.top1).collect_vec(),
        )
        .with("data", self.data.name())
        .with("pixels", mean.pixels)
        .with("giga_multiply_adds", rounded(point.x))
        .with("standard_error", point.error)
        .with("probe", rounded(mean.probe))
        .with("effective_rank", rounded(mean.effective_rank))
    }

    fn effective_rank(&self, encoder: &Path, pixels: u32) -> Result<f64> {
        let name = blake3::hash(format!("{} {pixels}", encoder.display()).as_bytes());
        let folder = self.folder.join("sample-features");
        let file = folder.join(format!("{name}.npy"));
        if !file.exists() {
            fs::create_dir_all(folder)?;
            let mut features = m2t("features");
            features.arg(encoder).arg("--data").arg(&self.sample);
            features.args([format!("--pixels={pixels}"), format!("--threads={}", n_cores())]);
            succeed(features.arg("--to").arg(&file))?;
        }
        let lines = json_lines(script("torch_rank")?.arg(file))?;
        let rank = numbers(&lines, "effective_rank").first().copied();
        rank.context("torch_rank.py printed no rank")
    }
}
