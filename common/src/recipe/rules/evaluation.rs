//! The keys of `[run]` for evaluations and measures.
//!
//! An automatic run spends a fixed share of its time on them. To stay within it, the run first evaluates less often,
//! then leaves out the student, and then takes fewer images, unless it distils. The start with its baselines and the
//! end are always evaluated. A run that the user shortened is evaluated like one of the usual length.

use super::budget::model;
use super::length::{n_steps, usual_steps};
use crate::recipe::EvaluationMode;
use crate::recipe::draft::Draft;
use crate::recipe::facts::HeldOut;
use crate::recipe::judging_cost::{Judged, JudgingCost};

/// The value of `run.evaluate_on` for a fifth of the training images.
const WITHIN_DATA: &str = ".";
/// Shares of the time of training.
const FOR_EVALUATIONS: f64 = 0.14;
const FOR_MEASURES: f64 = 0.012;
/// With fewer training and held-out images, an accuracy would say too little.
const LEAST_IMAGES: [u64; 2] = [500, 400];
/// With fewer images, the effective rank would show their number more than the encoder.
const LEAST_MEASURED: u64 = 128;
const LIGHT_KEYS: [&str; 2] = ["run.light_training_images", "run.light_held_out_images"];
const REASON: &str = "so that evaluations take about an eighth of the time";

/// The work of a run, against which the cost of judging it is set.
struct Work {
    cost: JudgingCost,
    /// Images of an epoch.
    an_epoch: f64,
    /// May be a fraction.
    n_epochs: f64,
}

pub(super) fn apply(draft: &mut Draft<'_>) {
    if let Some(work) = Work::of(draft) {
        choose_measures(draft, &work);
        choose_evaluations(draft, &work);
    }
    follow_data(draft);
}

impl Work {
    fn of(draft: &Draft<'_>) -> Option<Self> {
        let situation = draft.automatic()?;
        let batch = draft.count("batch")?;
        let per_epoch = situation.data.steps_per_epoch(batch) as f64;
        let teacher = draft.get("run.distill_multiply_adds").unwrap_or(0.0);
        Some(Self {
            cost: JudgingCost::of(&Judged {
                model: &model(draft)?,
                pixels: draft.get("pixels")?,
                weights_pixels: draft.get("run.weights_pixels")?,
                teacher: draft.distils().then_some(teacher),
                side: situation.side,
            }),
            an_epoch: per_epoch * batch as f64,
            n_epochs: n_steps(draft)?.max(usual_steps(draft)?) as f64 / per_epoch,
        })
    }
}

fn choose_measures(draft: &mut Draft<'_>, work: &Work) -> Option<()> {
    let reason = "so that measurements take little of the time";
    let in_an_epoch = FOR_MEASURES * work.an_epoch / work.cost.pass;
    // The start and the end are always measured.
    let affordable = ((in_an_epoch * work.n_epochs / 2.0) as u64).max(LEAST_MEASURED);
    let n_samples = draft.facts.data?.n_samples;
    if affordable < draft.count("run.measured_images")?.min(n_samples) {
        draft.choose("run.measured_images", affordable, reason);
    }
    let n_images = draft.count("run.measured_images")?.min(n_samples);
    let every = (n_images as f64 / in_an_epoch).ceil() as u64;
    if every > 1 {
        draft.choose("run.measure_every", every.min(1_000_000), reason);
    }
    Some(())
}

fn choose_evaluations(draft: &mut Draft<'_>, work: &Work) -> Option<()> {
    let data = draft.automatic()?.data;
    match data.held_out {
        HeldOut::None => return None,
        HeldOut::Apart(_) => {}
        HeldOut::WithinData => draft.choose("run.evaluate_on", WITHIN_DATA, "there are no held-out images"),
    }
    draft.choose("run.evaluate", "light", "the images have labels");
    let JudgingCost {
        pass,
        mut start,
        teacher,
    } = work.cost;
    let teaching = teacher * work.an_epoch * work.n_epochs.min(1.0);
    let budget = FOR_EVALUATIONS * (work.an_epoch * work.n_epochs + teaching);
    if matches!(data.held_out, HeldOut::Apart(_)) {
        // A frozen teacher computes only the held-out images anew, which are up to half of all.
        start += teacher / 2.0;
    }
    if draft.distils() {
        draft.choose(
            "run.evaluate_student",
            false,
            "it hardly differs from its average",
        );
    }
    let [n_training, n_held_out] = data.labelled();
    let images = [
        n_training.min(draft.count(LIGHT_KEYS[0])?),
        n_held_out.min(draft.count(LIGHT_KEYS[1])?),
    ];
    let n_images = (images[0] + images[1]) as f64;
    if n_images * (start + 2.0 * pass) > budget {
        draft.choose("run.evaluate_student", false, REASON);
    }
    let later = if draft.get("run.evaluate_student")? {
        2.0 * pass
    } else {
        pass
    };
    let affordable = budget / (start + later);
    // Fewer neighbours would overstate its gain, because they cost the untouched weights more than the result.
    if affordable < n_images && !draft.distils() {
        choose_fewer_images(draft, images, affordable as u64);
    }
    let n_later = (budget / n_images - start) / later;
    let every = (work.n_epochs / n_later.floor().clamp(1.0, 20.0)).ceil() as u64;
    draft.choose("run.evaluate_every", every.clamp(1, 1_000_000), REASON);
    Some(())
}

/// The held-out images decide the error of a comparison, so they get up to half.
fn choose_fewer_images(draft: &mut Draft<'_>, images: [u64; 2], affordable: u64) {
    let n_held_out = images[1].min(affordable / 2);
    let fewer = [affordable - n_held_out, n_held_out];
    for (i, key) in LIGHT_KEYS.into_iter().enumerate() {
        let n = fewer[i].max(LEAST_IMAGES[i]);
        if n < images[i] {
            draft.choose(key, n, REASON);
        }
    }
}

/// Pretraining goes on without held-out images. A linear evaluation would be worthless.
fn follow_data(draft: &mut Draft<'_>) -> Option<()> {
    let lacks_images = draft.facts.data?.held_out == HeldOut::WithinData;
    let evaluates = draft.get("run.evaluate") != Some(EvaluationMode::Off);
    let is_pretraining = draft.get::<toml::Table>("linear").is_none();
    if lacks_images && evaluates && is_pretraining {
        let reason =
            "there are no held-out images, so a fifth of the training images is classified by the others";
        draft.follow("run.evaluate_on", WITHIN_DATA, reason);
    }
    Some(())
}
