//! The keys of `[run]` for evaluations and measures.
//!
//! An automatic run aims at a fixed share of its time for them: it evaluates less often, and leaves out the student. The
//! start with its baselines and the end are always evaluated, and never on fewer images, which would overstate the gain.
//! A run that the user shortened is evaluated like one of the usual length, unless it has a deadline.

use super::length::{n_steps, steps_of_near_deadline, usual_steps};
use crate::recipe::calendar::N_MEASUREMENTS;
use crate::recipe::draft::Draft;
use crate::recipe::facts::HeldOut;
use crate::recipe::judging_cost::{Judged, JudgingCost};
use crate::recipe::{Base, EvaluationMode, USUAL_FOLDS, key};

/// The value of `run.evaluate_on` for a fifth of the training images.
const WITHIN_DATA: &str = ".";
/// Shares of the time of training.
const FOR_EVALUATIONS: f64 = 0.14;
const FOR_MEASURES: f64 = 0.02;
/// With fewer images, the effective rank would show their number more than the encoder.
const LEAST_MEASURED: u64 = 128;
const FOLDS_REASON: &str = "so that every labelled image counts";
const REASON: &str = "so that evaluations take about a seventh of the time";

/// The work of a run, against which the cost of judging it is set.
struct Work {
    cost: JudgingCost,
    /// Images of an epoch.
    an_epoch: f64,
    /// May be a fraction.
    n_epochs: f64,
    /// The epochs for which a deadline leaves time.
    n_timely_epochs: f64,
}

pub(super) fn apply(draft: &mut Draft<'_>) {
    if let Some(work) = Work::of(draft) {
        choose_measures(draft, &work);
        let intervals = [choose_masks(draft, &work), choose_evaluations(draft, &work)];
        if let Some(every) = intervals.into_iter().flatten().max() {
            draft.choose(key::run::evaluate_every, every, REASON);
        }
    }
    follow_data(draft);
    follow_annotations(draft);
}

/// Whether a run with an automatic recipe is evaluated on masks or boxes.
pub(super) fn evaluates_masks(draft: &Draft<'_>) -> bool {
    let is_wanted = draft.users(key::run::evaluate) != Some(EvaluationMode::Off);
    draft.users(key::run::evaluate_masks).unwrap_or(is_wanted)
        && draft.facts.data.is_some_and(|data| data.n_annotated >= 2)
        && draft.recipe.model.feature_map().is_some()
}

impl Work {
    fn of(draft: &Draft<'_>) -> Option<Self> {
        let situation = draft.automatic()?;
        let batch = draft.batch();
        let per_epoch = situation.data.steps_per_epoch(batch) as f64;
        let teacher = draft.recipe.inputs.teacher_multiply_adds;
        let n_steps = n_steps(draft).max(usual_steps(draft)?);
        let n_timely = steps_of_near_deadline(draft).map_or(n_steps, |most| most.min(n_steps));

        Some(Self {
            cost: JudgingCost::of(&Judged {
                model: &draft.recipe.model,
                work: draft.recipe.work(),
                pixels: draft.recipe.training.pixels,
                weights_pixels: draft.recipe.run.weights_pixels,
                teacher: draft.distils().then_some(teacher),
                side: situation.side,
                reduce_to: draft.recipe.images.reduce_to,
            }),
            an_epoch: per_epoch * batch as f64,
            n_epochs: n_steps as f64 / per_epoch,
            n_timely_epochs: n_timely as f64 / per_epoch,
        })
    }

    fn budget(&self) -> f64 {
        let teaching = self.cost.teacher * self.an_epoch * self.n_timely_epochs.min(1.0);
        FOR_EVALUATIONS * (self.an_epoch * self.n_timely_epochs + teaching)
    }

    /// Returns the epochs between evaluations, of which `n_later` are affordable after the first.
    fn interval(&self, n_later: f64) -> u64 {
        let every = (self.n_epochs / n_later.floor().clamp(1.0, 20.0)).ceil() as u64;
        every.clamp(1, 1_000_000)
    }
}

