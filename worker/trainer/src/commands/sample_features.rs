//! Computes the features of a few images with several encoders, for the pictures of `m2t report`.

use anyhow::ensure;
use m2t_common::Rank;
use m2t_common::evaluation::EncoderKind;
use m2t_common::recipe::Recipe;
use m2t_common::sample_features::{SampleEncoder, SampleFeatures, SampleRequest};
use m2t_common::sampler::Sample;
use m2t_data::loader::CenterCrop;
use m2t_data::{Cache, Index, Opener};
use tch::{Device, Kind};

use crate::embedding::resnet::{CHUNK, ChunkImages, FrozenEncoder, ImageSet};
use crate::state::State;
use crate::state::checkpoint;

/// Each image is decoded once. An encoder that cannot be loaded does not keep the others from their features.
pub fn compute(request: &SampleRequest) -> anyhow::Result<SampleFeatures> {
    let recipe = &request.recipe;
    let threads = u32::try_from(std::thread::available_parallelism().map_or(1, usize::from))?;
    m2t_torch::set_threads(threads);
    let crop = CenterCrop {
        threads,
        ..CenterCrop::of(recipe)
    };
    let all = Opener::new(&Cache::usual()).open_for_run(&request.data, recipe, Some(&request.facts))?;
    ensure!(
        all.facts() == request.facts && request.samples.iter().all(|&sample| sample < all.n_samples()),
        "{} has just changed",
        request.data.display()
    );
    let index = all.pick(request.samples.iter().copied().map(Sample));
    let open = |which| match load(which, recipe, &index, crop) {
        Ok(encoder) => Ok((encoder, Vec::new())),
        Err(error) => Err(format!("{error:#}")),
    };
    let mut encoders: Vec<Result<(FrozenEncoder, Vec<f32>), String>> =
        request.encoders.iter().map(open).collect();
    let set = ImageSet::all(&index, crop).quiet();
    let mut samples = Vec::new();
    for (chunk, numbers) in (0..).zip(request.samples.chunks(CHUNK as usize)) {
        let ChunkImages { images, labels, .. } = set.images(chunk)?;
        for (encoder, rows) in encoders.iter_mut().flatten() {
            let (features, _) = labels.known(&encoder.features(&images));
            rows.extend(Vec::<f32>::try_from(features.to_kind(Kind::Float).flatten(0, 1))?);
        }
        let decoded = numbers.iter().zip(labels.0);
        samples.extend(decoded.filter_map(|(number, label)| label.map(|_| *number)));
    }
    let features = encoders.into_iter().map(|encoder| finite(encoder?.1)).collect();
    Ok(SampleFeatures { samples, features })
}

fn load(
    which: &SampleEncoder,
    recipe: &Recipe,
    index: &Index,
    crop: CenterCrop,
) -> anyhow::Result<FrozenEncoder> {
    match which {
        SampleEncoder::Checkpoint(folder) => {
            let (manifest, snapshot) = checkpoint::read(folder)?;
            FrozenEncoder::restored(&manifest.recipe, &snapshot, folder, EncoderKind::Teacher)
        }
        SampleEncoder::Random => {
            let state = State::initial(recipe, &[Rank(0)], Device::Cpu);
            let encoder = FrozenEncoder::of(
                recipe,
                &state,
                EncoderKind::Random,
                state.statistics.for_rank(Rank(0)),
            );
            let n_samples = index.n_samples();
            let step = n_samples.div_ceil(CHUNK).max(1) as usize;
            encoder.calibrated(&index.pick((0..n_samples).step_by(step).map(Sample)), crop)
        }
    }
}

/// JSON has no other numbers.
fn finite(rows: Vec<f32>) -> Result<Vec<f32>, String> {
    if rows.iter().all(|value| value.is_finite()) {
        Ok(rows)
    } else {
        Err("its features are not finite".to_owned())
    }
}
