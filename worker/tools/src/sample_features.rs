//! Computes the features of a few images with several encoders, for the pictures of `m2t report`.

use anyhow::ensure;
use m2t_common::Recipe;
use m2t_common::protocol::sample_features::{PatchPictures, SampleEncoder, SampleFeatures, SampleRequest};
use m2t_common::recipe::sampler::Sample;
use m2t_data::loader::{CenterCrop, whole_pictures};
use m2t_data::run_lists::BoundData;
use m2t_data::{Cache, Canvas, Image, Index, Opener, thumbnail};
use m2t_encoder::embedding::{Choice, Encoder, ImageSet, Pass};
use m2t_encoder::model::to_vec;
use tch::Kind;

use crate::features;
use crate::patches::{self, PatchView};

/// The longer side of a picture in pixels.
const SIDE: u16 = 2 * thumbnail::SIDE;

/// Each image is decoded once. An encoder that cannot be loaded does not keep the others from their features.
pub fn compute(request: &SampleRequest) -> anyhow::Result<SampleFeatures> {
    let recipe = &request.recipe;
    let threads = m2t_system::n_cores();
    m2t_torch::set_threads(threads);
    let crop = CenterCrop {
        threads,
        ..CenterCrop::of(recipe)
    };

    let bound = BoundData {
        info: &request.facts,
        lists: &request.run,
    };
    let all = Opener::new(&Cache::usual()).open_for_run(&request.data, recipe, Some(bound))?;
    ensure!(
        all.facts() == request.facts
            && request
                .samples
                .iter()
                .chain(&request.pictured)
                .all(|&sample| sample < all.n_samples()),
        "{} has just changed",
        request.data.display()
    );
    let index = all.pick(request.samples.iter().copied().map(Sample));

    let mut encoders: Vec<Result<(Encoder, Vec<f32>), String>> = Vec::new();
    for which in &request.encoders {
        let opened = open(which, recipe, &index).map_err(|error| format!("{error:#}"));
        encoders.push(opened.map(|encoder| (encoder, Vec::new())));
    }

    let mut samples = Vec::new();
    Pass::alone().for_each_chunk(&[&ImageSet::all(&index).quiet()], crop, |_, chunk, loaded| {
        for (encoder, rows) in encoders.iter_mut().flatten() {
            let (features, _) = loaded.labels.known(&encoder.features(&loaded.images));
            rows.extend(to_vec::<f32>(&features.to_kind(Kind::Float)));
        }

        let decoded = loaded.labels.decoded(chunk.number);
        samples.extend(decoded.map(|image| request.samples[image.0 as usize]));
        Ok(())
    })?;

    let mut pictures = Vec::new();
    for sample in request.pictured.iter().copied().map(Sample) {
        let Some(image) = whole_pictures(&all, &[sample], crop.decoding)?.remove(0) else {
            continue;
        };
        let drawn = encoders
            .iter()
            .map(|encoder| draw_patches(&encoder.as_ref().ok()?.0, &image));
        pictures.push(PatchPictures {
            file: all.entry(sample).path().to_string_lossy().into_owned(),
            image: thumbnail::address_of_whole(&image, SIDE),
            patches: drawn.collect(),
        });
    }

    let features = encoders.into_iter().map(|encoder| finite(encoder?.1)).collect();
    Ok(SampleFeatures {
        samples,
        features,
        pictures,
    })
}

fn draw_patches(encoder: &Encoder, image: &Image) -> Option<String> {
    let view = PatchView::of(encoder).ok()?.enlarged();
    let whole = view.render(image, &mut Canvas::new(0, encoder.view.normalization));
    let grid = features::finite(patches::grids(encoder, &[whole]).pop()?).ok()?;
    Some(thumbnail::address_in_proportions(
        &patches::picture(&grid),
        [image.width, image.height],
        SIDE,
    ))
}

fn open(which: &SampleEncoder, recipe: &Recipe, index: &Index) -> anyhow::Result<Encoder> {
    match which {
        SampleEncoder::Checkpoint(folder) => Ok(Encoder::open_run(folder, Choice::default())?.encoder),
        SampleEncoder::Random => {
            anyhow::ensure!(
                recipe.model.backbone.is_none(),
                "the initial weights of the backbone are not in the run"
            );
            let mut encoder = Encoder::random(recipe)?;
            encoder.calibrate(index, Pass::alone())?;
            Ok(encoder)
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
