//! The keys that `--init RUN#continue` takes from the earlier run. They come first, and the other rules then treat it as pretrained weights.
//!
//! Length, batch, devices and evaluations are chosen again, because data and hardware may differ.

use super::rates::rate_growth;
use crate::recipe::draft::Draft;
use crate::recipe::keys::{Continued, Key};
use crate::recipe::layers::leaves;
use crate::recipe::{Inputs, RangeSetting, Recipe, WeightsOrigin, key, loss_options};

const REASON: &str = "as in the earlier run";

pub(super) fn apply(draft: &mut Draft<'_>) -> Option<()> {
    let mut earlier = draft.facts.earlier()?.recipe.clone();
    // Measured again, the ranges could show the same images to the same weights at another brightness.
    let ranges = earlier.value_ranges();
    let setting = |range: Option<_>| range.map_or(RangeSetting::AUTO, RangeSetting::Fixed);
    earlier.images.integer_range = setting(ranges.integer);
    earlier.images.float_range = setting(ranges.float);
    earlier.inputs = Inputs::default();
    earlier.inputs.weights = WeightsOrigin::EarlierRun;

    let method = earlier.training.loss;
    if method.program().is_some() && draft.recipe.training.loss == method {
        draft.refine(key::loss_function, earlier.training.loss_function.clone(), REASON);
    }

    let keeps_optimizer = keeps_optimizer(draft, &earlier);
    let is_kept = |name: &str| match Key::find(name) {
        None => true,
        // They follow `pixels` as long as no view has them.
        _ if name.starts_with("views.") => !earlier.training.views.are_two(),
        Some(own) if own.name == key::loss_options.name => false,
        Some(own) if own.name == key::loss_sees.name => own.idle_in(&earlier).is_none(),
        Some(own) => {
            own.continued == Continued::Kept || (own.continued == Continued::WithOptimizer && keeps_optimizer)
        }
    };
    let mut keys = leaves(&earlier.table());
    keys.retain(|(name, _)| is_kept(name));
    draft.inherit(keys, REASON);

    let options = loss_options::inherited(&earlier.training, &draft.recipe.training);
    let options = options
        .into_iter()
        .map(|(name, value)| (loss_options::key_of(&name), value));
    draft.inherit(options.collect(), REASON);
    keep_loss_file(draft);

    draft.choose_for_weights(key::run::weights_pixels, earlier.training.pixels, REASON);
    draft.choose_for_weights(key::frozen_steps, 0, "the heads are trained");
    let seed = earlier.training.seed % (1 << 62) + 1;
    draft.choose_for_weights(key::seed, seed, "for other views than in the earlier run");

    // A copy of a teacher does not know its view.
    let distill = with_same_teacher(draft)?.training.distill.as_ref()?;
    draft.choose(key::distill::pixels, distill.pixels, REASON);
    draft.choose(key::distill::view, distill.view, REASON);
    draft.choose(key::distill::crop, distill.crop, REASON);
    Some(())
}

/// Returns the earlier run's recipe if that distils the same teacher.
pub(super) fn with_same_teacher<'a>(draft: &Draft<'a>) -> Option<&'a Recipe> {
    let earlier = &draft.facts.earlier()?.recipe;
    let is_same = draft.facts.teacher.as_ref()?.digest == earlier.training.distill.as_ref()?.digest;
    is_same.then_some(earlier)
}

fn keep_loss_file(draft: &mut Draft<'_>) -> Option<()> {
    let earlier = &draft.facts.earlier()?.recipe;
    if !draft.is_users(key::loss_function) {
        let inputs = &mut draft.recipe.inputs;
        inputs.loss_name.clone_from(&earlier.inputs.loss_name);
        inputs.loss_tensors.clone_from(&earlier.inputs.loss_tensors);
    }
    Some(())
}

fn keeps_optimizer(draft: &Draft<'_>, earlier: &Recipe) -> bool {
    draft
        .users(key::optimizer)
        .is_none_or(|own| own == earlier.training.optimizer)
}

/// Follows the batch.
pub(super) fn keep_rate(draft: &mut Draft<'_>) -> Option<()> {
    let earlier = &draft.facts.earlier()?.recipe;
    if !keeps_optimizer(draft, earlier) {
        return None;
    }

    let growth = draft.batch() as f64 / earlier.global_batch() as f64;
    draft.choose_for_weights(
        key::lr256,
        earlier.training.lr256 * rate_growth(growth) / growth,
        "as in the earlier run, for this batch",
    );
    Some(())
}
