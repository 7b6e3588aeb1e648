//! Reduced copies of large images in the machine's cache, which save both reading and decoding the files.
//!
//! A copy is named by its file's [`Stamp`] and by the rules of decoding. It also has the checksums that reading the file would give, so
//! nobody can tell whether it was used. Its place depends on the image's name alone, so the copy of a file that was staged again
//! replaces the old one. The copies of images that are gone make room once the cache is full.
//!
//! ```text
//! pixels, then little-endian: width (4 bytes), height (4), CRC-32C of the file (4), its content (8), the whole name (32)
//! ```

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Once, OnceLock};
use std::time::{Duration, UNIX_EPOCH};

use bytes::{Buf, BufMut};
use m2t_common::recipe::sampler::Sample;
use m2t_pictures::decode::{DecodeRules, Image};
use m2t_system::parallel::lock;

use super::source::Stamp;
use super::{Content, Index, IndexColumns};
use crate::storage::bucket::{BlockCache, ObjectKey};

const TRAILER: usize = 20 + blake3::OUT_LEN;
const MOST_BYTES: usize = 256 << 20;
/// A file with fewer bytes is taken for a small image, and costs no look into the cache.
const MOST_PIXELS_PER_BYTE: u64 = 16;

pub(super) struct ReducedCopies {
    /// All images of the data set, even if an index has only some.
    images: Arc<IndexColumns>,
    pruning: Once,
    blocks: OnceLock<Option<BlockCache>>,
    /// By the rules of decoding.
    objects: Mutex<HashMap<String, ObjectKey>>,
    /// Of all pictures that were made or found, and how many images were asked for.
    n_bytes: AtomicU64,
    n_images: AtomicU64,
}

/// The place of one image's copy.
pub(crate) struct Slot<'a> {
    index: &'a Index,
    blocks: &'a BlockCache,
    row: u64,
    stamp: Stamp,
    object: ObjectKey,
    number: u64,
    name: blake3::Hash,
}

/// What the copies of all images take, by those that were loaded so far.
#[derive(Clone, Debug)]
pub struct CacheNeed {
    pub n_bytes: u64,
    pub fits: bool,
    /// `None` if the machine has no cache.
    pub folder: Option<PathBuf>,
}

impl ReducedCopies {
    pub(super) fn of(images: Arc<IndexColumns>) -> Self {
        Self {
            images,
            pruning: Once::new(),
            blocks: OnceLock::new(),
            objects: Mutex::default(),
            n_bytes: AtomicU64::new(0),
            n_images: AtomicU64::new(0),
        }
    }

    /// Removes the copies of images that the data set no longer has. Its claim protects them from the cache's own eviction.
    fn prune(&self, blocks: &BlockCache, object: ObjectKey) {
        self.pruning.call_once(|| {
            let rows = 0..self.images.n_samples();
            let numbers = HashSet::from_iter(rows.map(|row| number_of(&self.images.entry(row).path())));
            blocks.retain(object, &numbers);
        });
    }
}

impl Index {
    /// Returns `None` if the image can have no copy now. Asks the storage about its file.
    pub(crate) fn slot(&self, sample: Sample, rules: DecodeRules) -> Option<Slot<'_>> {
        self.reduced.n_images.fetch_add(1, Ordering::Relaxed);
        let least_pixels = (2 * u64::from(rules.reduce_to)).pow(2);
        if rules.reduce_to == 0 || self.entry(sample).size < least_pixels / MOST_PIXELS_PER_BYTE {
            return None;
        }

        let blocks = self.blocks()?;
        let row = self.row(sample);
        let stamp = self.source.stamp(row)?;
        // A file that has just changed may change again without new times.
        let age = UNIX_EPOCH
            .elapsed()
            .ok()?
            .saturating_sub(Duration::from_secs(stamp.changed.max(0).unsigned_abs()));
        if age < self.about.cache.coarsest {
            return None;
        }

