//! Images as encoders with fixed weights see them: each once, without augmentation, in chunks.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;

use m2t_common::recipe::View;
use m2t_common::recipe::sampler::Sample;
use m2t_data::augment::Tiles;
use m2t_data::duplicates::Sketch;
use m2t_data::loader::{CenterCrop, CenterViews, augmented_views, center_views, sketched_views, tile_views};
use m2t_data::{Content, Index, LoadError};
use m2t_torch::bytes_of;
use parking_lot::Mutex;
use tch::Tensor;

/// Images per forward pass. Part of the result, because libtorch may sum other batch sizes in another order.
pub const CHUNK: u64 = 64;
/// Files whose content identifies a set, and how many of them a thread reads.
const N_HASHED: u64 = 256;
const N_HASHED_PER_THREAD: usize = 16;

#[derive(Clone, Debug)]
pub struct ImageSet {
    index: Index,
    /// Whether these are other images than the run trains on.
    pub is_held_out: bool,
    /// Damaged images that the log has named; `None` if it names none.
    named: Option<Arc<Mutex<BTreeSet<Sample>>>>,
    views: SetViews,
    content: Arc<OnceLock<Option<i64>>>,
}

/// What is loaded of each image of a set.
#[derive(Clone, Debug)]
enum SetViews {
    Centre,
    CentreAndSketch,
    /// With an argument of [`Tiles::get`] for each image.
    Tile(Arc<[u64]>),
    /// A training view, with its number.
    Augmented(Arc<(usize, View)>),
}

/// A tile of a training image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SampleTile {
    pub sample: Sample,
    /// An argument of [`Tiles::get`], so it may exceed the image's last tile.
    pub number: u64,
}

type LoadingThread = JoinHandle<Result<CenterViews, LoadError>>;

/// A chunk of a set in one view, which is yet to be loaded.
#[derive(Clone, Debug)]
pub struct Chunk {
    pub set: ImageSet,
    pub number: u64,
    view: CenterCrop,
    started: Arc<Mutex<Option<LoadingThread>>>,
}

/// Loads a chunk of images. May wait until they can be read.
pub type LoadChunk<'a> = &'a dyn Fn(&Chunk) -> anyhow::Result<ChunkImages>;

/// Images of a chunk.
#[derive(Debug)]
pub struct ChunkImages {
    /// float32 [n, 3, H, W]. Zeros stand for an image that cannot be decoded.
    pub images: Tensor,
    pub labels: ChunkLabels,
    /// A positive hash of each image's pixels; `None` if the image cannot be decoded.
    pub hashes: Vec<Option<i64>>,
    /// All `None`, unless the set is [sketched](ImageSet::sketched).
    pub sketches: Vec<Option<Sketch>>,
    /// `None` if the image cannot be decoded.
    pub tiles: Vec<Option<Tiles>>,
}

/// Label of each image of a chunk; `None` if the image cannot be decoded.
#[derive(Clone, Debug)]
pub struct ChunkLabels(pub Vec<Option<u32>>);

impl ChunkLabels {
    /// Returns the numbers of the images that were decoded, if these are the labels of `chunk`.
    pub fn decoded(&self, chunk: u64) -> impl Iterator<Item = Sample> {
        let images = (chunk * CHUNK..).zip(&self.0);
        images.filter_map(|(image, label)| label.map(|_| Sample(image)))
    }

    /// Selects the rows of the images that were decoded, and returns them with their labels.
    pub fn known(&self, rows: &Tensor) -> (Tensor, Vec<u32>) {
        let known = (0i64..).zip(&self.0);
        let (places, labels): (Vec<i64>, Vec<u32>) = known
            .filter_map(|(place, label)| Some((place, (*label)?)))
            .unzip();
        let places = Tensor::from_slice(&places).to_device(rows.device());
        (rows.index_select(0, &places), labels)
    }
}

