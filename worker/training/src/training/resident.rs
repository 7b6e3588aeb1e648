//! The decoded images that stay in a GPU's memory, from step to step and from generation to generation.
//!
//! ```text
//!  no store ──first feed──► filling, as images pass ──► full
//!     ▲                        │ other data or rules, less room, or a verified step that differs
//!     └────────────────────────┤
//!                              └ the GPU runs out of memory ──► no image is kept for the rest of the process
//! ```
//! A feed keeps the store that it began with, so a store's memory is free once its feeds have ended.

pub mod views;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use itertools::{Itertools, izip};
use m2t_common::recipe::View;
use m2t_common::recipe::gpu_memory::{ROOM_VARIABLE, room_for_images};
use m2t_common::recipe::sampler::Sample;
use m2t_common::{Recipe, Slice};
use m2t_data::Index;
use m2t_data::decode::DecodeRules;
use m2t_data::loader::{DrawnImage, Pixels, Replacement, ResidentSet, SliceViews};
use m2t_torch::views::{DeviceImage, UploadedTable, ViewKernels, ViewTable, upload_images};
use parking_lot::Mutex;
use tch::Device;

use crate::link::input_error::InputError;
use crate::training::group_exit::GroupExit;
use views::{on_host, operations};

/// What a process needs to make views on its GPU.
pub struct GpuViews {
    pub kernels: ViewKernels,
    /// Of the whole GPU, in bytes.
    memory: u64,
    store: Mutex<Option<Arc<ImageStore>>>,
    /// Whether any store has kept an image.
    has_kept: Arc<AtomicBool>,
    has_given_way: AtomicBool,
    is_in_doubt: AtomicBool,
}

/// Lasts for the inquiry into a verified step.
pub struct Doubt<'a>(&'a GpuViews);

/// The resident images of one data set.
pub(super) struct ImageStore {
    pub(super) set: Arc<ResidentSet>,
    index: Arc<Index>,
    rules: DecodeRules,
    images: Mutex<HashMap<Sample, DeviceImage>>,
    has_kept: Arc<AtomicBool>,
}

impl GpuViews {
    pub fn new(kernels: ViewKernels, memory: u64) -> Self {
        Self {
            kernels,
            memory,
            store: Mutex::default(),
            has_kept: Arc::default(),
            has_given_way: AtomicBool::new(false),
            is_in_doubt: AtomicBool::new(false),
        }
    }

    /// Whether resident images take any of the GPU's memory, and the device may leave its group to free it.
    pub fn can_give_way(&self) -> bool {
        let is_set = |flag: &AtomicBool| flag.load(Ordering::Relaxed);
        is_set(&self.has_kept) && !is_set(&self.has_given_way) && !is_set(&self.is_in_doubt)
    }

    /// Gives up the resident images for good. The device must leave its group, because its feeds still use them.
    pub fn give_way(&self) -> GroupExit {
        self.has_given_way.store(true, Ordering::Relaxed);
        *self.store.lock() = None;

        let reason = "this GPU lacks memory, so it gives up its resident images";
        tracing::warn!("{reason}; the loader decodes them in every epoch from now on");
        GroupExit::Broken(reason.to_owned())
    }

