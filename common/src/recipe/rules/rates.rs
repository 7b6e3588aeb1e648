//! The optimizer, its rates, the teacher's momentum, and how the encoder begins. `docs/benchmarks.md` has what these
//! settings reach.

use super::length::n_steps;
use super::method::{LONG, contrasts, expected_steps};
use super::tokens::has_sparse_views;
use crate::network::BlockKind;
use crate::recipe::draft::Draft;
use crate::recipe::{
    EncoderStatistics, InitialBlocks, InitialFilters, LossKind, OptimizerKind, TeacherNormKind, key,
};

/// The batch at which the rates were tuned.
const TUNED_BATCH: f64 = 64.0;
/// The peak rate of AdamW at that batch.
const ADAMW_RATE: f64 = 7.5e-4;
/// The same from Dirac blocks, whose structure a higher rate destroys.
const DIRAC_RATE: f64 = 3.75e-4;
/// With small views, that rate grows with the length of the run from `TUNED_STEPS` on, up to this one.
const SMALL_VIEWS_RATE: f64 = 1e-3;
/// The peak rate of Muon from random weights, at that batch, and what it grows to from Dirac blocks.
const MUON_RATES: [f64; 2] = [1e-3, 1.5e-3];
/// The same for a ViT with sparse views.
const SPARSE_VIEWS_RATE: f64 = 2e-3;
/// The peak rate of SGD with InfoNCE, at that batch. From three times as much on, a short run on clothing loses accuracy.
const SGD_RATE: f64 = 0.01;
/// In a short run with a predictor, the encoder has this share of the predictor's rate.
const BEHIND_PREDICTOR: f64 = 0.1;
/// The length for which the settings of pretrained weights, and the rate from Dirac blocks, are tuned.
const TUNED_STEPS: f64 = 200.0;
/// The same for a run whose targets come from no momentum teacher.
pub(super) const UNHELD_STEPS: f64 = 600.0;
/// Up to so many images a rank, the teacher of a short run relies on the history of its statistics from the start.
const FEW_IMAGES: u64 = 8;

pub(super) fn apply(draft: &mut Draft<'_>) -> Option<()> {
    follow_loss(draft);

    let batch = draft.batch();
    let n_steps = n_steps(draft);
    if draft.distils() {
        for_distillation(draft);
    }
    for_muon(draft, batch, n_steps);
    for_contrast(draft, n_steps);
    for_adamw(draft, batch, n_steps);
    for_sgd(draft, batch);

    if draft.has_new_weights() {
        for_pretrained_weights(draft, batch, n_steps);
    } else if draft.automatic()?.is_pretrained {
        // The run has recorded these keys.
    } else if n_steps < LONG {
        for_short_run(draft, batch);
        for_small_ranks(draft, batch);
    } else {
        for_long_run(draft, batch, n_steps);
    }
    Some(())
}

/// Without a momentum teacher, the averaged weights get the student's newest statistics, which a slow average does not fit.
fn follow_loss(draft: &mut Draft<'_>) {
    if draft.recipe.method().has_own_targets() {
        let reason = format!("follows loss = {}", draft.recipe.method().name());
        draft.follow(key::parameter_momentum, 0.0, &reason);
    }
}

/// No loss depends on the state's teacher. Its momentum rises from 0 to 1, so it ends as the average of the last steps.
fn for_distillation(draft: &mut Draft<'_>) {
    let reason = "a distillation averages only its last steps";
    draft.choose(key::parameter_momentum, 0.0, reason);
    if draft.automatic().is_some() {
        draft.choose(key::projector_lr_share, 1.0, "it is a distillation's only head");
    }
}

pub(super) fn choose_initialisation(draft: &mut Draft<'_>) {
    choose_patch_filters(draft);
    choose_dirac(draft);
}

