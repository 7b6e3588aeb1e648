//! `warmup_epochs`.

use super::budget::model;
use super::length::planned_steps;
use crate::recipe::draft::Draft;
use crate::recipe::schedule::LearningRateSchedule;
use crate::recipe::{Length, automatic};

const KEY: &str = "warmup_epochs";
/// From this batch on, a network with LayerNorm has twice the rate at which it was tuned without a warm-up.
const LARGE_BATCH: u64 = 256;

pub(super) fn apply(draft: &mut Draft<'_>) {
    choose(draft);
    follow_epochs(draft);
    follow_steps(draft);
    follow_extension(draft);
}

fn choose(draft: &mut Draft<'_>) -> Option<()> {
    let situation = draft.automatic()?;
    let has_high_rate =
        draft.count("batch")? >= LARGE_BATCH && model(draft).is_some_and(|model| model.has_layer_norm());
    if situation.is_pretrained && draft.facts.earlier().is_none() && !has_high_rate {
        draft.choose(KEY, 0, "the frozen steps take its place");
    } else {
        let epochs = planned_steps(draft)? / situation.data.steps_per_epoch(draft.count("batch")?);
        draft.choose(KEY, a_tenth(epochs), "a tenth of the run");
    }
    Some(())
}

/// A warm-up of more than half of the run becomes a tenth of it.
fn follow_epochs(draft: &mut Draft<'_>) -> Option<()> {
    let epochs = draft.users("epochs")?;
    if draft.count(KEY)? > epochs / 2 {
        let shorter = of_begun_run(draft, Length::Epochs(epochs)).unwrap_or(a_tenth(epochs));
        draft.follow(KEY, shorter, &format!("follows epochs = {epochs}"));
    }
    Some(())
}

/// So does a warm-up that has more steps than the run.
fn follow_steps(draft: &mut Draft<'_>) -> Option<()> {
    let steps = draft.count("steps")?;
    let per_epoch = draft.data()?.n_samples / draft.count("batch")?;
    let warms_up = draft.get("lr_schedule") == Some(LearningRateSchedule::WarmupCosine);
    if warms_up && draft.count(KEY)?.saturating_mul(per_epoch) > steps {
        let shorter = of_begun_run(draft, Length::Steps(steps)).unwrap_or(steps / 10 / per_epoch);
        draft.follow(KEY, shorter, &format!("follows steps = {steps}"));
    }
    Some(())
}

/// The recorded warm-up of a timed run is a tenth of a guess, which may exceed the length of its extension.
fn follow_extension(draft: &mut Draft<'_>) -> Option<()> {
    draft
        .facts
        .begun
        .as_ref()
        .filter(|begun| begun.name == automatic::NAME)?;
    let epochs = draft.users("epochs")?;
    let warms_up = draft.get("lr_schedule") == Some(LearningRateSchedule::WarmupCosine);
    if warms_up && draft.count(KEY)? > epochs {
        draft.overrule_file(KEY, a_tenth(epochs), &format!("follows epochs = {epochs}"));
    }
    Some(())
}

/// Returns the warm-up of a run that has begun with this length.
fn of_begun_run(draft: &Draft<'_>, length: Length) -> Option<u64> {
    let training = &draft.facts.begun.as_ref()?.training;
    (training.length == length).then_some(training.warmup_epochs)
}

/// Returns at least one epoch, unless that is more than a third of the run.
fn a_tenth(epochs: u64) -> u64 {
    (epochs / 10).max(1).min(epochs / 3)
}
