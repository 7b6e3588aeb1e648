//! The keys that `--init RUN#continue` takes from the earlier run. They come first, and the other rules then treat it as pretrained weights.
//!
//! Length, batch, devices and evaluations are chosen again, because data and hardware may differ.

use serde_json::json;

use super::rates::rate_growth;
use crate::recipe::Recipe;
use crate::recipe::draft::Draft;
use crate::recipe::keys::{Continued, Key};

const REASON: &str = "as in the earlier run";

pub(super) fn apply(draft: &mut Draft<'_>) -> Option<()> {
    let earlier = &draft.facts.earlier()?.recipe;
    let mut keys = earlier.whole_keys();
    // Measured again, the ranges could show the same images to the same weights at another brightness.
    let ranges = earlier.value_ranges().by_key();
    keys.extend(ranges.map(|(key, range)| (format!("images.{key}"), json!(range))));

    let keeps_optimizer = keeps_optimizer(draft, earlier);
    for (key, value) in keys {
        let key = key.as_str();
        let is_kept = match Key::of(key).continued {
            // They follow `pixels` as long as no view has them.
            _ if key.starts_with("views.") => !earlier.training.views.are_two(),
            _ if key.starts_with("loss_") => {
                earlier.idle_by(key).is_none() && !draft.is_users("loss_function")
            }
            Continued::Kept => true,
            Continued::WithOptimizer => keeps_optimizer,
            Continued::Renewed => false,
        };
        if is_kept {
            draft.choose_for_weights(key, value, REASON);
        }
    }

    if earlier.input_file().is_some() && earlier.training.loss.is_function() {
        draft.choose("run.loss_source", &earlier.run.loss_source, REASON);
    }
    draft.choose_for_weights("run.continuation", true, "given with --init");
    draft.choose_for_weights("run.weights_pixels", earlier.training.pixels, REASON);
    draft.choose_for_weights("frozen_steps", 0, "the heads are trained");
    draft.choose_for_weights(
        "seed",
        earlier.training.seed % (1 << 62) + 1,
        "for other views than in the earlier run",
    );
    keep_teacher(draft)
}

fn keeps_optimizer(draft: &Draft<'_>, earlier: &Recipe) -> bool {
    !draft.is_users("optimizer") || draft.recipe.training.optimizer == earlier.training.optimizer
}

/// A copy of a teacher knows neither its view nor its origin.
fn keep_teacher(draft: &mut Draft<'_>) -> Option<()> {
    let earlier = &draft.facts.earlier()?.recipe;
    let distill = earlier.training.distill.as_ref()?;
    if draft.facts.teacher.as_ref()?.digest == distill.digest {
        draft.choose("distill.pixels", distill.pixels, REASON);
        draft.choose("distill.view", distill.view, REASON);
        draft.choose("distill.crop", distill.crop, REASON);
        draft.choose("run.distill_source", &earlier.run.distill_source, REASON);
        draft.choose("run.distill_licence", &earlier.run.distill_licence, REASON);
    }
    Some(())
}

/// Follows the batch.
pub(super) fn keep_rate(draft: &mut Draft<'_>) -> Option<()> {
    let earlier = &draft.facts.earlier()?.recipe;
    if !keeps_optimizer(draft, earlier) {
        return None;
    }

    let growth = draft.batch() as f64 / earlier.global_batch() as f64;
    draft.choose_for_weights(
        "lr256",
        earlier.training.lr256 * rate_growth(growth) / growth,
        "as in the earlier run, for this batch",
    );
    Some(())
}
