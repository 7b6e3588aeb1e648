//! A batch in progress: which images are claimed, and the results of the finished ones.
//!
//! ```text
//!  image: free ──claim──► claimed ──its parts are taken──► being written ──► done, or failed
//! ```
//! If a read hangs, a second thread claims the image. The first one to take the parts makes the image.
//!
//! A batch whose features are known if some images have not changed only reads those. It is then planned again.

use std::time::Duration;

use arrayvec::ArrayVec;
use bytes::BytesMut;
use m2t_common::Step;
use m2t_common::recipe::ViewKinds;
use m2t_common::recipe::sampler::Sample;
use m2t_pictures::augment::ViewWindow;

use super::views::ViewPool;
use super::{Batch, DrawnImage, LoadError, LoaderSettings, Lookup, Replacement, SliceViews, StageTimes};

/// Memory for the views of an image.
type Parts = ArrayVec<BytesMut, { ViewKinds::MOST }>;

/// The images without precomputed features have a place each: slice by slice, in batch order.
pub(super) struct PendingBatch {
    pub(super) step: Step,
    /// Their views are empty until the parts are joined.
    slices: Vec<SliceViews>,
    free: std::vec::IntoIter<ImageClaim>,
    /// The memory of each image, until a thread takes it.
    pub(super) waiting: Vec<Option<Parts>>,
    finished: Vec<Option<FinishedImage>>,
    /// Includes the images with precomputed features.
    pub(super) n_finished: usize,
    pub(super) purpose: ClaimPurpose,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ImageClaim {
    pub(super) step: Step,
    /// The epoch whose random views are used.
    pub(super) epoch: u64,
    pub(super) place: usize,
    pub(super) sample: Sample,
    pub(super) purpose: ClaimPurpose,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ClaimPurpose {
    Views,
    /// The file is only read, so that the index knows its content.
    Content,
}

pub(super) struct FinishedImage {
    pub(super) parts: Parts,
    pub(super) drawn: Option<DrawnImage>,
    pub(super) result: Result<Option<Replacement>, LoadError>,
    pub(super) checksum: u32,
    /// `None` unless views were made.
    pub(super) window: Option<ViewWindow>,
    pub(super) times: StageTimes,
}

impl PendingBatch {
    /// `before` is the purpose of the step's batch that has just been completed, if any.
    pub(super) fn new(
        step: Step,
        before: Option<ClaimPurpose>,
        settings: &LoaderSettings,
        pool: &ViewPool,
    ) -> Self {
        let sampler = &settings.shards;
        let look = settings.precomputed.0.as_ref();
        let rendered = if settings.resident.is_some() {
            &[][..]
        } else {
            &settings.views
        };
        let sizes = Vec::from_iter(
            rendered
                .iter()
                .map(|view| settings.element.view_size(view.pixels)),
        );
        let epoch = settings.cycle.source_epoch(sampler.epoch(step));
        let n: usize = settings
            .slices
            .iter()
            .map(|slice| slice.n_images() as usize)
            .sum();

        let mut slices = Vec::new();
        let mut images = Vec::with_capacity(n);
        let mut doubted = Vec::new();
        for &slice in &settings.slices {
            let samples = sampler.samples_of(step, slice);
            let precomputed = match look.map_or(Lookup::Unknown, |look| look(epoch, &samples)) {
                Lookup::Known(known) => Some(known),
                Lookup::IfUnchanged(some) if before.is_none() => {
                    doubted.extend(some.into_iter().map(|sample| (sample, Parts::default())));
                    None
                }
                Lookup::IfUnchanged(_) | Lookup::Unknown => None,
            };

            let mut views = Vec::from_iter(sizes.iter().map(|size| pool.take(samples.len() * size)));
            if precomputed.is_none() {
                for &sample in &samples {
                    let parts = views
                        .iter_mut()
                        .zip(&sizes)
                        .map(|(view, size)| view.bytes.split_to(*size));
                    images.push((sample, parts.collect()));
                }
            }
            slices.push(SliceViews {
                slice,
                checksums: Vec::with_capacity(samples.len()),
                windows: Vec::with_capacity(samples.len()),
                samples,
                views,
                drawn: Vec::new(),
                precomputed,
            });
        }

        let (purpose, images) = match doubted.is_empty() {
            true => (ClaimPurpose::Views, images),
            false => (ClaimPurpose::Content, doubted),
        };
        let claim = |(place, (sample, _)): (usize, &(Sample, Parts))| ImageClaim {
            step,
            epoch,
            place,
            sample: *sample,
            purpose,
        };

        Self {
            step,
            slices,
            purpose,
            n_finished: n - images.len(),
            finished: images.iter().map(|_| None).collect(),
            free: Vec::from_iter(images.iter().enumerate().map(claim)).into_iter(),
            waiting: images.into_iter().map(|(_, parts)| Some(parts)).collect(),
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.n_finished == self.slices.iter().map(|slice| slice.samples.len()).sum::<usize>()
    }

    pub(super) fn claim(&mut self) -> Option<ImageClaim> {
        self.free.next()
    }

    pub(super) fn finish(&mut self, place: usize, image: FinishedImage) {
        self.finished[place] = Some(image);
        self.n_finished += 1;
    }

    /// Returns the content of a complete batch, or the error of its first failed image.
    pub(super) fn into_batch(mut self) -> Result<Batch, LoadError> {
        let mut replaced = Vec::new();
        let mut times = StageTimes::default();
        let mut images = self.finished.into_iter();
        for slice in self.slices.iter_mut().filter(|slice| slice.precomputed.is_none()) {
            for image in images.by_ref().take(slice.samples.len()) {
                let image = image.expect("every image of a complete batch is finished");
                replaced.extend(image.result?);
                slice.checksums.push(image.checksum);
                slice.windows.extend(image.window);
                slice.drawn.extend(image.drawn);
                times += image.times;
                for (view, part) in slice.views.iter_mut().zip(image.parts) {
                    view.bytes.unsplit(part);
                }
            }
        }

        Ok(Batch {
            step: self.step,
            slices: self.slices,
            waited: Duration::ZERO,
            times,
            replaced,
        })
    }
}
