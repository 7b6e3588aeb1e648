//! `batch` and `world`. Each rank needs the same number of images, at least 2.

use super::method::may_contrast;
use super::view_kinds;
use crate::recipe::draft::Draft;
use crate::recipe::gpu_memory::{GpuStep, teacher_bytes};
use crate::recipe::request::Base;
use crate::recipe::{Method, OptimizerKind, key};

/// From so many images on, a contrastive run from random weights has enough steps for a larger batch.
const MANY_IMAGES: u64 = 20_000;
/// Images per GPU, in the order of preference.
const PER_GPU: [u64; 4] = [64, 32, 16, 8];

pub(super) fn apply(draft: &mut Draft<'_>) {
    choose(draft);
    keep_batch_per_rank(draft);
    follow_batch(draft);
    follow_world(draft);
    follow_data(draft);
}

fn choose(draft: &mut Draft<'_>) -> Option<()> {
    let situation = draft.automatic()?;
    let n_devices = u64::from(situation.devices.n_devices);
    let usual = if situation.devices.processor.is_gpu() {
        fitting_a_gpu(draft).unwrap_or(PER_GPU[0]) * n_devices
    } else {
        (16 * n_devices).max(least_on_cpus(draft)?)
    };
    // An epoch has at least three steps.
    let usual = usual.min(4096).min(situation.data.n_samples / 3).max(2);

    let given = draft.users(key::batch).map(u64::from);
    // The heads' BatchNorm needs some images in each rank.
    let most = n_devices.min(given.unwrap_or(usual) / 8).max(1);
    let world = (1..=most).rfind(|&world| given.is_none_or(|batch| batch.is_multiple_of(world)))?;
    let reason = "a rank for each device that the batch can feed";
    draft.choose(key::world, world as u32, reason);

    let world = draft.world();
    let reason = "for the data and the devices";
    draft.choose(key::batch, nearest_fitting(usual, world) as u32, reason);
    Some(())
}

/// Returns a clause on `batch` if m2t has chosen it, and even that does not fit the GPUs.
pub(super) fn lack_of_memory(draft: &Draft<'_>) -> Option<String> {
    let memory = draft.automatic()?.devices.gpu_memory?;
    let per_rank = draft.batch() / draft.world();
    let needed = gpu_step(draft, draft.recipe.method())?.bytes(per_rank);
    if needed <= memory || draft.is_users(key::batch) || draft.is_users(key::world) {
        return None;
    }

    let [needed, memory] = [needed, memory].map(|n_bytes| n_bytes as f64 / f64::from(1 << 30));
    Some(format!(
        "needs about {needed:.1} GiB per GPU, and the smallest GPU has {memory:.1} GiB; choose a smaller network or fewer pixels, or give --batch-size to try anyway"
    ))
}

/// Whether the batch leaves room for this optimizer, as far as the memory of the GPUs is known.
pub(super) fn fits_gpus_with(draft: &Draft<'_>, optimizer: OptimizerKind) -> bool {
    let memory = draft.automatic().and_then(|own| own.devices.gpu_memory);
    let step = gpu_step(draft, draft.recipe.method());
    memory.zip(step).is_none_or(|(memory, mut step)| {
        step.optimizer = optimizer;
        step.bytes(draft.batch() / draft.world()) <= memory
    })
}

/// Returns `None` if the memory of the GPUs is unknown.
fn fitting_a_gpu(draft: &Draft<'_>) -> Option<u64> {
    let memory = draft.automatic()?.devices.gpu_memory?;
    let is_open = may_contrast(draft) && !draft.is_users(key::loss);
    let method = if is_open {
        Method::InfonceStudent
    } else {
        draft.recipe.method()
    };
    let step = gpu_step(draft, method)?;

    let [larger @ .., smallest] = PER_GPU;
    Some(
        larger
            .into_iter()
            .find(|n| step.bytes(*n) <= memory)
            .unwrap_or(smallest),
    )
}

fn gpu_step(draft: &Draft<'_>, method: Method) -> Option<GpuStep> {
    let views = view_kinds::for_method(draft, method);
    let mut step = GpuStep::new(
        &draft.recipe.model,
        method,
        &views,
        draft.recipe.training.pixels,
        draft.recipe.training.dtype,
    )
    .with_loss(&draft.recipe, &views);
    step.n_slices = GpuStep::N_SLICES_AFTER_LOSS.min(draft.automatic()?.devices.n_devices.into());
    step.joins_slices = draft.recipe.synchronised_norms().any();
    step.is_deterministic = draft.recipe.run.deterministic;
    step.optimizer = draft.recipe.training.optimizer;
    step.teacher_bytes = draft.facts.teacher.as_ref().map_or(0, teacher_bytes);
    Some(step)
}

fn least_on_cpus(draft: &Draft<'_>) -> Option<u64> {
    let situation = draft.automatic()?;
    let is_contrastive = may_contrast(draft);

    if let Some(earlier) = draft.facts.earlier() {
        Some(earlier.recipe.global_batch().min(128))
    } else if draft.recipe.has_patch_loss() {
        // Each image has hundreds of targets.
        Some(16)
    } else if draft.distils() || (is_contrastive && situation.is_pretrained) {
        // These runs gain more by steps than by their size.
        Some(32)
    } else if is_contrastive && situation.data.n_samples >= MANY_IMAGES {
        // An epoch then updates the parameters half as often, and each image has twice the negatives.
        Some(128)
    } else {
        Some(64)
    }
}

/// A published run that stands in for another world keeps its batch per rank.
fn keep_batch_per_rank(draft: &mut Draft<'_>) -> Option<()> {
    let Base::ByWorld(choice) = draft.base else {
        return None;
    };
    let reason = "keeps the published batch per rank, up to the largest published batch";
    draft.follow(key::batch, choice.other_batch()?, reason);
    Some(())
}

/// The world becomes the largest smaller one that divides the user's batch.
fn follow_batch(draft: &mut Draft<'_>) -> Option<()> {
    let batch = draft.users(key::batch).map(u64::from)?;
    let usual = draft.world();
    let world = (1..=usual).rfind(|&world| fits(batch, world))?;
    if world != usual {
        draft.follow(key::world, world as u32, &format!("follows batch = {batch}"));
    }
    Some(())
}

fn follow_world(draft: &mut Draft<'_>) -> Option<()> {
    let world = draft.users(key::world).map(u64::from)?;
    let usual = draft.batch();
    if !fits(usual, world) {
        let reason = format!("follows world = {world}");
        draft.follow(key::batch, nearest_fitting(usual, world) as u32, &reason);
    }
    Some(())
}

/// A batch is no larger than the data set.
fn follow_data(draft: &mut Draft<'_>) -> Option<()> {
    let n_samples = draft.data()?.n_samples;
    if n_samples >= draft.batch() || draft.is_users(key::batch) {
        return None;
    }

    let usual = draft.world();
    let world = draft
        .users(key::world)
        .map(u64::from)
        .unwrap_or(usual.min(n_samples / 2).max(1));
    if n_samples / world < 2 {
        return None;
    }

    let reason = format!("follows the {n_samples} images");
    draft.follow(key::batch, nearest_fitting(n_samples, world) as u32, &reason);
    if world != usual {
        draft.follow(key::world, world as u32, &reason);
    }
    Some(())
}

fn fits(batch: u64, world: u64) -> bool {
    batch == nearest_fitting(batch, world)
}

/// Rounds `batch` down to a multiple of `world`, but not below 2 images a rank.
pub(in crate::recipe) fn nearest_fitting(batch: u64, world: u64) -> u64 {
    (batch / world).max(2) * world
}
