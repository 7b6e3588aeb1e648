//! Matches the encoder's statistics to the views of the run, for `encoder_statistics = "matched"`.
//!
//! The matched state is a part of the first step, and counts only with its commit. So step 0 stays the untouched weights
//! in every checkpoint and in memory, and a generation that begins there matches them again, with the same result.

use m2t_common::recipe::{EncoderKind, EncoderStatistics};
use m2t_common::{Rank, Slice};
use m2t_encoder::embedding::FrozenEncoder;
use m2t_encoder::state::State;
use m2t_encoder::state::running_statistics::add_as_integers;
use tch::Tensor;

use crate::training::feed::{DeviceBatch, Feed};
use crate::training::group_exit::GroupExit;
use crate::training::member::GroupMember;
use crate::training::objective::Loading;

/// The statistics are those of at least so many views.
const N_VIEWS: u32 = 256;

/// Returns the state that the first step begins from, if the recipe asks for that. All devices must call this.
pub(super) fn matched(member: &GroupMember<'_>) -> Result<Option<State>, GroupExit> {
    let recipe = member.recipe();
    let state = member.trainer.state();
    // Without BatchNorm, the matched state would only be a second copy in the device's memory.
    let has_statistics = state.spec.encoder.n_norms > 0;
    if recipe.training.warm_start.encoder_statistics != EncoderStatistics::Matched || !has_statistics {
        return Ok(None);
    }

    let group = member.group();
    let stored = state.statistics.of_rank_0(member.world(), group)?;
    // One device measures, because two GPUs may round differently.
    let own = if group.index() == 0 {
        FrozenEncoder::of(recipe, state, EncoderKind::Student, &stored).moments(&first_views(member)?)
    } else {
        stored.student.map(Tensor::zeros_like)
    };

    let mean = add_as_integers(&own.mean, group)?;
    let variance = add_as_integers(&own.var, group)?;
    group.prove()?.check()?;

    Ok(Some(state.matched(&stored, &own.with_values(mean, variance))))
}

/// Returns the first views that the first ranks will train on, by rank and step.
fn first_views(member: &GroupMember<'_>) -> Result<Vec<Tensor>, GroupExit> {
    let context = member.context;
    let batch_per_rank = context.config.recipe.training.batch_per_rank();
    let n_batches = N_VIEWS.div_ceil(batch_per_rank);
    let n_ranks = n_batches.min(member.world());
    let steps = 0..u64::from(n_batches.div_ceil(n_ranks));

    let loading = Loading::of_views(1);
    let ranks = (0..n_ranks)
        .map(|rank| Slice::of_rank(Rank(rank), batch_per_rank))
        .collect();
    let mut feed = Feed::of(
        context,
        loading,
        member.trainer.state().device(),
        ranks,
        steps.clone(),
    )?;

    let mut views = Vec::new();
    for _ in steps {
        let DeviceBatch { batch, uploaded } = feed.batch(|event| context.send(event))?;
        views.extend(member.of_each_slice(&batch, &uploaded, |images| images.view(0)));
    }
    Ok(views)
}
