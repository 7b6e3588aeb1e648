//! What a run's records say is wrong with one of its checkpoints, and which checkpoint is better.
//!
//! The run judges itself while it trains, but its encoder is used later, and often by somebody who has not read the log. So
//! the same [verdict](verdict::judge) is repeated wherever a checkpoint is opened, and an export carries it in its metadata.

use std::path::{Path, PathBuf};

use m2t_common::protocol::manifest::{CheckpointName, Manifest};
use m2t_common::quality::evaluation::{EvaluationLine, Method};
use m2t_common::quality::verdict::{self, Change, Circumstances, MeasureHistory, Stage, VerdictKind};
use m2t_common::recipe::EncoderKind;
use m2t_common::{Recipe, Step, UsageError, refuse};

use crate::checkpoints::{CheckpointFolder, find, is_checkpoint, run_of};
use crate::imported::ImportRecord;
pub use crate::imported::{Defect, DefectKind};
use crate::{Warnings, linear, measure_log, quality};

/// By the sign test, chance explains the loss of fewer images in one of two tries, k-NN and probe, even if none was gained.
const LEAST_LOST: u64 = 7;

/// The run that a checkpoint belongs to.
struct Records<'a> {
    run: PathBuf,
    recipe: &'a Recipe,
    evaluations: Vec<EvaluationLine>,
}

impl Defect {
    pub fn new(kind: DefectKind, text: String) -> Self {
        Self {
            kind,
            text,
            better: None,
            is_of_size: false,
        }
    }

    /// Returns the defect of the checkpoint in `folder`. `of_weights` is what its tensors have shown, if they were read.
    pub fn of_checkpoint(folder: &Path, manifest: &Manifest, of_weights: Option<Self>) -> Option<Self> {
        if manifest.recipe.training.linear.is_some() {
            return None;
        }
        let Some(records) = Records::of(folder, manifest) else {
            return of_weights;
        };

        let mut defect = of_weights.or_else(|| records.defect(manifest.step))?;
        if !defect.is_of_size
            && let Some(step) = records.better_than(manifest.step, defect.kind)
        {
            let finding = defect.text.split("; hint: ").next().unwrap_or_default();
            defect.text = format!("{finding}; hint: use the run's healthy checkpoint of step {step}");
            defect.better = Some(CheckpointFolder::of(&records.run).path(&CheckpointName::new(step)));
        }
        Some(defect)
    }

    /// Returns the warning for the user who named the encoder as `source`.
    pub fn warning(&self, source: &Path) -> String {
        let mut warning = format!("{}: {}", source.display(), self.text);
        warning.extend(self.better.iter().map(|path| format!(", {}", path.display())));
        warning
    }

    /// Refuses the checkpoint in `folder` as the result of the run that the user has `named`. A checkpoint that is named itself is
    /// always given, and so are random weights, unless a run has tried to train them and has saved nothing else. So is an encoder
    /// that has lost nothing at its own size, which the user may need.
    pub fn refuse_as_result(&self, named: &Path, folder: &Path) -> Result<(), UsageError> {
        let has_lost_steps = || named.join(crate::METRICS).exists() && find(named) == folder;
        let is_baseline = self.kind == DefectKind::Untrained && !has_lost_steps();
        if is_baseline || self.is_of_size || is_checkpoint(named) || named.is_file() {
            return Ok(());
        }
        refuse!(
            "{}; hint: to use it all the same, name {}",
            self.warning(named),
            folder.display()
        );
    }
}

/// Like [`Defect::refuse_as_result`], but only if the run measured the checkpoint as collapsed or diverged.
pub fn refuse_collapsed(named: &Path, folder: &Path, manifest: &Manifest) -> Result<(), UsageError> {
    if let Some(records) = Records::of(folder, manifest)
        && records.measures(manifest.step).has_failed(records.recipe)
        && let Some(defect) = Defect::of_checkpoint(folder, manifest, None)
    {
        return defect.refuse_as_result(named, folder);
    }
    Ok(())
}