/// A ViT gains by cosine filters only if it does not train them. They are its first parameter.
fn choose_patch_filters(draft: &mut Draft<'_>) -> Option<()> {
    if !has_sparse_views(draft) || !draft.recipe.method().has_own_targets() {
        return None;
    }

    let reason = "a short run learns faster";
    draft.choose(key::initial_filters, InitialFilters::Cosine, reason);
    draft.choose(key::temperature, 0.1, "for a part of the patches");
    if draft.recipe.training.initial_filters == InitialFilters::Cosine {
        let vit = draft.recipe.model.summary()?;
        let share = f64::from(3 * vit.stride?.pow(2) * vit.width) / vit.n_parameters as f64;
        let reason = "the patch embedding keeps its cosine filters";
        draft.choose(key::frozen_share, (share * 1e3).ceil() / 1e3, reason);
    }
    Some(())
}

/// Cosine filters alone lose accuracy on blood cells, so of the convnets only those that can have Dirac blocks get them.
fn choose_dirac(draft: &mut Draft<'_>) -> Option<()> {
    let has_basic_blocks = draft.recipe.model.arch.resnet()?.block == BlockKind::Basic;
    // A long run of Momentum² Teacher keeps the published settings.
    let gains = contrasts(draft) || (!draft.distils() && expected_steps(draft)? < LONG);
    if draft.automatic()?.is_pretrained || !gains || !has_basic_blocks {
        return None;
    }

    let reason = "a short run learns faster";
    draft.choose(key::initial_blocks, InitialBlocks::Dirac, reason);
    if starts_from_dirac(draft) {
        draft.choose(key::initial_filters, InitialFilters::Cosine, "for Dirac blocks");
        if draft.recipe.training.views.small > 0 {
            draft.choose(key::temperature, 0.07, "for Dirac blocks and small views");
        }
        draft.choose(key::temperature, 0.1, "for Dirac blocks");
    }
    Some(())
}

pub(super) fn starts_from_dirac(draft: &Draft<'_>) -> bool {
    draft.recipe.training.initial_blocks == InitialBlocks::Dirac
}

/// InfoNCE keeps the features apart by itself, so all parts can learn at one rate.
fn for_contrast(draft: &mut Draft<'_>, n_steps: u64) -> Option<()> {
    if draft.automatic()?.is_pretrained || !contrasts(draft) {
        return None;
    }

    let reason = &format!("for {}", draft.recipe.method().name());
    draft.choose(key::optimizer, OptimizerKind::AdamW, reason);
    draft.choose(key::initial_blocks, InitialBlocks::Identity, reason);
    draft.choose(key::encoder_lr_share, 1.0, reason);
    draft.choose(key::projector_lr_share, 1.0, reason);
    if draft.recipe.method().has_momentum_teacher() {
        let momentum = teacher_momentum(draft, n_steps);
        draft.choose(key::parameter_momentum, momentum, "for the number of steps");
    } else {
        draft.choose(key::parameter_momentum, 0.0, reason);
    }
    Some(())
}

/// The teacher averages over a hundredth of the run, but over at least ten steps, and over no more than in its method's recipe.
fn teacher_momentum(draft: &Draft<'_>, n_steps: u64) -> f64 {
    let keys = draft.recipe.method().keys(&draft.recipe.model);
    let published = keys.iter().find(|(name, _)| name == key::parameter_momentum.name);
    let most = published.and_then(|(_, value)| value.as_float()).unwrap_or(0.99);
    rounded((1.0 - 100.0 / n_steps as f64).clamp(0.9, most))
}

fn for_muon(draft: &mut Draft<'_>, batch: u64, n_steps: u64) -> Option<()> {
    if draft.recipe.training.optimizer != OptimizerKind::Muon || draft.automatic()?.is_pretrained {
        return None;
    }

    let is_sparse = has_sparse_views(draft);
    let peak = if starts_from_dirac(draft) {
        grown(MUON_RATES, n_steps)
    } else if is_sparse {
        SPARSE_VIEWS_RATE
    } else {
        MUON_RATES[0]
    };
    let has_fast_predictor = !contrasts(draft) && !draft.distils() && n_steps < LONG;
    let share = if has_fast_predictor { BEHIND_PREDICTOR } else { 1.0 };
    let reason = "for Muon; grows with the root of the batch";
    draft.choose(key::lr256, lr256(peak / share, batch), reason);
    draft.choose(key::encoder_lr_share, share, "for Muon");
    if draft.recipe.method().kind() == LossKind::InfoNce {
        let share = if is_sparse { 0.5 } else { 0.2 };
        let reason = "Muon's rate is too high for the heads";
        draft.choose(key::projector_lr_share, share, reason);
    }
    draft.choose(key::weight_decay, 0.05, "for Muon");
    Some(())
}

