//! Data loading: indexes folders and archives of images, decodes them, and augments them into batches of two views.
//!
//! Every result is a pure function of the files' bytes, the recipe and the seed, so any device, thread or
//! restarted process makes bit-identical views. Nothing here depends on a neural network or on tensors.

pub mod arrange;
pub mod augment;
mod bucket;
mod catalogue;
pub mod check;
pub mod decode;
pub mod file_names;
pub mod findings;
pub mod held_out;
pub mod index;
mod layout;
mod limits;
pub mod listing;
pub mod loader;
mod location;
mod note;
pub mod pack;
mod parallel;
mod place;
mod simd;
mod source;
pub mod spot_check;
pub mod survey;
pub mod synth;
mod temp_file;
mod tree;
mod volume;

#[cfg(test)]
mod fixtures;

pub use augment::{Canvas, ViewKey, ViewParameters};
pub use bucket::versions::{Versions, VersionsError};
pub use decode::{DecodeError, Decoder, Image, decode};
pub use index::{Cache, Index, IndexError, Opener};
pub use loader::{Batch, ElementType, LoadError, Loader, LoaderSettings, Stopper, is_storage_away};
pub use note::Note;
pub use tree::Progress;
