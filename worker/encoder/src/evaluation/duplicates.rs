//! Runs the search of [`m2t_data::duplicates`] on all devices of a group.
//!
//! Each device keeps the sketches of its own chunks. All get every signature and so find the same candidates, and only the sketches
//! of candidates travel. Sketches show whole images, so the result does not depend on an encoder's resolution.

use std::collections::HashSet;

use itertools::Itertools;
use m2t_common::quality::evaluation::AccuracyContext;
use m2t_data::duplicates::{Duplicates, Signature, Sketch};
use m2t_data::loader::CenterCrop;
use m2t_torch::TorchError;
use m2t_torch::collective::{Collective, ReduceOp};

use crate::embedding::{CHUNK, ChunkImages, ImageSet, Pass, PassError};
use crate::progress;

/// This device's sketches of the images of some sets, which are numbered through.
pub(super) struct Sketches<'a> {
    sets: &'a [&'a ImageSet],
    own: Vec<Option<Box<Sketch>>>,
}

impl<'a> Sketches<'a> {
    pub(super) fn new(sets: &'a [&'a ImageSet]) -> Self {
        Self {
            own: vec![None; n_images(sets)],
            sets,
        }
    }

    /// Reads the `sets` only for their sketches. Every device of the group must call this.
    pub(super) fn read(
        sets: &'a [&'a ImageSet],
        view: CenterCrop,
        pass: Pass<'_>,
    ) -> Result<Self, PassError> {
        let mut sketches = Self::new(sets);
        let sketched = sets.iter().map(|set| set.sketched().quiet()).collect_vec();
        pass.for_each_chunk(
            &sketched.iter().collect_vec(),
            unused(view),
            |set, chunk, loaded| {
                sketches.add(set, chunk.number, loaded.sketches);
                Ok(())
            },
        )?;
        Ok(sketches)
    }

    pub(super) fn add(&mut self, set: usize, chunk: u64, sketches: Vec<Option<Sketch>>) {
        let first = n_images(&self.sets[..set]) + (chunk * CHUNK) as usize;
        for (place, sketch) in self.own[first..].iter_mut().zip(sketches) {
            *place = sketch.map(Box::new);
        }
    }

    /// Every device of the group must call this.
    pub(super) fn search(&self, group: &dyn Collective) -> Result<Duplicates, TorchError> {
        let own = self
            .own
            .iter()
            .map(|sketch| Some(sketch.as_ref()?.signature().to_words()));
        let signatures = share(own, group)?.iter().map(Signature::from_words).collect_vec();

        let found = Duplicates::search(&signatures, |pairs| self.confirm(pairs, group), progress::made)?;

        let _long = progress::long_call();
        let splits = self.sets.iter().map(|set| set.index()).collect_vec();
        Ok(found.with_versions(&splits))
    }

    /// One device compares each pair, so that all agree whatever their processors.
    fn confirm(&self, pairs: &[[usize; 2]], group: &dyn Collective) -> Result<Vec<Option<f32>>, TorchError> {
        let own = pairs.iter().flatten().map(|image| self.words(*image));
        let words = share(own, group)?;

        let mut similarities = vec![0f32; pairs.len()];
        for pair in (group.index()..pairs.len()).step_by(group.size()) {
            if let [Some(one), Some(other)] = [0, 1].map(|side| Sketch::from_words(&words[2 * pair + side])) {
                similarities[pair] = one.similarity(&other).unwrap_or(0.0);
            }
        }

        let all = group.combine(&similarities, ReduceOp::Sum)?;
        Ok(all
            .into_iter()
            .map(|similarity| (similarity > 0.0).then_some(similarity))
            .collect())
    }

    fn words(&self, image: usize) -> Option<Vec<i64>> {
        self.own[image].as_deref().map(Sketch::to_words)
    }
}

