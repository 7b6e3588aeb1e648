//! Data loading: indexes folders and archives of images, decodes them, and augments them into batches of views.
//!
//! Every result is a pure function of the files' bytes, the recipe and the seed, so any device, thread or
//! restarted process makes bit-identical views. Nothing here depends on a neural network or on tensors.
//!
//! # Layers
//!
//! Each folder is a layer, and imports only from those below it. `tests/dependencies/circles.rs` checks that.
//!
//! | layer | job |
//! | --- | --- |
//! | `tools` | checks, surveys, arranges, packs and generates whole data sets |
//! | [`loader`] | makes batches ahead of time |
//! | [`index`] | numbers the samples, caches the result, and reads a sample by its number |
//! | `names` | finds the images that a path means, and their classes |
//! | `storage` | reads disks, buckets and archives |
//! | `base` | errors, limits, the settings of the cache |
//!
//! `m2t-pictures` decodes and augments.
//!
//! # Nouns
//!
//! ```text
//!  path ─► location ─► tree ─► layout ─► scan ─► index ─► source ─► decode ─► augment ─► batch
//! ```
//!
//! | noun | meaning |
//! | --- | --- |
//! | volume | the file system, or a bucket |
//! | location | what a path after `--data` stands for: a folder or some archives on a volume |
//! | tree | all names at a location, with those of the members of archives |
//! | layout | the rules that select the wanted images in a tree, by their names alone |
//! | scan | one pass over a location, which yields the draft of an index |
//! | index | the samples in their order, each with its name, class and size |
//! | holder | the file or archive that contains the bytes of a sample |
//! | place | the position of these bytes in their holder |
//! | source | turns the number of a sample into its bytes |
//! | pack | an index and its images in a few large files, the shards |
//! | listing | an index without a source, stored with a run so that every resume and machine takes the same samples |
//! | inventory | the files and folders that an index was made of, stored with a run so that later ones are left out |
//! | annotation | the mask, polygons or boxes of an image |
//! | record | the class maps on which a run is evaluated, stored with it so that later changes do not count |
//! | class map | the class of each cell of a grid over an image, made from its annotation |
//! | cache | a machine's folder for indices and for the blocks of objects in buckets |
//!
//! # From a path to a batch
//!
//! 1. The path after `--data` becomes a *location*: a folder or some archives, on a disk or in a bucket
//!    (`names/location.rs`).
//! 2. A scan collects all names there (`index/scan.rs`). The *layout* decides by the names alone which
//!    images are for training, which are held out, and which folders are classes (`names/layout.rs`). Only
//!    the archives that it selects are opened. Masks are taken out first, by their names and a few of their pictures
//!    (`names/annotations/masks.rs`).
//! 3. The selected images are sorted into the *index*, where an image's position is its sample number. A hash of names,
//!    classes and sizes is the data set's fingerprint. The processes of a machine map one cached copy of the index
//!    (`index/cache.rs`); a pack brings its own. A run stores the *listing* of its samples, and a resume trains on those.
//!    Its scan sees only the files in the run's *inventory* (`index/run_lists.rs`, `worker/src/daemon/lists.rs`).
//! 4. The sampler says which samples a rank sees in a step (`common/src/recipe/sampler.rs`). A loader thread asks the index's
//!    *source* for their bytes (`index/source.rs`). Bytes from a bucket pass through a cache on the local
//!    disk (`storage/bucket.rs`).
//! 5. The thread decodes the bytes to 8-bit RGB (`common/pictures/src/decode.rs`). It replaces an image that does not
//!    decode by another sample, but waits for storage that is away, so that the result never depends on chance
//!    (`loader/files.rs`). A large image is reduced, and its copy in the same cache then replaces reading and decoding
//!    (`index/reduced.rs`).
//! 6. It draws the views and writes them into the batch (`common/pictures/src/augment.rs`). The views come from one *window* of the image,
//!    which a frozen teacher sees too.
//!
//! Evaluations, folds and `m2t data check` find duplicates by one search (`tools/duplicates.rs`) over *sketches*, which are small grey
//! copies of the decoded images.

mod base;
pub mod index;
pub mod loader;
mod names;
mod storage;
mod tools;

#[cfg(test)]
mod fixtures;

pub use base::cache::Cache;
pub use base::error::IndexError;
pub use base::file_names;
pub use base::limits::read_image_file;
pub use base::shared_listings::SharedListings;
pub use index::versions::{Versions, VersionsError};
pub use index::{
    Content, EntryRef, Index, Opener, annotated, few_labels, given, held_out, labelled, listing, matching,
    run_lists,
};
pub use loader::{Batch, ElementType, LoadError, Loader, LoaderSettings, Stopper, is_storage_away};
pub use m2t_bucket::data_paths;
pub use m2t_common::note::Note;
pub use m2t_labels as labels;
pub use m2t_pictures::augment::{self, Canvas, ViewKey, ViewParameters};
pub use m2t_pictures::decode::{self, DecodeError, Decoder, Image, decode};
pub use m2t_pictures::{findings, formats, thumbnail};
pub use names::left_out::LeftOut;
pub use names::tree::Progress;
pub use storage::bucket::{bytes_of_buckets, give_up_room};
pub use tools::{arrange, check, classes, duplicates, fuzzing, masks, pack, survey, synth};
