//! The hashes by which results are known to be of the same images.
//!
//! A hash depends on the order of the images. An evaluation reads them in that of their listing, or in the shuffled one of a
//! light sample. It gives the hashes of both, so that results meet whoever has measured them, also those that have only one.

use std::collections::HashMap;

use m2t_common::recipe::sampler::Sample;

use crate::embedding::ImageSet;

/// The images with known classes and the held-out ones, in some order.
#[derive(Clone, Debug)]
pub(super) struct Order {
    sets: [ImageSet; 2],
    /// The position of each image among those that the evaluation reads. Both sets are numbered through.
    positions: Vec<usize>,
}

impl Order {
    /// Returns the order of the listing, and the shuffled one unless there are folds. `samples` has the number in the listing of
    /// each image of the `sets`.
    pub(super) fn all(sets: [&ImageSet; 2], samples: &[Vec<Sample>; 2], n_folds: u32) -> Vec<Self> {
        let listed = samples.each_ref().map(|samples| {
            let mut positions = Vec::from_iter((0..samples.len() as u64).map(Sample));
            positions.sort_unstable_by_key(|position| samples[position.0 as usize]);
            positions
        });
        let shuffled = [0, 1].map(|part| {
            let set = sets[part];
            match samples[part].is_sorted() {
                true => set.index().stratified(set.n_images()),
                false => (0..set.n_images()).map(Sample).collect(),
            }
        });

        let mut all = vec![Self::new(sets, &listed)];
        all.extend((n_folds == 0).then(|| Self::new(sets, &shuffled)));
        all
    }

    fn new(sets: [&ImageSet; 2], positions: &[Vec<Sample>; 2]) -> Self {
        let known = positions[0].iter().map(|position| position.0 as usize);
        let held_out = positions[1]
            .iter()
            .map(|position| positions[0].len() + position.0 as usize);
        Self {
            sets: [0, 1].map(|part| sets[part].pick(positions[part].iter().copied())),
            positions: known.chain(held_out).collect(),
        }
    }

    /// Duplicates among the classified images change a result, so the `photographs` are part of its hash.
    pub(super) fn hash(&self, photographs: &[usize], n_folds: u32) -> String {
        let [memory, held_out] = &self.sets;
        let n_unclassified = if n_folds == 0 {
            memory.n_images() as usize
        } else {
            0
        };

        let mut hash = memory.fingerprint() ^ held_out.fingerprint().rotate_left(1);
        let mut firsts = HashMap::new();
        for (image, position) in self.positions.iter().enumerate().take(photographs.len()) {
            let first = *firsts.entry(photographs[*position]).or_insert(image);
            if first != image && image >= n_unclassified {
                hash = hash.wrapping_mul(31) ^ ((image as i64) << 32) ^ first as i64;
            }
        }
        memory.identity_with(held_out, hash ^ i64::from(n_folds))
    }
}