impl Chunk {
    /// Begins to load the images on a thread, for the next call of [`Self::load`].
    pub fn start(self) -> Self {
        // The thread may outlive `main`, so it does not touch libtorch.
        let set = self.set.clone();
        let number = self.number;
        let view = self.view;
        *self.started.lock() = Some(std::thread::spawn(move || set.load(number, view)));
        self
    }

    /// Names the images that cannot be decoded in the log. An error names the first unreadable file.
    pub fn load(&self) -> anyhow::Result<ChunkImages> {
        let started = self.started.lock().take();
        let loaded = match started {
            Some(thread) => thread
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
            None => self.set.load(self.number, self.view),
        };
        Ok(self.set.images(self.number, loaded?, self.view.pixels))
    }

    pub fn samples(&self) -> impl Iterator<Item = Sample> + use<> {
        self.set.range(self.number).map(Sample)
    }
}

impl ImageSet {
    /// Takes all images in index order.
    pub fn all(index: &Index) -> Self {
        Self {
            index: index.clone(),
            is_held_out: false,
            named: Some(Arc::default()),
            views: SetViews::Centre,
            content: Arc::default(),
        }
    }

    /// Takes tiles of the images of `index`, each as an image of its own.
    pub fn of_tiles(index: &Index, tiles: &[SampleTile]) -> Self {
        Self {
            views: SetViews::Tile(tiles.iter().map(|tile| tile.number).collect()),
            ..Self::all(&index.pick(tiles.iter().map(|tile| tile.sample)))
        }
    }

    /// Returns the number that was given for an image of a set [of tiles](Self::of_tiles); `None` in any other set.
    pub fn tile_number(&self, image: Sample) -> Option<u64> {
        match &self.views {
            SetViews::Tile(numbers) => Some(numbers[image.0 as usize]),
            SetViews::Centre | SetViews::CentreAndSketch | SetViews::Augmented(_) => None,
        }
    }

    /// Takes at most `n` images from all classes, always the same ones.
    pub fn sampled(index: &Index, n: u64) -> Self {
        Self::all(&index.pick(index.some(n).into_iter()))
    }

    /// Returns a part of this set.
    pub fn pick(&self, samples: impl IntoIterator<Item = Sample>) -> Self {
        Self {
            is_held_out: self.is_held_out,
            ..Self::all(&self.index.pick(samples.into_iter()))
        }
    }

    /// Leaves out damaged images without a word, for training images, which training itself reports.
    pub fn quiet(self) -> Self {
        Self { named: None, ..self }
    }

    /// Returns a set whose chunks come with sketches, for a search for duplicates.
    pub fn sketched(&self) -> Self {
        Self {
            views: SetViews::CentreAndSketch,
            ..self.clone()
        }
    }

    /// Returns a set whose images are augmented like the training `view` with this number, and have its size.
    pub fn augmented(&self, number: usize, view: View) -> Self {
        Self {
            views: SetViews::Augmented(Arc::new((number, view))),
            ..self.clone()
        }
    }

    pub fn chunk(&self, number: u64, mut view: CenterCrop) -> Chunk {
        if let SetViews::Augmented(own) = &self.views {
            view.pixels = own.1.pixels;
        }
        Chunk {
            set: self.clone(),
            number,
            view,
            started: Arc::default(),
        }
    }

    pub fn index(&self) -> &Index {
        &self.index
    }

    pub fn root(&self) -> &Path {
        self.index.root()
    }

    pub fn n_images(&self) -> u64 {
        self.index.n_samples()
    }

    /// The last chunk may be shorter.
    pub fn n_chunks(&self) -> u64 {
        self.n_images().div_ceil(CHUNK)
    }

    fn range(&self, chunk: u64) -> std::ops::Range<u64> {
        chunk * CHUNK..self.n_images().min((chunk + 1) * CHUNK)
    }

