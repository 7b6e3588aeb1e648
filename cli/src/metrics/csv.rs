//! CSV files: one line per step, and one line per evaluation in a second file. The columns keep their order
//! in every version, and new ones come last. Unknown values stay empty.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::Result;
use csv::Writer;
use itertools::Itertools;
use m2t_common::UsageError;
use m2t_common::quality::LOSS_PREFIX;
use m2t_common::quality::evaluation::EvaluationLine;
use m2t_data::labels::as_no_formula;
use m2t_run_files::{MetricsLine, Warnings};
use m2t_system::OutputKind;

use super::ExportFile;

const OUTPUT: OutputKind = OutputKind("a table of metrics");

/// `time` is in seconds since 1970, and `regroup_seconds` the sum of `recovery`. The other names are those of
/// `metrics.jsonl`.
const STEPS: &str = "run,step,epoch,generation,time,loss,learning_rate,parameter_momentum,statistics_momentum,\
    gradient_norm,images_per_second,data_wait,regroup_seconds";

/// The names are those of `evaluations.jsonl`.
const EVALUATIONS: &str =
    "run,step,epoch,generation,time,encoder,method,top1,top5,n_correct,n_images,seconds";

/// The last column of the evaluations, if a run is evaluated on masks.
const MIOU: &str = ",miou";

pub(super) struct Csv {
    steps: Writer<ExportFile>,
    evaluations: Writer<ExportFile>,
    has_miou: bool,
    /// The parts of the runs' losses, which are the last columns of the steps.
    terms: BTreeSet<String>,
    files: [PathBuf; 2],
}

impl Csv {
    /// Creates the file `path` and the file of evaluations beside it.
    pub(super) fn create(path: &Path, runs: &[PathBuf]) -> Result<Self> {
        let beside = path.with_extension("evaluations.csv");
        for file in [path, &beside] {
            OUTPUT.check(file).map_err(UsageError::of)?;
        }

        let mut terms = BTreeSet::new();
        for run in runs {
            MetricsLine::each(run, &mut Warnings::default(), |line| {
                terms.extend(line.measures.keys().filter(|name| is_term(name)).cloned());
            })?;
        }

        let steps = begin(
            path,
            &[STEPS]
                .into_iter()
                .chain(terms.iter().map(String::as_str))
                .join(","),
        )?;
        let has_miou = runs.iter().any(|run| evaluates_masks(run));
        let evaluations = begin(&beside, &[EVALUATIONS, if has_miou { MIOU } else { "" }].concat())?;
        Ok(Self {
            steps,
            evaluations,
            has_miou,
            terms,
            files: [path.to_owned(), beside],
        })
    }

    /// `at` is the time, or `None` if the run has no events.
    pub(super) fn step(&mut self, run: &str, line: &MetricsLine, at: Option<f64>) -> csv::Result<()> {
        let run = as_no_formula(run);
        let place = (run, line.step, line.epoch, line.generation, at.map(moment));
        let values = [
            line.loss,
            line.learning_rate,
            line.parameter_momentum,
            line.statistics_momentum,
            line.gradient_norm,
            line.images_per_second,
            line.data_wait,
            line.regroup_seconds(),
        ];
        // As text, so that numbers have no exponent, and read back to the same bits.
        let values = values.map(|value| value.as_ref().map(f64::to_string));
        let terms = self
            .terms
            .iter()
            .map(|name| line.measures.get(name).map(f64::to_string));
        self.steps.serialize((place, values, terms.collect_vec()))
    }

    pub(super) fn evaluation(
        &mut self,
        run: &str,
        line: &EvaluationLine,
        at: Option<f64>,
    ) -> csv::Result<()> {
        let run = as_no_formula(run);
        let place = (run, line.step.0, line.epoch, line.generation.0, at.map(moment));
        let kind = [line.encoder.to_string(), line.method.to_string()];
        let [top1, top5, seconds] = [line.top1, line.top5, line.seconds].map(|value| value.to_string());
        let values = (top1, top5, line.n_correct, line.n_images, seconds);
        let miou = line.segmentation.as_ref().map(|masks| masks.miou.to_string());
        let miou = Vec::from_iter(self.has_miou.then_some(miou));
        self.evaluations.serialize((place, kind, values, miou))
    }

    pub(super) fn flush(&mut self) -> std::io::Result<()> {
        self.steps.flush()?;
        self.evaluations.flush()
    }

    pub(super) fn names(&self) -> [&str; 2] {
        [&self.steps.get_ref().name, &self.evaluations.get_ref().name]
    }
}

/// The files grow in place, so they are marked when the export ends, for whatever reason.
impl Drop for Csv {
    fn drop(&mut self) {
        // The export has reported a failure to write. A file without its mark is only never replaced.
        let _ = self.flush();
        for file in &self.files {
            let _ = OUTPUT.mark(file);
        }
    }
}

fn is_term(name: &str) -> bool {
    name.starts_with(LOSS_PREFIX) && m2t_common::quality::is_name(name)
}

fn evaluates_masks(run: &Path) -> bool {
    let recipe = m2t_run_files::recipe(run, &mut Warnings::default());
    recipe.is_some_and(|recipe| {
        recipe
            .keys
            .get("run.evaluate_masks")
            .is_some_and(|value| value == "true")
    })
}

fn begin(path: &Path, header: &str) -> Result<Writer<ExportFile>> {
    let mut file = ExportFile::create(path)?;
    writeln!(file, "{header}")?;
    Ok(csv::WriterBuilder::new().has_headers(false).from_writer(file))
}

fn moment(at: f64) -> String {
    format!("{at:.3}")
}
