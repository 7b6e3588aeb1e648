//! From the bytes of an image to its views. Nothing here opens a file.

pub mod augment;
pub mod decode;
pub mod findings;
pub(crate) mod simd;
pub(crate) mod sketch;
pub mod thumbnail;
