//! Tells images apart by the bytes of their files.
//!
//! An index knows only names and sizes, so it stays the same when an image is rewritten at an equal size. Times of files
//! would not do either: machines with their own copies of the data share one cache.

use std::sync::atomic::{AtomicI64, Ordering};

use m2t_common::sampler::Sample;
use m2t_data::Index;

/// A positive hash of an image's file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Content(pub i64);

/// Reads each file at most once.
#[derive(Debug)]
pub(super) struct Contents {
    index: Index,
    /// By sample; 0 until the file has been read.
    known: Vec<AtomicI64>,
}

impl Contents {
    pub(super) fn new(index: &Index) -> Self {
        Self {
            index: index.clone(),
            known: (0..index.n_samples()).map(|_| AtomicI64::new(0)).collect(),
        }
    }

    /// Returns `None` if the file cannot be read now.
    pub(super) fn of(&self, sample: Sample) -> Option<Content> {
        let known = self.known.get(sample.0 as usize)?;
        if known.load(Ordering::Relaxed) == 0 {
            let mut bytes = Vec::new();
            self.index.read_file(sample, &mut bytes).ok()?;
            let first = *blake3::hash(&bytes).as_bytes().first_chunk()?;
            known.store(
                (u64::from_le_bytes(first) >> 1 | 1).cast_signed(),
                Ordering::Relaxed,
            );
        }
        Some(Content(known.load(Ordering::Relaxed)))
    }
}