fn choose_measures(draft: &mut Draft<'_>, work: &Work) -> Option<()> {
    let n_passes = FOR_MEASURES * work.an_epoch * work.n_epochs / work.cost.pass;
    let affordable = (n_passes as u64 / N_MEASUREMENTS).max(LEAST_MEASURED);

    let n_measured = u64::from(draft.recipe.run.measured_images).min(draft.data()?.n_samples);
    if affordable < n_measured {
        let reason = "so that measurements take little of the time";
        draft.choose(key::run::measured_images, affordable as u32, reason);
    }
    Some(())
}

/// Returns the epochs between evaluations on masks, if there are any.
fn choose_masks(draft: &mut Draft<'_>, work: &Work) -> Option<u64> {
    if !evaluates_masks(draft) {
        return None;
    }

    draft.choose(key::run::evaluate_masks, true, "the images have masks or boxes");
    let [start, later] = work.cost.of_masks(draft.data()?.n_annotated);
    Some(work.interval((work.budget() - start) / later))
}

/// Returns the epochs between evaluations on classes, if there are any.
fn choose_evaluations(draft: &mut Draft<'_>, work: &Work) -> Option<u64> {
    let data = draft.automatic()?.data;
    match data.held_out {
        HeldOut::None => return None,
        HeldOut::Apart(_) | HeldOut::BesideValidation(_) | HeldOut::OnlyApart(_) => {}
        HeldOut::WithinData | HeldOut::PartOfData(_) => {
            let reason = "there are no held-out images";
            draft.choose(key::run::evaluate_on, WITHIN_DATA.into(), reason);
        }
    }

    let has_own_images = match data.held_out {
        HeldOut::WithinData => draft.recipe.training.kept_out > 0,
        other => matches!(other, HeldOut::Apart(_)),
    };
    if !has_own_images {
        draft.choose(key::run::folds, USUAL_FOLDS, FOLDS_REASON);
    }
    let reason = "the images have labels";
    draft.choose(key::run::evaluate, EvaluationMode::Light, reason);

    let JudgingCost {
        pass,
        mut start,
        teacher,
        ..
    } = work.cost;
    let budget = work.budget();
    if matches!(data.held_out, HeldOut::Apart(_)) {
        // A frozen teacher computes only the held-out images anew, which are up to half of all.
        start += teacher / 2.0;
    }

    if draft.distils() {
        let reason = "it hardly differs from its average";
        draft.choose(key::run::evaluate_student, false, reason);
    }

    let [n_training, n_held_out] = data.labelled();
    let images = [
        n_training.min(draft.recipe.run.light_training_images),
        n_held_out.min(draft.recipe.run.light_held_out_images),
    ];
    let n_images = (images[0] + images[1]) as f64;
    if n_images * (start + 2.0 * pass) > budget {
        draft.choose(key::run::evaluate_student, false, REASON);
    }

    let later = if draft.recipe.run.evaluate_student {
        2.0 * pass
    } else {
        pass
    };
    let calibration = pass * draft.recipe.n_calibrating(data.n_samples, images[0] + images[1]) as f64;
    Some(work.interval(((budget - calibration) / n_images - start) / later))
}

/// Whoever describes the annotations wants a named recipe to be evaluated on them.
fn follow_annotations(draft: &mut Draft<'_>) {
    let are_given = draft.recipe.run.annotation_options().are_given();
    if are_given && *draft.base != Base::Automatic && draft.recipe.training.linear.is_none() {
        let reason = "an option describes the masks or boxes";
        draft.follow(key::run::evaluate_masks, true, reason);
    }
}

/// Pretraining goes on without held-out images. A linear evaluation would be worthless.
fn follow_data(draft: &mut Draft<'_>) -> Option<()> {
    let held_out = draft.data()?.held_out;
    if draft.recipe.run.evaluate == EvaluationMode::Off || draft.recipe.training.linear.is_some() {
        return None;
    }

    if matches!(held_out, HeldOut::WithinData | HeldOut::PartOfData(_)) {
        let reason = match held_out {
            HeldOut::WithinData => {
                "there are no held-out images, so a fifth of the training images is classified by the others"
            }
            _ => "there are no held-out images",
        };
        draft.follow(key::run::evaluate_on, WITHIN_DATA.into(), reason);
    }

    if matches!(held_out, HeldOut::PartOfData(_) | HeldOut::OnlyApart(_)) {
        draft.follow(key::run::folds, USUAL_FOLDS, FOLDS_REASON);
    }
    Some(())
}
