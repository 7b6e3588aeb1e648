//! The loader's side of views that a GPU makes: which images the GPU keeps, and what it gets of the others.
//!
//! A GPU keeps each image as it first passes, if the whole set promises to fit. So no run waits for its set to be decoded.
//! For an image that its GPU has seen before, the loader only draws parameters.

use std::collections::HashMap;
use std::sync::Mutex;

use m2t_common::recipe::View;
use m2t_common::recipe::sampler::Sample;
use m2t_pictures::augment::{Canvas, CropBox, ViewParameters};
use m2t_pictures::decode::Image;
use m2t_system::parallel::lock;

use super::{ElementType, Replacement, SliceViews};

/// Batches of larger images would take gigabytes of pinned memory. `images.reduce_to` serves them better.
const LARGEST_MEAN_BYTES: u64 = 4 << 20;
/// An image that is not kept travels whole if it has at most so many times the bytes of its crops.
const MOST_BYTES_PER_CROP_BYTE: usize = 3;

/// What is known of the images that a GPU keeps. Their pixels are the trainer's business.
#[derive(Debug)]
pub struct ResidentSet {
    n_samples: u64,
    state: Mutex<SetState>,
}

#[derive(Debug, Default)]
struct SetState {
    /// In bytes.
    room: u64,
    kept: HashMap<Sample, ImageFacts>,
    n_kept_bytes: u64,
    /// Of all images that were decoded, whether they were kept or not.
    n_decoded: u64,
    n_decoded_bytes: u64,
}

/// All that a batch says about a sample's image.
#[derive(Clone, Debug)]
pub struct ImageFacts {
    pub sample: Sample,
    /// Width and height.
    pub size: (u32, u32),
    pub checksum: u32,
    pub replacement: Option<Replacement>,
}

/// An image whose views a GPU makes.
#[derive(Debug, PartialEq)]
pub struct DrawnImage {
    pub pixels: Pixels,
    pub views: Vec<ViewParameters>,
}

#[derive(Debug, PartialEq)]
pub enum Pixels {
    /// The GPU has them.
    Resident,
    Whole(Image),
    /// For each view its resized crop, which its parameters then take whole.
    Crops(Vec<Image>),
}

impl ResidentSet {
    /// `room` is in bytes.
    pub fn new(room: u64, n_samples: u64) -> Self {
        let state = Mutex::new(SetState {
            room,
            ..SetState::default()
        });
        Self { n_samples, state }
    }

    pub fn set_room(&self, room: u64) {
        lock(&self.state).room = room;
    }

    pub fn n_kept_bytes(&self) -> u64 {
        lock(&self.state).n_kept_bytes
    }

    /// Estimates the bytes of the whole set, by the images that were decoded so far.
    pub fn n_expected_bytes(&self) -> u64 {
        lock(&self.state).n_expected_bytes(self.n_samples)
    }

    /// Whether the whole set promises to fit.
    pub fn fits(&self) -> bool {
        let state = lock(&self.state);
        state.mean_bytes() <= LARGEST_MEAN_BYTES && state.n_expected_bytes(self.n_samples) <= state.room
    }

    /// Whether the GPU should keep images with so many further bytes.
    pub fn admits(&self, n_bytes: u64) -> bool {
        let fits = self.fits();
        let state = lock(&self.state);
        fits && state.n_kept_bytes + n_bytes <= state.room
    }

    /// Records that the GPU has an image. No loader of this set reads it again.
    pub fn keep(&self, facts: ImageFacts) {
        let mut state = lock(&self.state);
        let n_bytes = 3 * u64::from(facts.size.0) * u64::from(facts.size.1);
        if state.kept.insert(facts.sample, facts).is_none() {
            state.n_kept_bytes += n_bytes;
        }
    }

    pub(super) fn find(&self, sample: Sample) -> Option<ImageFacts> {
        lock(&self.state).kept.get(&sample).cloned()
    }

    /// Returns what the GPU gets of an image that was just decoded. `drawn` has the parameters of each of the `views`.
    pub(super) fn offer(
        &self,
        image: &Image,
        views: &[View],
        mut drawn: Vec<ViewParameters>,
        canvas: &mut Canvas,
    ) -> DrawnImage {
        let mut state = lock(&self.state);
        state.n_decoded += 1;
        state.n_decoded_bytes += image.pixels.len() as u64;
        drop(state);

        let n_bytes = |view: &View| ElementType::U8.view_size(view.pixels);
        let is_small =
            image.pixels.len() <= MOST_BYTES_PER_CROP_BYTE * views.iter().map(n_bytes).sum::<usize>();
        if is_small || self.fits() {
            return DrawnImage {
                pixels: Pixels::Whole(image.clone()),
                views: drawn,
            };
        }

        let mut crops = Vec::with_capacity(views.len());
        for (view, parameters) in views.iter().zip(&mut drawn) {
            let mut crop = Image {
                width: view.pixels,
                height: view.pixels,
                pixels: vec![0; n_bytes(view)],
            };
            canvas.set_side(view.pixels);
            parameters.crop(image, canvas);
            ElementType::U8.write(canvas, &mut crop.pixels);
            parameters.crop = CropBox::whole((view.pixels, view.pixels));
            crops.push(crop);
        }
        DrawnImage {
            pixels: Pixels::Crops(crops),
            views: drawn,
        }
    }
}

impl SliceViews {
    /// Returns the images that were decoded for a GPU, and that it may keep. `replaced` is that of the batch.
    pub fn whole_images<'a>(
        &'a self,
        replaced: &'a [Replacement],
    ) -> impl Iterator<Item = (&'a Image, ImageFacts)> {
        self.drawn.iter().enumerate().filter_map(|(place, drawn)| {
            let Pixels::Whole(image) = &drawn.pixels else {
                return None;
            };
            let sample = self.samples[place];
            let facts = ImageFacts {
                sample,
                size: (image.width, image.height),
                checksum: self.checksums[place],
                replacement: replaced.iter().find(|file| file.sample == sample).cloned(),
            };
            Some((image, facts))
        })
    }
}

impl SetState {
    fn mean_bytes(&self) -> u64 {
        self.n_decoded_bytes.checked_div(self.n_decoded).unwrap_or(0)
    }

    fn n_expected_bytes(&self, n_samples: u64) -> u64 {
        let n_missing = n_samples.saturating_sub(self.kept.len() as u64);
        self.n_kept_bytes + n_missing * self.mean_bytes()
    }
}
