//! Views for evaluation: every image of a range once, in order, without replacements.

use std::ops::Range;

use m2t_common::recipe::sampler::Sample;
use m2t_common::recipe::{Framing, View};
use m2t_common::{Recipe, error_chain};
use m2t_pictures::augment::{
    Canvas, Normalization, Tiles, ViewKey, ViewParameters, center_view, center_view_of_part, is_strip,
};
use m2t_pictures::decode::{DecodeRules, Image};
use m2t_pictures::sketch::Sketch;
use m2t_system::parallel::{catch_panic, try_map};

use super::LoadError;
use super::files::{DecodeScratch, FileReader};
use crate::base::error::DamagedFile;
use crate::index::Index;

/// The centres of some images, as evaluations see them.
#[derive(Debug, Default, PartialEq)]
pub struct CenterViews {
    /// `[n, 3, pixels, pixels]`, normalised. Zeros stand for an image that cannot be decoded.
    pub views: Vec<f32>,
    /// The images that cannot be decoded, in order.
    pub damaged: Vec<(Sample, DamagedFile)>,
    /// One element per image. Only [`sketched_views`] fills them.
    pub sketches: Vec<Option<Sketch>>,
    /// Of each image that can be decoded.
    pub tiles: Vec<Option<Tiles>>,
}

/// How evaluations see images.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CenterCrop {
    pub decoding: DecodeRules,
    pub pixels: u32,
    pub framing: Framing,
    /// Whether [strips](is_strip) are squeezed as a whole, whatever the framing of the other images is.
    pub squeezes_strips: bool,
    pub normalization: Normalization,
    /// Number of threads that decode; 0 counts as 1.
    pub threads: u32,
}