/// The rates of SGD and LARS would ruin the run.
fn for_adamw(draft: &mut Draft<'_>, batch: u64, n_steps: u64) -> Option<()> {
    if draft.recipe.training.optimizer != OptimizerKind::AdamW || draft.automatic()?.is_pretrained {
        return None;
    }

    let peak = if !starts_from_dirac(draft) {
        ADAMW_RATE
    } else if draft.recipe.training.views.small > 0 {
        grown([DIRAC_RATE, SMALL_VIEWS_RATE], n_steps)
    } else {
        DIRAC_RATE
    };
    let reason = "for AdamW; grows with the root of the batch";
    draft.choose(key::lr256, lr256(peak, batch), reason);
    draft.choose(key::encoder_lr_share, 1.0, "for AdamW");
    draft.choose(key::weight_decay, 0.05, "for AdamW");
    Some(())
}

/// The rate of a predictor would be too high for the whole network.
fn for_sgd(draft: &mut Draft<'_>, batch: u64) {
    if is_new_with_sgd(draft) && draft.recipe.method().kind() == LossKind::InfoNce {
        let reason = "for SGD; grows with the root of the batch";
        draft.choose(key::lr256, lr256(SGD_RATE, batch), reason);
    }
}

/// SGD's rate depends on the scale of the loss, which differs by orders of magnitude between programs.
pub(super) fn lacks_rate(draft: &Draft<'_>) -> bool {
    is_new_with_sgd(draft) && draft.recipe.method().has_program() && !draft.is_users(key::lr256)
}

fn is_new_with_sgd(draft: &Draft<'_>) -> bool {
    let is_new = draft.automatic().is_some_and(|own| !own.is_pretrained);
    is_new && draft.recipe.training.optimizer == OptimizerKind::Sgd
}

/// A momentum teacher is the result, and also what holds the student near the pretrained weights. It averages over half of
/// the run. In every method, a longer run takes smaller steps, so that it does not end much farther from the weights.
fn for_pretrained_weights(draft: &mut Draft<'_>, batch: u64, n_steps: u64) {
    let has_momentum_teacher = draft.recipe.method().has_momentum_teacher();

    if draft.distils() || contrasts(draft) {
        let reason = "fixed statistics collapse on images unlike the pretraining's";
        draft.choose_for_weights(key::encoder_statistics, EncoderStatistics::Matched, reason);
    } else {
        let reason = "statistics of augmented views would ruin the encoder";
        draft.choose_for_weights(key::encoder_statistics, EncoderStatistics::Fixed, reason);
    }

    let reason = "until the heads give useful gradients";
    draft.choose_for_weights(key::frozen_steps, (n_steps / 7).min(30), reason);
    let reason = "its steps follow the scale of the weights";
    draft.choose_for_weights(key::optimizer, OptimizerKind::Lars, reason);
    draft.choose_for_weights(key::trust_coefficient, 0.05, "for pretrained weights");

    let peak = if draft.recipe.training.optimizer.has_adamw() {
        ADAMW_RATE
    } else if draft.distils() {
        // A frozen teacher cannot drift with the student, so the steps may be larger.
        0.1 * std::f64::consts::SQRT_2
    } else {
        0.1
    };
    draft.choose_for_weights(key::lr256, lr256(peak, batch), "grows with the root of the batch");

    let tuned_steps = if has_momentum_teacher {
        TUNED_STEPS
    } else {
        UNHELD_STEPS
    };
    let length = (n_steps as f64 / tuned_steps).clamp(1.0, 100.0);
    let reason = "for pretrained weights and the number of steps";
    // The many targets of patches hold the encoder in place at a higher rate.
    let share = if draft.recipe.has_patch_loss() { 0.6 } else { 0.2 };
    draft.choose_for_weights(key::encoder_lr_share, rounded(share / length.sqrt()), reason);
    if has_momentum_teacher {
        draft.choose_for_weights(key::parameter_momentum, rounded(1.0 - 0.01 / length), reason);
    } else if !draft.distils() {
        let reason = "an average over many steps would not fit the student's statistics";
        draft.choose_for_weights(key::parameter_momentum, 0.0, reason);
    }

    let reason = "the weights should not shrink from the pretrained ones";
    draft.choose_for_weights(key::weight_decay, 0.0, reason);
}

