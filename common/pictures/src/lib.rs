//! From the bytes of an image to its views. Nothing here opens a file.

pub mod augment;
pub mod class_map;
pub mod decode;
pub mod findings;
pub mod formats;
pub mod legend;
pub mod look;
pub mod scene;
pub mod simd;
pub mod sketch;
pub mod thumbnail;

#[cfg(test)]
mod fixtures;
