//! Views for evaluation: every image of a range once, in order, without replacements.

use std::any::Any;
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};

use m2t_common::sampler::Sample;
use m2t_common::{Recipe, error_chain};

use super::LoadError;
use super::files::{DecodeScratch, FileReader};
use crate::augment::{Canvas, Normalization, center_view};
use crate::check::DamagedFile;
use crate::decode::panic_text;
use crate::index::Index;

/// The centres of some images, as evaluations see them.
#[derive(Debug, Default, PartialEq)]
pub struct CenterViews {
    /// `[n, 3, pixels, pixels]`, normalised. Zeros stand for an image that cannot be decoded.
    pub views: Vec<f32>,
    /// The images that cannot be decoded, in order.
    pub damaged: Vec<(Sample, DamagedFile)>,
}

/// How evaluations see images.
#[derive(Clone, Copy, Debug)]
pub struct CenterCrop {
    pub pixels: u32,
    pub normalization: Normalization,
    /// Number of threads that decode; 0 counts as 1.
    pub threads: u32,
}

impl CenterCrop {
    pub fn of(recipe: &Recipe) -> Self {
        Self {
            pixels: recipe.training.pixels,
            normalization: Normalization::of(&recipe.augment),
            threads: recipe.run.loader_threads,
        }
    }
}

/// Loads the centre views of `samples`. Fails with the first file, in order, that cannot be read.
pub fn center_views(index: &Index, samples: Range<u64>, crop: CenterCrop) -> Result<CenterViews, LoadError> {
    let CenterCrop {
        pixels,
        normalization,
        threads,
    } = crop;
    let reader = FileReader::on_disk();
    let size = 3 * (pixels as usize).pow(2);
    let mut views = vec![0.0; samples.clone().count() * size];
    // Samples are handed out in order until one fails. All samples before it are therefore processed, and the
    // error does not depend on the number of threads.
    let places = Mutex::new(Some(
        samples.clone().map(Sample).zip(views.chunks_exact_mut(size)),
    ));
    let lock = || places.lock().unwrap_or_else(PoisonError::into_inner);
    let work = || -> Result<Vec<(Sample, DamagedFile)>, (Sample, LoadError)> {
        let mut scratch = DecodeScratch::new(Arc::default());
        let mut canvas = Canvas::new(pixels, normalization);
        let mut damaged = Vec::new();
        loop {
            let place = lock().as_mut().and_then(Iterator::next);
            let Some((sample, out)) = place else {
                return Ok(damaged);
            };
            let decoded = reader.decode(index, sample, &mut scratch).map_err(|error| {
                *lock() = None;
                (sample, error)
            })?;
            match decoded {
                Ok(()) => center_view(&scratch.image, &mut canvas, out),
                Err(error) => {
                    let (path, reason) = (index.entry(sample).path(), error_chain(&error));
                    damaged.push((sample, DamagedFile { path, reason }));
                }
            }
        }
    };
    let panicked = |panic: Box<dyn Any + Send>| {
        let error = LoadError::Panicked(panic_text(panic.as_ref()));
        Err((Sample(samples.start), error))
    };
    let results: Vec<_> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..threads.max(1)).map(|_| scope.spawn(work)).collect();
        let joined = threads
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(panicked));
        joined.collect()
    });
    let (mut damaged, mut failed) = (Vec::new(), Vec::new());
    for result in results {
        match result {
            Ok(mut some) => damaged.append(&mut some),
            Err(error) => failed.push(error),
        }
    }
    if let Some((_, error)) = failed.into_iter().min_by_key(|(sample, _)| *sample) {
        return Err(error);
    }
    damaged.sort_by_key(|(sample, _)| *sample);
    Ok(CenterViews { views, damaged })
}
