//! Some images beside the views that the network gets of them in the first epoch.

use m2t_common::Recipe;
use m2t_common::recipe::sampler::Sample;
use m2t_data::augment::Normalization;
use m2t_data::thumbnail;
use m2t_data::{Canvas, Image, ViewKey, ViewParameters};
use serde_json::{Value, json};

use super::images::RunImages;

const ROWS: u64 = 12;

#[derive(serde::Serialize)]
pub(super) struct ViewRows {
    /// Name of the run.
    name: String,
    pixels: u32,
    /// Whether the run has trained on these images.
    are_own: bool,
    distils: bool,
    /// Names the small and cutout views.
    further: Vec<String>,
    rows: Vec<Value>,
}

impl ViewRows {
    pub(super) fn of(name: &str, images: &RunImages) -> Self {
        let row = |sample| {
            let addresses = addresses(images, sample).map_err(|error| format!("{error:#}"));
            json!({ "file": images.file(sample), "images": addresses })
        };
        Self {
            name: name.to_owned(),
            pixels: images.recipe.training.pixels,
            are_own: images.are_own,
            distils: images.recipe.training.distill.is_some(),
            further: images.recipe.further_views(),
            rows: images.some(ROWS).into_iter().map(row).collect(),
        }
    }
}

fn addresses(images: &RunImages, sample: Sample) -> anyhow::Result<Vec<String>> {
    let picture = images.picture(sample)?;
    let recipe = &images.recipe;

    let mut addresses = vec![thumbnail::address_of_whole(&picture, thumbnail::SIDE)];
    for view in 0..recipe.views().len() {
        addresses.push(thumbnail::address(&render(recipe, &picture, sample, view)));
    }
    Ok(addresses)
}

fn render(recipe: &Recipe, picture: &Image, sample: Sample, view: usize) -> Image {
    let drawn = &recipe.views()[view];
    let side = drawn.pixels;
    let key = ViewKey {
        seed: recipe.training.seed,
        epoch: 0,
        sample,
        view,
    };
    let mut canvas = Canvas::new(side, Normalization::of(&recipe.augment));
    ViewParameters::of_view(drawn, (picture.width, picture.height), key).render(picture, &mut canvas);

    // A canvas has a plane for each channel, but an image has the channels of a pixel side by side.
    let planes = canvas.planes();
    let n = planes.len() / 3;
    Image {
        width: side,
        height: side,
        pixels: (0..3 * n).map(|i| planes[i % 3 * n + i / 3]).collect(),
    }
}
