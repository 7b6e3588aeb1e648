//! Data loading: indexes a folder of images, decodes them, and augments them into batches of two views.
//!
//! Every result is a pure function of the files' bytes, the recipe and the seed, so any device, thread or
//! restarted process makes bit-identical views. Nothing here depends on a network or on tensors.

pub mod arrange;
pub mod augment;
pub mod check;
pub mod decode;
pub mod file_names;
pub mod held_out;
pub mod index;
pub mod listing;
pub mod loader;
pub mod pack;
mod parallel;
mod parts;
mod simd;
mod source;
pub mod spot_check;
pub mod synth;
mod temp_file;

#[cfg(test)]
mod fixtures;

pub use augment::{Canvas, ViewKey, ViewParameters};
pub use decode::{DecodeError, Decoder, Image, decode};
pub use index::{Cache, Index, IndexError};
pub use loader::{Batch, ElementType, LoadError, Loader, LoaderSettings, Stopper, is_storage_away};
