//! Computes the features of images with networks whose weights are fixed.

pub mod cache;
pub mod encoder;
pub mod resnet;
pub mod teacher;
