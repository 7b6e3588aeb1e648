//! Finds held-out images that are copies of training images, and so make an accuracy look better than it is.
//!
//! Images are compared by a hash of the pixels that the evaluation sees, so a copy counts whatever its name and format.

use std::collections::BTreeSet;

use m2t_torch::TorchError;
use m2t_torch::collective::{Collective, ReduceOp};

use crate::encoder::{CHUNK, ChunkImages};

/// Hashes of the images that this device has read.
#[derive(Debug)]
pub struct Overlap {
    training: BTreeSet<i64>,
    /// By position; 0 for an image that another device has, or that cannot be decoded.
    held_out: Vec<i64>,
}

impl Overlap {
    pub fn new(n_held_out: u64) -> Self {
        Self {
            training: BTreeSet::new(),
            held_out: vec![0; n_held_out as usize],
        }
    }

    pub fn add_training(&mut self, images: &ChunkImages) {
        self.training.extend(images.hashes.iter().flatten());
    }

    pub fn add_held_out(&mut self, chunk: u64, images: &ChunkImages) {
        let places = &mut self.held_out[(chunk * CHUNK) as usize..];
        for (place, hash) in places.iter_mut().zip(&images.hashes) {
            *place = hash.unwrap_or(0);
        }
    }

    /// Counts the copies over all devices. Every device of the group must call this.
    pub fn count(&self, group: &dyn Collective) -> Result<u64, TorchError> {
        let held_out = group.combine(&self.held_out, ReduceOp::Sum)?;
        let own: Vec<i64> = held_out
            .iter()
            .map(|hash| i64::from(self.training.contains(hash)))
            .collect();
        let found = group.combine(&own, ReduceOp::Max)?;
        Ok(found.iter().sum::<i64>().cast_unsigned())
    }
}