/// With one rate for all parts, the features first shrink to a few directions, and a short run ends before they have
/// spread again. They keep their directions if the projector cannot drop any, and the predictor is always ahead. The
/// teacher need not be slow then.
fn for_short_run(draft: &mut Draft<'_>, batch: u64) {
    let reason = "a shallow start learns sooner";
    draft.choose(key::initial_blocks, InitialBlocks::Identity, reason);

    let reason = "the predictor's; grows with the root of the batch";
    draft.choose(key::lr256, lr256(1.0, batch), reason);
    draft.choose(
        key::encoder_lr_share,
        BEHIND_PREDICTOR,
        "so that the predictor keeps up",
    );
    let reason = "a random projector keeps the features' rank";
    draft.choose(key::projector_lr_share, 0.0, reason);

    draft.choose(key::weight_decay, 5e-4, "for a short run");
    draft.choose(key::parameter_momentum, 0.8, "for a short run");
}

/// The published weight of the batch falls only as the rate does, so a short run would learn from noisy targets.
fn for_small_ranks(draft: &mut Draft<'_>, batch: u64) {
    let has_history = draft.recipe.method().has_momentum_teacher()
        && draft.recipe.training.teacher_norm == TeacherNormKind::Momentum;
    if has_history && batch / draft.world() <= FEW_IMAGES {
        let reason = "few images per rank have noisy statistics";
        draft.choose(key::statistics_momentum, 0.25, reason);
    }
}

fn for_long_run(draft: &mut Draft<'_>, batch: u64, n_steps: u64) {
    let is_very_long = n_steps >= 50_000;
    let usual = if is_very_long { 0.05 } else { 0.15 };
    let reason = "for the number of steps";
    draft.choose(key::lr256, f64::min(usual, 0.8 * 256.0 / batch as f64), reason);
    draft.choose(key::weight_decay, if is_very_long { 1e-4 } else { 5e-4 }, reason);
    draft.choose(key::parameter_momentum, 0.99, reason);
}

/// Returns a rate that grows with the length of the run from `TUNED_STEPS` on.
fn grown([least, most]: [f64; 2], n_steps: u64) -> f64 {
    (least * n_steps as f64 / TUNED_STEPS).clamp(least, most)
}

/// Returns the `lr256` of a peak rate that is `tuned` at a batch of 64.
pub(super) fn lr256(tuned: f64, batch: u64) -> f64 {
    let peak = tuned * rate_growth(batch as f64 / TUNED_BATCH);
    rounded(peak * 256.0 / batch as f64)
}

/// A peak rate grows with the root of the batch, to twice as much.
pub(super) fn rate_growth(batch_growth: f64) -> f64 {
    batch_growth.sqrt().min(2.0)
}

/// Keeps four decimals, because people read the chosen values, or as many more as stay within 2 % of the value.
pub(super) fn rounded(value: f64) -> f64 {
    let candidates = [1e4, 1e5, 1e6, 1e7].map(|scale| (value * scale).round() / scale);
    let is_near = |candidate: &f64| (candidate - value).abs() <= 0.02 * value;
    candidates.into_iter().find(is_near).unwrap_or(value)
}
