//! How good a run's encoder is, in a few lines: at the start, at the end, at its best, against what the run began with,
//! and what is wrong with it.

use std::io;
use std::path::{Path, PathBuf};

use m2t_common::protocol::manifest::CheckpointName;
use m2t_common::quality::evaluation::{EvaluationLine, Method};
use m2t_common::quality::shown;
use m2t_common::quality::verdict::{
    self, Approach, Change, Circumstances, Comparison, Course, Figure, Judgement, MeasureHistory, Stage,
};
use m2t_common::recipe::{EncoderKind, automatic};
use m2t_common::records::ledger::RunLedger;
use m2t_common::{Recipe, Step};

use crate::checkpoints::CheckpointFolder;
use crate::results::{self, ResultRecord};
use crate::{InitRecord, MeasureCurve, MeasureSeries, MetricsLine, Warnings, measure_log};

/// Name of the row that holds the command to export the encoder.
pub const EXPORT: &str = "export";

/// What a finished run says about its encoder.
#[derive(Clone, Debug)]
pub struct Ending {
    /// Names and texts. A text may have several lines.
    pub rows: Vec<(&'static str, String)>,
    /// Names of the rows that add little to the comparison.
    details: Vec<&'static str>,
    /// What the rows say, for programs.
    pub judgement: Judgement,
}

/// The evaluations and measures of a run.
#[derive(Clone, Copy, Debug)]
pub struct Quality<'a> {
    pub evaluations: &'a [EvaluationLine],
    /// These include what commands have measured.
    pub results: &'a [ResultRecord],
    /// The curves, which may be thinned out.
    pub measures: &'a MeasureSeries,
    pub history: &'a MeasureHistory,
    /// Without it there are no verdicts.
    pub recipe: Option<&'a Recipe>,
    /// The step that the run has reached.
    pub last_step: Step,
}

