//! Measures how many images a machine's cores can load.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use m2t_common::recipe::gpu_memory::{ROOM_VARIABLE, room_for_images};
use m2t_common::recipe::sampler::DistributedSampler;
use m2t_common::{Rank, Recipe, Slice, Step};
use m2t_data::Index;
use m2t_data::decode::DecodeRules;
use m2t_data::index::CacheNeed;
use m2t_data::loader::{ElementType, Loader, LoaderSettings, PrecomputedFeatures, ResidentSet};

/// The measurement ends after this time, or after [`MAX_BATCHES`].
const DURATION: Duration = Duration::from_secs(3);
const MAX_BATCHES: u64 = 16;

/// In images per second.
#[derive(Clone, Debug)]
pub struct LoaderSpeed {
    pub first_epoch: f64,
    /// With the reduced copies in the cache, or the images on the GPUs.
    pub later_epochs: f64,
    /// `None` unless the loader feeds GPUs.
    pub residence: Option<Residence>,
    pub(super) need: Option<CacheNeed>,
}

/// Whether the decoded images stay in the memory of each GPU.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Residence {
    /// Estimated for the whole set.
    pub n_bytes: u64,
    pub fits: bool,
    /// The share of the images of all later epochs that the cores must decode, because their GPU has not seen them before.
    pub decoded_share: f64,
}

/// Runs the loader of training with the threads of so many devices, and measures it. `gpu_memory` has the bytes of the
/// smallest one, if they are GPUs.
pub fn loader_speed(
    index: &Index,
    recipe: &Recipe,
    n_devices: u32,
    gpu_memory: Option<u64>,
) -> Result<LoaderSpeed> {
    let room = gpu_memory
        .map(|memory| room_for_images(recipe, memory, &[], std::env::var_os(ROOM_VARIABLE)))
        .transpose()?;
    let set = room.map(|room| Arc::new(ResidentSet::new(room, index.n_samples())));
    let measure =
        |set: Option<&Arc<ResidentSet>>, most_batches| measure(index, recipe, n_devices, set, most_batches);

    let (first_epoch, n_batches) = measure(set.as_ref(), MAX_BATCHES)?;
    let need = index.cache_need();
    let plan = recipe.plan(index.n_samples());
    let n_epochs = plan.map_or(1, |plan| {
        plan.schedule.total_steps / plan.sampler.steps_per_epoch()
    });
    let residence = set.as_ref().map(|set| Residence {
        n_bytes: set.n_expected_bytes(),
        fits: set.fits(),
        decoded_share: unseen_share(n_devices.max(recipe.training.world), n_epochs),
    });

    let kept = residence.filter(|set| set.fits && n_batches > 0);
    let decoded_share = kept.map_or(1.0, |set| set.decoded_share);
    let is_cached = need.as_ref().is_some_and(|need| need.fits) && n_batches > 0;
    let decoding = if is_cached && decoded_share > 0.0 {
        let without_room = set
            .as_ref()
            .map(|_| Arc::new(ResidentSet::new(0, index.n_samples())));
        measure(without_room.as_ref(), n_batches)?.0
    } else {
        first_epoch
    };
    let later_epochs = match kept {
        Some(_) => {
            let drawing = measure(set.as_ref(), n_batches)?.0;
            (decoded_share / decoding + (1.0 - decoded_share) / drawing).recip()
        }
        None => decoding,
    };
    Ok(LoaderSpeed {
        first_epoch,
        later_epochs,
        residence,
        need,
    })
}

impl Residence {
    /// Whether decoding takes so little of the loader's time that smaller images would not help.
    pub fn spares_decoding(self) -> bool {
        self.fits && self.decoded_share < 0.05
    }
}