/// Doubtful labels show no loss, and the verdict's standard error is too small for a handful of images. `lines` are those of step 0 and of one later step.
fn is_loss_certain(lines: &[EvaluationLine]) -> bool {
    let starts = || lines.iter().filter(|line| line.step == Step(0));
    let mut ends = lines
        .iter()
        .filter(|line| line.step > Step(0) && line.encoder == EncoderKind::Teacher && !line.is_doubtful());
    ends.any(|end| {
        end.method == Method::Segmentation
            || starts().any(|start| {
                start.method == end.method && start.n_correct.saturating_sub(end.n_correct) >= LEAST_LOST
            })
    })
}

impl<'a> Records<'a> {
    /// Returns `None` if the checkpoint was copied away from its run.
    fn of(folder: &Path, manifest: &'a Manifest) -> Option<Self> {
        let run = match run_of(folder) {
            Some(run) => run.to_owned(),
            // Such as `.`, or a link to a checkpoint.
            None if let Some(run) = run_of(&folder.canonicalize().ok()?) => run.to_owned(),
            None => linear::run_behind(folder)?,
        };

        Some(Self {
            evaluations: crate::evaluations(&run, &mut Warnings::default()).unwrap_or_default(),
            recipe: &manifest.recipe,
            run,
        })
    }

    fn defect(&self, step: Step) -> Option<Defect> {
        let import = ImportRecord::of(&self.run);
        let is_random = import
            .as_ref()
            .map_or(!self.recipe.is_from_weights(), ImportRecord::is_random);
        if step == Step(0) && is_random {
            let text =
                "the encoder is untrained; it has the random weights of step 0; hint: train the run first";
            return Some(Defect::new(DefectKind::Untrained, text.to_owned()));
        }

        // Imported weights stay what they were until the run trains them.
        let inherited = import.and_then(|import| import.defect);
        if inherited.is_some() && (step == Step(0) || !self.run.join(crate::METRICS).exists()) {
            return inherited;
        }

        // The evaluations of other states say nothing about this one.
        let mut lines = self.evaluations.clone();
        lines.retain(|line| [Step(0), step].contains(&line.step));
        let circumstances = Circumstances {
            last_step: step,
            ..Stage::Ended.into()
        };
        let measures = self.measures(step);
        let judgement = verdict::judge(&lines, &measures, self.recipe, circumstances);

        // An encoder that is better than its start has made up for an earlier collapse.
        if let Some(leading) = judgement.leading()
            && leading.change == Change::Better
            && !lines
                .iter()
                .any(|line| line.method == leading.method() && line.is_doubtful())
        {
            return None;
        }

        let verdict = judgement.verdicts.into_iter().next()?;
        let kind = match verdict.kind {
            VerdictKind::Collapsed if measures.has_diverged() => DefectKind::Diverged,
            VerdictKind::Collapsed => DefectKind::Collapsed,
            VerdictKind::BelowStart if is_loss_certain(&lines) => DefectKind::BelowStart,
            VerdictKind::BelowStart => return None,
        };

        // While a run goes on, only its own start counts.
        let has_lost = || {
            let so_far = verdict::judge(&lines, &measures, self.recipe, Stage::Ongoing.into());
            !so_far.verdicts.is_empty()
        };
        Some(Defect {
            is_of_size: kind == DefectKind::BelowStart && !has_lost(),
            ..Defect::new(kind, verdict.text)
        })
    }

    /// Returns the step of the best evaluated checkpoint, or else of the newest that was measured as healthy.
    fn better_than(&self, step: Step, kind: DefectKind) -> Option<Step> {
        let best = quality::best_checkpoint(&self.run).ok().flatten();
        let mut candidates = Vec::from_iter(best.map(|(name, _)| name.step()));

        // Only an evaluation can show that another state is more accurate.
        if kind != DefectKind::BelowStart {
            let measures = self.measures(Step(u64::MAX));
            let own = CheckpointFolder::of(&self.run).list().unwrap_or_default().own();
            let steps = own.iter().rev().map(CheckpointName::step);
            candidates.extend(steps.filter(|step| *step == Step(0) || measures.is_healthy(*step)));
        }

        let is_better = |other: &Step| *other != step && self.defect(*other).is_none();
        candidates.into_iter().find(is_better)
    }

    fn measures(&self, last: Step) -> MeasureHistory {
        measure_log::history_upto(&self.run, self.recipe, last).unwrap_or_default()
    }
}