impl Quality<'_> {
    /// Returns the teacher's score at the start and at the end: `54.0 % at the start, 58.1 % at step 9 (+4.1)`.
    pub fn accuracy(&self, method: Method) -> Option<String> {
        let Course { start, end, best } = Course::of(self.evaluations, method)?;
        let at = |line: &EvaluationLine| match line.step.0 {
            0 => format!("{:.1} % at the start", 100.0 * line.score()),
            step => format!("{:.1} % at step {step}", 100.0 * line.score()),
        };

        let mut text = match start {
            Some(start) if start != end => {
                format!(
                    "{}, {} ({:+.1})",
                    at(start),
                    at(end),
                    100.0 * (end.score() - start.score())
                )
            }
            _ => at(end),
        };
        if best != end {
            text += &format!("; best {}", at(best));
        }
        Some(text)
    }

    /// Returns what is needed to judge the last mIoU, or else k-NN accuracy.
    pub fn context(&self) -> Option<String> {
        let end = Course::of(self.evaluations, Method::leading(self.evaluations))?.end;
        Some(format!("{} images{}", end.n_images, end.context_clause()))
    }

    /// Returns a warning if many held-out images are copies of training images, or are in several classes.
    pub fn copies(&self) -> Option<String> {
        let courses = [Method::Segmentation, Method::Knn].map(|method| Course::of(self.evaluations, method));
        let warnings = Vec::from_iter(courses.iter().flatten().flat_map(|course| course.end.warnings()));
        Some(warnings.join("; ")).filter(|text| !text.is_empty())
    }

    pub fn judgement(&self, stage: Stage) -> Judgement {
        let Some(recipe) = self.recipe else {
            return Judgement::default();
        };

        let circumstances = Circumstances {
            last_step: self.last_step,
            ..stage.into()
        };
        verdict::judge(self.evaluations, self.history, recipe, circumstances)
    }

    /// Returns the verdict on whether the run was worth it; `None` if that is not known yet, or is no question.
    pub fn worth(&self, stage: Stage) -> Option<String> {
        let judgement = self.judgement(stage);
        if let Some(comparison) = judgement.leading() {
            return Some(comparison.text.clone());
        }
        if let Some(closeness) = judgement.closeness {
            return Some(closeness.text);
        }

        let recipe = self.recipe.filter(|recipe| recipe.training.linear.is_none())?;
        let mut own = self
            .results
            .iter()
            .filter(|record| record.evaluation.encoder == EncoderKind::Teacher);
        if let Some(record) =
            own.rfind(|record| record.step() == self.last_step && !record.evaluation.is_further())
        {
            let text = verdict::without_baseline(recipe, &record.evaluation, &record.protocol);
            return (stage == Stage::Ended).then_some(text);
        }

        let is_unjudged = !recipe.run.evaluates() && recipe.run.compared_images == 0;
        match stage {
            Stage::Ended => Some(verdict::without_evaluations(recipe, self.last_step)),
            Stage::Ongoing => is_unjudged.then(|| verdict::without_evaluations(recipe, Step(0))),
        }
    }

    /// Returns the first and last value of each measure: `feature spread 0.412 → 0.635`.
    pub fn features(&self) -> Option<String> {
        let course = |(name, curve): (&String, &MeasureCurve)| {
            let [first, last] = [curve.values.first()?, curve.values.last()?].map(|value| shown(*value));
            Some(format!("{} {first} → {last}", name.replace('_', " ")))
        };
        let of_features = self
            .measures
            .shown()
            .filter(|(name, _)| !m2t_common::quality::is_of_loss(name));
        let courses: Vec<String> = of_features.filter_map(course).collect();
        (!courses.is_empty()).then(|| courses.join(", "))
    }

    /// Returns a warning if the newest measures are of an earlier state than the last.
    fn unmeasured(&self) -> Option<String> {
        let last_step = self.last_step.0;
        let of_history = (*self.history != MeasureHistory::default()).then_some(self.history.newest_step.0);
        let measured = of_history.max(self.measures.last_measured())?;
        if measured >= last_step {
            return None;
        }
        Some(format!(
            "the features were last measured at step {measured} of {last_step}, so a later collapse would be missed"
        ))
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{} has no evaluated checkpoint, or only results that its verdict doubts or that are of a test split which its command did not name; give a run's output folder whose recipe has run.evaluate, or leave out --best", .0.display())]
pub struct NoBest(PathBuf);

/// Returns the folder of the checkpoint that `--best` means. Warns if that has the initial weights.
pub fn best_folder(run: &Path) -> Result<PathBuf, NoBest> {
    let found = best_checkpoint(run).ok().flatten();
    let (name, best) = found.ok_or_else(|| NoBest(run.to_owned()))?;

    if best.step == Step(0) {
        let evaluations = crate::evaluations(run, &mut Warnings::default()).unwrap_or_default();
        let is_later = |line: &EvaluationLine| line.step > best.step && line.method == best.method;
        let why = match evaluations.iter().any(is_later) {
            true => format!("no later checkpoint has a higher {}", best.method.label()),
            false => "no later step was evaluated".to_owned(),
        };
        tracing::warn!(
            "--best takes the initial weights, because {why}; hint: leave it out for the last checkpoint"
        );
    }
    Ok(CheckpointFolder::of(run).path(&name))
}

/// Returns the best evaluated checkpoint of the run in `folder`, with the evaluation that makes it so.
pub fn best_checkpoint(folder: &Path) -> io::Result<Option<(CheckpointName, EvaluationLine)>> {
    let mut evaluations = crate::evaluations(folder, &mut Warnings::default())?;
    if let Some(recipe) = crate::begun_recipe(folder) {
        evaluations.retain(|line| !line.is_reserved(&recipe.run));
    }

    let checkpoints = CheckpointFolder::of(folder);
    let own = checkpoints.list().unwrap_or_default().own();
    let is_there = |step| {
        let name = CheckpointName::new(step);
        let Ok(manifest) = checkpoints.manifest(&name) else {
            return false;
        };
        // The checkpoint lacks the statistics with which such a baseline was evaluated.
        let is_calibrated = step.0 == 0 && manifest.recipe.calibrates_baseline();
        own.contains(&name) && !is_calibrated
    };
    let best = verdict::best(&evaluations, is_there);
    Ok(best.map(|line| (CheckpointName::new(line.step), line.clone())))
}

/// Returns a warning if the deadline of a finished run left far too little time for its schedule.
fn cut_short(ledger: &RunLedger, recipe: Option<&Recipe>) -> Option<String> {
    let at = ledger.deadline.as_ref()?.cut_short_at?;
    let schedule = ledger.plan(recipe?).ok()?.schedule;

    let percent = 100.0 * schedule.share_after(at);
    let rest = m2t_common::counted(schedule.total_steps.saturating_sub(at.0), "step");
    Some(format!(
        "the deadline cut the run short at step {at}, so {percent:.0} % of its schedule took only {rest}; \
         m2t train or m2t-coordinator with --extend and --time trains it on"
    ))
}

impl std::fmt::Display for Ending {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut lines = Vec::new();
        for (name, text) in &self.rows {
            let names = std::iter::once(*name).chain(std::iter::repeat(""));
            lines.extend(
                names
                    .zip(text.lines())
                    .map(|(name, line)| format!("{name:<10}{line}")),
            );
        }
        f.write_str(&lines.join("\n"))
    }
}