/// Counts the `labelled` images with a duplicate among the `trained` ones, of which no device holds more than a chunk. Every
/// device of the group must call this.
pub(super) fn count_copied(
    labelled: &ImageSet,
    trained: &ImageSet,
    view: CenterCrop,
    pass: Pass<'_>,
) -> Result<u64, PassError> {
    let sets = [labelled];
    let sketches = Sketches::read(&sets, view, pass)?;
    let own = (0..n_images(&sets)).map(|image| sketches.words(image));
    let wanted = share(own, pass.group)?
        .iter()
        .map(Sketch::from_words)
        .collect_vec();
    if wanted.is_empty() {
        return Ok(0);
    }

    let among_wanted = sketches.search(pass.group)?;
    let firsts = among_wanted.groups.firsts();
    let mut is_copied = vec![0i64; wanted.len()];
    pass.for_each_chunk(&[&trained.sketched()], unused(view), |_, _, loaded| {
        for sketch in loaded.sketches.iter().flatten() {
            for image in among_wanted.matches(&wanted, sketch) {
                is_copied[firsts[image]] = 1;
            }
        }
        progress::made();
        Ok(())
    })?;

    let on_any = pass.group.combine(&is_copied, ReduceOp::Max)?;
    Ok(firsts.iter().filter(|first| on_any[**first] > 0).count() as u64)
}

/// Returns the cheapest view that decodes images like `view`.
fn unused(view: CenterCrop) -> CenterCrop {
    CenterCrop { pixels: 16, ..view }
}

fn n_images(sets: &[&ImageSet]) -> usize {
    sets.iter().map(|set| set.n_images() as usize).sum()
}

/// Gives all devices the rows of which each is on one device at most. They travel as a sum with zeros.
fn share<const N: usize>(
    rows: impl Iterator<Item = Option<Vec<i64>>>,
    group: &dyn Collective,
) -> Result<Vec<[i64; N]>, TorchError> {
    let mut own = Vec::new();
    for row in rows {
        own.extend_from_slice(row.as_deref().unwrap_or(&[0; N]));
    }
    Ok(group.combine(&own, ReduceOp::Sum)?.as_chunks().0.to_vec())
}

// Counts the images of an evaluation whose views are bit-identical, whatever their names and formats.

/// Hashes of the images with known classes, and of the held-out ones. An image that another device has, or that cannot be
/// decoded, has 0.
#[derive(Debug)]
pub struct Overlap<'a> {
    sets: [&'a ImageSet; 2],
    hashes: [Vec<i64>; 2],
}

impl<'a> Overlap<'a> {
    pub fn new(sets: [&'a ImageSet; 2]) -> Self {
        let hashes = sets.map(|set| vec![0; set.n_images() as usize]);
        Self { sets, hashes }
    }

    pub fn add(&mut self, set: usize, chunk: u64, images: &ChunkImages) {
        let places = &mut self.hashes[set][(chunk * CHUNK) as usize..];
        for (place, hash) in places.iter_mut().zip(&images.hashes) {
            *place = hash.unwrap_or(0);
        }
    }

    /// Counts the equal images over all devices. `left_out` has places among the held-out images. Every
    /// device of the group must call this.
    pub fn count(
        &self,
        left_out: &HashSet<usize>,
        group: &dyn Collective,
    ) -> Result<AccuracyContext, TorchError> {
        let all = group.combine(&self.hashes.concat(), ReduceOp::Sum)?;

        let _long = progress::long_call();
        let (known, held_out) = all.split_at(self.hashes[0].len());
        let known: HashSet<&i64> = known.iter().filter(|hash| **hash != 0).collect();

        let classes = self
            .sets
            .iter()
            .flat_map(|set| set.index().entries())
            .map(|entry| entry.class);
        let labelled = all.iter().zip(classes).filter(|(hash, _)| **hash != 0).unique();

        let counted = (0..held_out.len()).filter(|image| !left_out.contains(image));
        Ok(AccuracyContext {
            n_also_trained: counted.filter(|image| known.contains(&held_out[*image])).count() as u64,
            n_in_several_classes: labelled.map(|(hash, _)| hash).duplicates().count() as u64,
            ..AccuracyContext::default()
        })
    }
}