    fn load(&self, chunk: u64, view: CenterCrop) -> Result<CenterViews, LoadError> {
        let range = self.range(chunk);
        match &self.views {
            SetViews::Centre => center_views(&self.index, range, view),
            SetViews::CentreAndSketch => sketched_views(&self.index, range, view),
            SetViews::Augmented(own) => augmented_views(&self.index, range, own, view),
            SetViews::Tile(numbers) => {
                let numbers = &numbers[range.start as usize..range.end as usize];
                tile_views(&self.index, range, numbers, view)
            }
        }
    }

    fn images(&self, chunk: u64, loaded: CenterViews, pixels: u32) -> ChunkImages {
        let mut labels: Vec<Option<u32>> = self.labels(chunk).into_iter().map(Some).collect();
        for (image, file) in &loaded.damaged {
            labels[(image.0 - self.range(chunk).start) as usize] = None;
            if let Some(named) = &self.named
                && named.lock().insert(*image)
            {
                file.warn_of_leaving_out(self.root());
            }
        }

        let n = self.range(chunk).count() as i64;
        let side = i64::from(pixels);
        let images = Tensor::from_slice(&loaded.views).view([n, 3, side, side]);
        let views = (0..).zip(&labels);
        let hashes = views.map(|(i, label)| label.map(|_| Content::of(&bytes_of(&images.get(i))).0));
        ChunkImages {
            hashes: hashes.collect(),
            sketches: loaded.sketches,
            tiles: loaded.tiles,
            images,
            labels: ChunkLabels(labels),
        }
    }

    pub fn labels(&self, chunk: u64) -> Vec<u32> {
        self.range(chunk)
            .map(|image| self.index.entry(Sample(image)).class)
            .collect()
    }

    /// Returns a hash of all classes, and of the bytes of some files; `None` if one of these cannot be read.
    ///
    /// A corrupted copy of a data set can have the same names and sizes. Reading a sample costs the same for any set, also in a bucket.
    pub fn content(&self) -> Option<i64> {
        let hash_of = |samples: &[Sample]| {
            let mut bytes = Vec::new();
            let mut sum = 0u64;
            for sample in samples {
                self.index.read_file(*sample, &mut bytes).ok()?;
                sum = sum.wrapping_add(first_bits(
                    blake3::Hasher::new()
                        .update(&sample.0.to_le_bytes())
                        .update(&bytes),
                ));
            }
            Some(sum)
        };

        *self.content.get_or_init(|| {
            let mut hasher = blake3::Hasher::new();
            for entry in self.index.entries() {
                hasher.update(&entry.class.to_le_bytes());
            }

            let samples = self.index.some(N_HASHED);
            std::thread::scope(|scope| {
                let threads = Vec::from_iter(
                    samples
                        .chunks(N_HASHED_PER_THREAD)
                        .map(|part| scope.spawn(|| hash_of(part))),
                );
                let mut sums = threads.into_iter().map(|thread| thread.join().ok().flatten());
                sums.try_fold(first_bits(&hasher), |all, sum| Some(all.wrapping_add(sum?)))
                    .map(u64::cast_signed)
            })
        })
    }

    /// Returns a hash of the images' names and sizes, with which devices compare their images.
    pub fn fingerprint(&self) -> i64 {
        let mut hasher = blake3::Hasher::new();
        for entry in self.index.entries() {
            hasher.update(entry.path().as_os_str().as_encoded_bytes());
            hasher.update(&[0]);
            hasher.update(&entry.size.to_le_bytes());
        }

        first_bits(&hasher).cast_signed() >> 1
    }

    /// Returns the `images` of a result on this set and `other`, whose names have this hash.
    pub fn identity_with(&self, other: &Self, of_names: i64) -> String {
        match self.content().zip(other.content()) {
            Some((own, other)) => format!("{of_names:016x}-{:016x}", own ^ other.rotate_left(1)),
            None => format!("{of_names:016x}"),
        }
    }
}

fn first_bits(hasher: &blake3::Hasher) -> u64 {
    let mut first = [0; 8];
    hasher.finalize_xof().fill(&mut first);
    u64::from_le_bytes(first)
}