impl Ending {
    /// Reads the finished run in `folder`. `typed` is the folder as a word of a command.
    pub fn read(folder: &Path, typed: &str) -> io::Result<Self> {
        let mut warnings = Warnings::default();
        let mut measures = MeasureSeries::default();
        let mut logged = Step(0);
        MetricsLine::each(folder, &mut warnings, |line| {
            measures.add(line);
            logged = Step(line.step);
        })?;
        let account = crate::account(folder, &mut warnings).unwrap_or_default();

        let recorded = crate::recipe(folder, &mut warnings).and_then(|record| record.recipe);
        let recipe = recorded.or_else(|| crate::checkpoint_recipe(folder));
        let history = recipe.as_ref().map(|recipe| measure_log::history(folder, recipe));
        let quality = Quality {
            evaluations: &crate::evaluations(folder, &mut warnings)?,
            results: &results::read(folder, &mut warnings)?,
            measures: &measures,
            history: &history.transpose()?.unwrap_or_default(),
            recipe: recipe.as_ref(),
            last_step: account.step_reached(logged),
        };

        let miou = quality.accuracy(Method::Segmentation);
        let online = quality.accuracy(Method::Online);
        let unknown = (miou.is_none() && online.is_none()).then(|| "unknown".to_owned());
        let mut rows = vec![
            ("k-NN", quality.accuracy(Method::Knn).or(unknown)),
            ("probe", quality.accuracy(Method::Probe)),
            ("online", online),
            ("mIoU", miou),
            ("held out", quality.context()),
            ("features", quality.features()),
        ];

        let judgement = quality.judgement(Stage::Ended);
        let leading = judgement.leading();
        let mut details = Vec::new();
        if let Some(comparison) = leading {
            for (name, text) in comparison.rows() {
                rows.push((name, Some(text)));
            }
            details.extend(["probe", "held out", "features"]);
            let course = Course::of(quality.evaluations, Method::Knn);
            if course.is_some_and(|course| course.best == course.end || course.best.step == Step(0)) {
                details.push("k-NN");
            }
        }

        if let (Some(comparison), Some(closeness)) = (leading, &judgement.closeness) {
            rows.push(("closeness", Some(in_lines(&closeness.text))));
            if comparison.change != Change::Unknown {
                details.push("closeness");
            }
        }

        let verdicts = &judgement.verdicts;
        let is_no_warning = |text: &String| verdicts.iter().all(|verdict| verdict.text != *text);
        let worth = quality.worth(Stage::Ended).filter(is_no_warning);
        rows.push(("verdict", worth.as_deref().map(in_lines)));
        for verdict in verdicts {
            rows.push(("warning", Some(in_lines(&verdict.text))));
        }
        rows.push((
            "warning",
            cut_short(&account, recipe.as_ref()).as_deref().map(in_lines),
        ));
        rows.push(("warning", quality.copies()));
        rows.push(("warning", quality.unmeasured()));
        let mut rows = Vec::from_iter(rows.into_iter().filter_map(|(name, text)| Some((name, text?))));

        // The published figure is that of a linear evaluation.
        if recipe
            .as_ref()
            .is_some_and(|recipe| recipe.name != automatic::NAME)
        {
            rows.push(("evaluate", format!("m2t eval {typed}")));
        }
        rows.push(("report", format!("m2t report {typed} --pictures")));
        rows.push(what_to_use(&quality, &judgement, folder, typed)?);

        Ok(Self {
            rows,
            details,
            judgement,
        })
    }

    /// Returns the rows for a reader who has seen each evaluation.
    pub fn essentials(&self) -> Vec<(&'static str, String)> {
        let mut rows = self.rows.clone();
        rows.retain(|(name, _)| !self.details.contains(name));
        rows
    }
}

/// Gives each clause of a verdict its own line.
pub fn in_lines(text: &str) -> String {
    Vec::from_iter(verdict::clauses(text)).join("\n")
}

/// Returns the command that exports the encoder or, if no state of the run is worth it, what to use instead.
fn what_to_use(
    quality: &Quality<'_>,
    judgement: &Judgement,
    folder: &Path,
    typed: &str,
) -> io::Result<(&'static str, String)> {
    let best = best_checkpoint(folder)?.map(|(_, line)| line);
    let baseline_pixels = match judgement.leading() {
        Some(Comparison {
            change: Change::Worse,
            result,
            baselines,
            ..
        }) => {
            let is_unbeaten = |baseline: &&Figure| {
                !best
                    .as_ref()
                    .is_some_and(|best| best.step < result.step && best.score() > baseline.score())
            };
            baselines
                .first()
                .filter(is_unbeaten)
                .map(|baseline| baseline.pixels)
        }
        Some(_) => None,
        None => judgement
            .closeness
            .as_ref()
            .filter(|closeness| closeness.change == Approach::Further)
            .map(|closeness| closeness.baseline_pixels),
    };

    if let Some(pixels) = baseline_pixels {
        let instead = match InitRecord::of(folder).ok().flatten() {
            Some(init) => format!("use {} as it is, at {pixels} pixels", init.source),
            None if quality.recipe.is_some_and(Recipe::is_from_weights) => {
                format!("use the weights that the run began with, at {pixels} pixels")
            }
            None => "use pretrained weights, such as timm/resnet50.a1_in1k".to_owned(),
        };
        return Ok(("instead", instead));
    }

    let is_ranked = best.is_some_and(|best| best.step > Step(0) || judgement.leading().is_some());
    let best = if is_ranked { " --best" } else { "" };
    Ok((
        EXPORT,
        format!("m2t export {typed}{best} --to encoder.safetensors"),
    ))
}
