//! From the bytes of an image to its views. Nothing here opens a file.

pub mod augment;
pub mod decode;
pub mod findings;
mod simd;
pub mod thumbnail;
