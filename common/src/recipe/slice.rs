//! Consecutive positions of every global batch, which a device computes in one pass, as one BatchNorm group.
//!
//! Each rank is a slice, unless an elastic generation cuts the batch elsewhere. Ranks stay the unit of the records, so a
//! slice knows which parts of them it has.

use std::fmt;
use std::ops::Range;

use crate::ids::Rank;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Slice {
    start: u64,
    end: u64,
    batch_per_rank: u64,
}

/// The images that a slice has of one rank.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RankPart {
    pub rank: Rank,
    /// Position of the first image within the rank.
    pub first: u32,
    /// Positions within the slice.
    pub images: Range<usize>,
}

impl Slice {
    pub fn new(positions: Range<u64>, batch_per_rank: u32) -> Self {
        Self {
            start: positions.start,
            end: positions.end,
            batch_per_rank: batch_per_rank.into(),
        }
    }

    pub fn of_rank(rank: Rank, batch_per_rank: u32) -> Self {
        let start = u64::from(rank.0) * u64::from(batch_per_rank);
        Self::new(start..start + u64::from(batch_per_rank), batch_per_rank)
    }

    pub fn positions(self) -> Range<u64> {
        self.start..self.end
    }

    pub fn n_images(self) -> u32 {
        (self.end - self.start) as u32
    }

    /// Returns its size in ranks, by which its means count in those of the batch.
    pub fn weight(self) -> f64 {
        f64::from(self.n_images()) / self.batch_per_rank as f64
    }

    /// Returns the rank of its first image.
    pub fn first_rank(self) -> Rank {
        Rank((self.start / self.batch_per_rank) as u32)
    }

    pub fn is_whole_rank(self) -> bool {
        self.start.is_multiple_of(self.batch_per_rank) && self.end - self.start == self.batch_per_rank
    }

    /// Cuts it into as many nearly equal groups as it has ranks' worth of images, and at least one. Returns their sizes.
    pub fn in_ranks(self) -> impl Iterator<Item = u32> {
        let n_images = self.n_images();
        let n_groups = (n_images / self.batch_per_rank as u32).max(1);
        (0..n_groups).map(move |i| n_images / n_groups + u32::from(i < n_images % n_groups))
    }

    pub fn parts(self) -> impl Iterator<Item = RankPart> {
        let b = self.batch_per_rank;
        (self.start / b..self.end.div_ceil(b)).map(move |rank| {
            let start = self.start.max(rank * b);
            let end = self.end.min((rank + 1) * b);
            RankPart {
                rank: Rank(rank as u32),
                first: (start % b) as u32,
                images: (start - self.start) as usize..(end - self.start) as usize,
            }
        })
    }
}

impl fmt::Display for Slice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_whole_rank() {
            write!(f, "rank {}", self.first_rank())
        } else {
            write!(f, "batch[{}:{}]", self.start, self.end)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_locate_every_image_in_its_rank() {
        for start in 0..12 {
            for end in start + 1..=12 {
                let mut found = Vec::new();
                for part in Slice::new(start..end, 4).parts() {
                    assert_eq!(part.images.start, found.len());
                    assert!(!part.images.is_empty());
                    found.extend((part.first..).take(part.images.len()).map(|i| (part.rank.0, i)));
                }
                assert_eq!(
                    found,
                    Vec::from_iter((start as u32..end as u32).map(|i| (i / 4, i % 4)))
                );
            }
        }
    }

    #[test]
    fn only_a_whole_rank_is_called_one() {
        let names = [4..8, 4..9, 5..9].map(|positions| Slice::new(positions, 4).to_string());
        assert_eq!(names, ["rank 1", "batch[4:9]", "batch[5:9]"]);
    }
}