        let rules = format!("reduced 2 {rules:?}");
        let name = blake3::hash(format!("{rules} {} {}", self.entry(sample).size, stamp.text).as_bytes());
        let object = *lock(&self.reduced.objects)
            .entry(rules)
            .or_insert_with_key(|rules| self.claim(blocks, rules));
        Some(Slot {
            index: self,
            blocks,
            row,
            stamp,
            object,
            number: number_of(&self.entry(sample).path()),
            name,
        })
    }

    pub(crate) fn count_reduced(&self, image: &Image) {
        self.reduced
            .n_bytes
            .fetch_add(image.pixels.len() as u64, Ordering::Relaxed);
    }

    /// Returns `None` if no image was reduced so far.
    pub fn cache_need(&self) -> Option<CacheNeed> {
        let [n_bytes, n_images] =
            [&self.reduced.n_bytes, &self.reduced.n_images].map(|count| count.load(Ordering::Relaxed));
        let n_bytes = n_bytes.checked_div(n_images).filter(|mean| *mean > 0)? * self.n_samples();
        Some(CacheNeed {
            n_bytes,
            fits: self.blocks().is_some_and(|blocks| n_bytes <= blocks.limit()),
            folder: self.about.cache.folder().map(Path::to_owned),
        })
    }

    fn blocks(&self) -> Option<&BlockCache> {
        let cache = &self.about.cache;
        self.reduced
            .blocks
            .get_or_init(|| BlockCache::open(cache.folder(), cache.size().ok()?).ok())
            .as_ref()
    }

    fn claim(&self, blocks: &BlockCache, rules: &str) -> ObjectKey {
        let root = std::path::absolute(self.root()).unwrap_or_default();
        let hash = blake3::hash(format!("{rules} {}", root.display()).as_bytes());
        let object = std::array::from_fn(|place| hash.as_bytes()[place]);
        blocks.hold(object);
        object
    }
}

impl Slot<'_> {
    /// Fills `image`, and returns the checksum of its file. After `None`, `image` contains no valid picture.
    pub(crate) fn read(&self, image: &mut Image) -> Option<u32> {
        if !self
            .blocks
            .read_whole(self.object, self.number, MOST_BYTES, &mut image.pixels)
        {
            return None;
        }
        let Some(length) = image
            .pixels
            .len()
            .checked_sub(TRAILER)
            .filter(|_| image.pixels.ends_with(self.name.as_bytes()))
        else {
            // It is that of an earlier file, or was cut off between two pages.
            self.blocks.remove(self.object, self.number);
            return None;
        };

        let mut trailer = &image.pixels[length..];
        image.width = trailer.get_u32_le();
        image.height = trailer.get_u32_le();
        let checksum = trailer.get_u32_le();
        self.index
            .note_content(self.row, || Content(trailer.get_i64_le()));

        image.pixels.truncate(length);
        Some(checksum)
    }

    /// Whether the file is still the one that the slot was made for. Asks the storage.
    pub(crate) fn is_current(&self) -> bool {
        self.index.source.stamp(self.row).as_ref() == Some(&self.stamp)
    }

    pub(crate) fn keep(&self, image: &Image, file: &[u8]) {
        let mut copy = Vec::with_capacity(image.pixels.len() + TRAILER);
        copy.put_slice(&image.pixels);
        for number in [image.width, image.height, crc32c::crc32c(file)] {
            copy.put_u32_le(number);
        }
        copy.put_i64_le(Content::of(file).0);
        copy.put_slice(self.name.as_bytes());

        if !self.blocks.has_room_for(copy.len()) {
            self.index.reduced.prune(self.blocks, self.object);
        }
        self.blocks.keep_whole(self.object, self.number, &copy);
    }
}

fn number_of(image: &Path) -> u64 {
    let hash = blake3::hash(image.as_os_str().as_encoded_bytes());
    hash.as_slice().get_u64_le()
}

impl fmt::Debug for ReducedCopies {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("ReducedCopies").finish_non_exhaustive()
    }
}
