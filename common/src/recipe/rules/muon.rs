//! `optimizer = "muon"`, wherever it reaches an accuracy in less time. `docs/benchmarks.md` has the comparisons.

use super::batch::fits_gpus_with;
use super::rates::starts_from_dirac;
use super::tokens::has_sparse_views;
use crate::recipe::draft::Draft;
use crate::recipe::{Method, OptimizerKind, key};

/// Muon saves about half of the steps, so it pays as long as it makes each of them clearly less than twice as long.
const MOST_SLOWDOWN: f64 = 1.6;

/// Follows the batch, the views and the initialisation, and precedes the length, which depends on the cost of a step.
pub(super) fn apply(draft: &mut Draft<'_>) -> Option<()> {
    let is_new = !draft.automatic()?.is_pretrained;
    let is_tuned = match draft.recipe.method() {
        Method::InfonceStudent => starts_from_dirac(draft) || has_sparse_views(draft),
        Method::Momentum2Teacher | Method::Byol => starts_from_dirac(draft),
        _ => false,
    };
    let saves_steps = is_new && is_tuned;

    if saves_steps && slowdown(draft) <= MOST_SLOWDOWN && fits_gpus_with(draft, OptimizerKind::Muon) {
        let reason = "reaches an accuracy in less time";
        draft.choose(key::optimizer, OptimizerKind::Muon, reason);
    }
    Some(())
}

/// Returns the cost of a step relative to AdamW's. Muon's own cost does not fall with the batch or the size of the views.
fn slowdown(draft: &Draft<'_>) -> f64 {
    let work_with = |optimizer| {
        let mut recipe = draft.recipe.clone();
        recipe.training.optimizer = optimizer;
        recipe.work()
    };
    work_with(OptimizerKind::Muon) / work_with(OptimizerKind::AdamW)
}