impl LoaderSpeed {
    /// Says what would make the loader faster.
    pub fn hint(&self, recipe: &Recipe) -> String {
        match self.need {
            _ if self.residence.is_some_and(Residence::spares_decoding) => {
                "the images stay on the GPU, so give it more cores and run.loader_threads to draw their views"
                    .to_owned()
            }
            Some(CacheNeed {
                n_bytes, fits: false, ..
            }) => format!(
                "large images are decoded in every epoch, so give M2T_CACHE and M2T_CACHE_SIZE room for {} MiB of reduced copies",
                n_bytes.div_ceil(1 << 20)
            ),
            _ if recipe.images.reduce_to == 0 => format!(
                "--set images.reduce_to={} decodes large images only once; or else give it more cores and run.loader_threads",
                recipe.suited_reduction()
            ),
            _ => "give it more cores and run.loader_threads, or lower images.reduce_to".to_owned(),
        }
    }
}

/// Returns the mean share of its images that one of `n_gpus` has not seen before, in the epochs after the first. Each epoch deals the
/// images out again.
fn unseen_share(n_gpus: u32, n_epochs: u64) -> f64 {
    let of_others = 1.0 - f64::from(n_gpus).recip();
    let n_later = n_epochs.saturating_sub(1).max(1) as f64;
    f64::from(n_gpus) * of_others * (1.0 - of_others.powf(n_later)) / n_later
}

/// Returns the images per second, and how many of the first batches were loaded.
fn measure(
    index: &Index,
    recipe: &Recipe,
    n_devices: u32,
    resident: Option<&Arc<ResidentSet>>,
    most_batches: u64,
) -> Result<(f64, u64)> {
    let n_threads = n_devices * recipe.run.n_loader_threads();
    let mut recipe = recipe.clone();
    recipe.measured = m2t_data::survey::measure_ranges(index, &recipe.images)?;
    let n_samples = index.n_samples();
    let batch_per_rank = n_samples.min(4 * u64::from(n_threads)) as u32;

    let began = Instant::now();
    let mut loader = Loader::start(LoaderSettings {
        index: Arc::new(index.clone()),
        decoding: DecodeRules::of(&recipe),
        shards: DistributedSampler {
            n_kept_out: 0,
            seed: recipe.training.seed,
            n_samples,
            world: 1,
            batch_per_rank,
        },
        slices: vec![Slice::of_rank(Rank(0), batch_per_rank)],
        cycle: recipe.view_cycle(),
        precomputed: PrecomputedFeatures::default(),
        views: recipe.views(),
        element: ElementType::U8,
        first_step: Step(0),
        last_step: most_batches,
        threads: n_threads,
        resident: resident.cloned(),
        ahead: recipe.run.loader_ahead,
        read_timeout: recipe.run.read_timeout,
    })?;

    let mut n_batches = 0;
    while n_batches < most_batches && began.elapsed() < DURATION {
        let Some(batch) = loader.next_within(recipe.run.read_timeout)? else {
            continue;
        };
        n_batches += 1;
        if let Some(set) = resident.filter(|set| set.fits()) {
            let images = batch.slices[0].whole_images(&batch.replaced);
            images.for_each(|(_, facts)| set.keep(facts));
        }
    }

    Ok((
        (n_batches * u64::from(batch_per_rank)) as f64 / began.elapsed().as_secs_f64(),
        n_batches,
    ))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_share_of_unseen_images_is_that_of_the_sampler() {
        for (n_gpus, n_epochs) in [(1, 10), (2, 2), (8, 10), (32, 100)] {
            let sampler = DistributedSampler {
                n_kept_out: 0,
                seed: 1,
                n_samples: 16_000,
                world: n_gpus,
                batch_per_rank: 100,
            };
            let per_epoch = sampler.steps_per_epoch();
            let of_steps = |steps: std::ops::Range<u64>| {
                let slice = Slice::of_rank(Rank(0), 100);
                BTreeSet::from_iter(steps.flat_map(|step| sampler.samples_of(Step(step), slice)))
            };

            let n_new = of_steps(0..n_epochs * per_epoch).len() - of_steps(0..per_epoch).len();
            let share = n_new as f64 / (100 * per_epoch * (n_epochs - 1)) as f64;
            assert!(
                (unseen_share(n_gpus, n_epochs) - share).abs() < 0.02,
                "{n_gpus}: {share}"
            );
        }
    }
}