    /// Lets later feeds read every image again, because a resident one may be corrupt, or older than its file. Meanwhile the
    /// images do not give way: a device that left its group would escape the inquiry.
    pub fn doubt(&self) -> Doubt<'_> {
        *self.store.lock() = None;
        self.is_in_doubt.store(true, Ordering::Relaxed);
        Doubt(self)
    }

    /// Returns the store for a generation with these `slices`: that of the last one, if it still serves.
    pub(super) fn store(
        &self,
        recipe: &Recipe,
        index: &Arc<Index>,
        slices: &[Slice],
    ) -> anyhow::Result<Arc<ImageStore>> {
        let rules = DecodeRules::of(recipe);
        let sizes = Vec::from_iter(slices.iter().map(|slice| slice.n_images()));
        let typed = std::env::var_os(ROOM_VARIABLE);
        let mut room = room_for_images(recipe, self.memory, &sizes, typed).map_err(InputError::new)?;
        if self.has_given_way.load(Ordering::Relaxed) {
            room = 0;
        }

        let mut slot = self.store.lock();
        if let Some(store) = &*slot
            && Arc::ptr_eq(&store.index, index)
            && store.rules == rules
            && store.set.n_kept_bytes() <= room
        {
            store.set.set_room(room);
            return Ok(Arc::clone(store));
        }

        let store = ImageStore {
            set: Arc::new(ResidentSet::new(room, index.n_samples())),
            index: Arc::clone(index),
            rules,
            images: Mutex::default(),
            has_kept: Arc::clone(&self.has_kept),
        };
        Ok(Arc::clone(slot.insert(Arc::new(store))))
    }
}

impl Drop for Doubt<'_> {
    fn drop(&mut self) {
        self.0.is_in_doubt.store(false, Ordering::Relaxed);
    }
}

impl ImageStore {
    /// Starts to upload what the GPU lacks for the `views` of a slice. Returns a table for each run of views with one size, view
    /// by view.
    pub(super) fn upload(
        &self,
        slice: &SliceViews,
        replaced: &[Replacement],
        views: &[View],
        device: Device,
    ) -> Vec<UploadedTable> {
        let mut resident = self.images.lock();
        self.keep(&mut resident, slice, replaced, device);

        // Each image has one source for all its views, or one for each.
        let mut passing = Vec::new();
        let mut places = Vec::with_capacity(slice.samples.len());
        for (sample, drawn) in izip!(&slice.samples, &slice.drawn) {
            let first = passing.len();
            match &drawn.pixels {
                Pixels::Whole(image) if !resident.contains_key(sample) => passing.push(on_host(image)),
                Pixels::Crops(crops) => passing.extend(crops.iter().map(on_host)),
                Pixels::Whole(_) | Pixels::Resident => {}
            }
            places.push(first..passing.len());
        }

        let passing = upload_images(&passing, device);
        let sources = izip!(&slice.samples, places).map(|(sample, place)| match place.is_empty() {
            true => std::slice::from_ref(&resident[sample]),
            false => &passing[place],
        });
        tables(&Vec::from_iter(sources), &slice.drawn, views, device)
    }

    /// Keeps the new images of a slice, if the set fits.
    fn keep(
        &self,
        resident: &mut HashMap<Sample, DeviceImage>,
        slice: &SliceViews,
        replaced: &[Replacement],
        device: Device,
    ) {
        let all = slice.whole_images(replaced);
        let new = Vec::from_iter(all.filter(|(_, facts)| !resident.contains_key(&facts.sample)));
        let n_bytes = new.iter().map(|(image, _)| image.pixels.len() as u64).sum();
        if new.is_empty() || !self.set.admits(n_bytes) {
            return;
        }

        self.has_kept.store(true, Ordering::Relaxed);
        if resident.is_empty() {
            let mib = self.set.n_expected_bytes().div_ceil(1 << 20);
            tracing::info!("the decoded images stay in this GPU's memory, and take about {mib} MiB");
        }

        let images = Vec::from_iter(new.iter().map(|(image, _)| on_host(image)));
        for ((_, facts), uploaded) in izip!(new, upload_images(&images, device)) {
            resident.insert(facts.sample, uploaded);
            self.set.keep(facts);
        }
    }
}

fn tables(
    sources: &[&[DeviceImage]],
    drawn: &[DrawnImage],
    views: &[View],
    device: Device,
) -> Vec<UploadedTable> {
    let mut tables = Vec::new();
    for (side, numbers) in &(0..views.len()).chunk_by(|view| views[*view].pixels) {
        let mut table = ViewTable::new(side);
        for view in numbers {
            for (sources, drawn) in izip!(sources, drawn) {
                table.push(&sources[view % sources.len()], &operations(&drawn.views[view]));
            }
        }
        tables.push(table.upload(device));
    }
    tables
}