/// What is made of each image.
#[derive(Clone, Copy)]
enum Wanted<'a> {
    Centre,
    CentreAndSketch,
    /// The centre of a tile, whose number is here for each image.
    Tile(&'a [u64]),
    /// A training view, with its number.
    Augmented(usize, &'a View),
}

impl CenterCrop {
    pub fn of(recipe: &Recipe) -> Self {
        Self {
            decoding: DecodeRules::of(recipe),
            pixels: recipe.training.pixels,
            framing: recipe.augment.framing(),
            squeezes_strips: false,
            normalization: Normalization::of(&recipe.augment),
            threads: recipe.run.n_loader_threads(),
        }
    }

    /// Writes the view of `image`, `[3, pixels, pixels]`.
    pub fn render(&self, image: &Image, canvas: &mut Canvas, out: &mut [f32]) {
        let is_squeezed = self.squeezes_strips && is_strip((image.width, image.height));
        center_view(
            image,
            if is_squeezed { Framing::WHOLE } else { self.framing },
            canvas,
            out,
        );
    }
}

/// Loads the centre views of `samples`. Fails with the first file, in order, that cannot be read.
pub fn center_views(index: &Index, samples: Range<u64>, crop: CenterCrop) -> Result<CenterViews, LoadError> {
    load_views(index, samples, crop, Wanted::Centre)
}

/// Like [`center_views`], with a sketch of each whole image that decodes.
pub fn sketched_views(
    index: &Index,
    samples: Range<u64>,
    crop: CenterCrop,
) -> Result<CenterViews, LoadError> {
    load_views(index, samples, crop, Wanted::CentreAndSketch)
}

/// Like [`center_views`], for one tile of each image. `numbers` has an argument of [`Tiles::get`] for each of the `samples`.
pub fn tile_views(
    index: &Index,
    samples: Range<u64>,
    numbers: &[u64],
    crop: CenterCrop,
) -> Result<CenterViews, LoadError> {
    load_views(index, samples, crop, Wanted::Tile(numbers))
}

/// Like [`center_views`], but draws the training `view` with this `number` of each image, always in the same way.
pub fn augmented_views(
    index: &Index,
    samples: Range<u64>,
    (number, view): &(usize, View),
    crop: CenterCrop,
) -> Result<CenterViews, LoadError> {
    load_views(index, samples, crop, Wanted::Augmented(*number, view))
}

fn load_views(
    index: &Index,
    samples: Range<u64>,
    crop: CenterCrop,
    wanted: Wanted<'_>,
) -> Result<CenterViews, LoadError> {
    let reader = FileReader::on_disk();
    let size = 3 * (crop.pixels as usize).pow(2);
    let mut views = vec![0.0; samples.clone().count() * size];
    let first = samples.start;
    let places = samples.map(Sample).zip(views.chunks_exact_mut(size));

    let canvas = || Canvas::new(crop.pixels, crop.normalization);
    let memory = || (DecodeScratch::new(crop.decoding), canvas());
    let load = |(scratch, canvas): &mut (DecodeScratch, Canvas), (sample, out): (Sample, _)| {
        if let Err(error) = reader.decode(index, sample, scratch)? {
            let path = index.entry(sample).path();
            let reason = error_chain(&error);
            return Ok(Err((sample, DamagedFile { path, reason })));
        }

        let image = &scratch.image;
        let tiles = Tiles::of((image.width, image.height));
        match wanted {
            Wanted::Centre | Wanted::CentreAndSketch => crop.render(image, canvas, out),
            Wanted::Tile(numbers) => {
                let tile = tiles.get(numbers[(sample.0 - first) as usize]);
                center_view_of_part(image, tile.area, crop.framing, canvas, out);
            }
            Wanted::Augmented(number, view) => {
                let key = ViewKey {
                    seed: 0,
                    epoch: 0,
                    sample,
                    view: number,
                };
                ViewParameters::of_view(view, (image.width, image.height), key).apply(image, canvas, out);
            }
        }

        let sketch = matches!(wanted, Wanted::CentreAndSketch).then(|| Sketch::of(image));
        Ok(Ok((tiles, sketch)))
    };

    let loaded = catch_panic(|| try_map(crop.threads as usize, places, memory, load));
    let loaded = loaded.map_err(LoadError::Panicked)??;

    let mut all = CenterViews {
        views,
        ..CenterViews::default()
    };
    for image in loaded {
        let (tiles, sketch) = image.map_err(|damaged| all.damaged.push(damaged)).ok().unzip();
        all.tiles.push(tiles);
        all.sketches.push(sketch.flatten());
    }
    Ok(all)
}

/// Decodes `samples` in full, each on a thread of its own. `None` stands for an image that cannot be decoded.
pub fn whole_pictures(
    index: &Index,
    samples: &[Sample],
    rules: DecodeRules,
) -> Result<Vec<Option<Image>>, LoadError> {
    let pictures = map_pictures(index, samples, rules, samples.len(), std::mem::take)?;
    Ok(pictures.into_iter().map(Result::ok).collect())
}

/// Decodes `samples` in full, and returns what `make` makes of each picture that can be decoded.
pub fn map_pictures<T: Send>(
    index: &Index,
    samples: &[Sample],
    rules: DecodeRules,
    n_threads: usize,
    make: impl Fn(&mut Image) -> T + Sync,
) -> Result<Vec<Result<T, DamagedFile>>, LoadError> {
    let reader = FileReader::on_disk();
    let rules = DecodeRules {
        reduce_to: 0,
        ..rules
    };
    let load = |scratch: &mut DecodeScratch, sample: &Sample| {
        Ok(match reader.decode(index, *sample, scratch)? {
            Ok(_) => Ok(make(&mut scratch.image)),
            Err(error) => Err(DamagedFile {
                path: index.entry(*sample).path(),
                reason: error_chain(&error),
            }),
        })
    };
    let loaded = catch_panic(|| try_map(n_threads, samples.iter(), || DecodeScratch::new(rules), load));
    loaded.map_err(LoadError::Panicked)?
}
