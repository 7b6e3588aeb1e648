//! The listed version of an object, and its blocks.

use std::sync::Once;

use m2t_bucket::Object;

use super::blocks::{BLOCK, Block};
use super::key::ObjectKey;

pub(super) struct Version {
    pub(super) object: Object,
    pub(super) key: ObjectKey,
    pub(super) claimed: Once,
}

impl Version {
    pub(super) fn n_blocks(&self) -> u64 {
        self.object.size.div_ceil(BLOCK)
    }

    pub(super) fn block(&self, number: u64) -> Block {
        Block {
            object: self.key,
            number,
            size: (self.object.size - number * BLOCK).min(BLOCK) as usize,
        }
    }
}
