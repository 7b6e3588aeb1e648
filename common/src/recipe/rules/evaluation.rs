//! `run.evaluate`, `run.evaluate_on` and `run.evaluate_every`.

use super::length::n_steps;
use crate::recipe::EvaluationMode;
use crate::recipe::automatic::PASSES_AN_IMAGE;
use crate::recipe::draft::Draft;
use crate::recipe::facts::HeldOut;

/// The value of `run.evaluate_on` for a fifth of the training images.
const WITHIN_DATA: &str = ".";

pub(super) fn apply(draft: &mut Draft<'_>) {
    choose(draft);
    follow_data(draft);
}

fn choose(draft: &mut Draft<'_>) -> Option<()> {
    let data = draft.automatic()?.data;
    match data.held_out {
        HeldOut::None => return None,
        HeldOut::Apart(_) => {}
        HeldOut::WithinData => draft.choose("run.evaluate_on", WITHIN_DATA, "there are no held-out images"),
    }
    draft.choose("run.evaluate", "light", "the images have labels");
    let batch = draft.count("batch")?;
    let per_epoch = data.steps_per_epoch(batch);
    let an_epoch = PASSES_AN_IMAGE * (per_epoch * batch) as f64;
    let cheap = (10.0 * data.passes_an_evaluation() as f64 / an_epoch).ceil() as u64;
    let every = cheap.max(n_steps(draft)? / per_epoch / 20).clamp(1, 1_000_000);
    let reason = "so that evaluations take about a tenth of the time";
    draft.choose("run.evaluate_every", every, reason);
    Some(())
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
