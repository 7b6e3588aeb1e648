//! Tests a trained linear head on one or more sets, and chooses among the heads of a grid.
//!
//! Duplicates of training images are left out as in every evaluation. Where a set lacks classes, it gets a second figure for which
//! only its own classes compete, as the protocols of ImageNet-R and ImageNet-A demand.

use std::collections::HashMap;

use itertools::Itertools;
use m2t_common::quality::evaluation::{Counts, EvaluationLine, HeadChoice, HeadTest, Method};
use m2t_common::recipe::LinearHead;
use m2t_data::loader::CenterCrop;
use m2t_torch::collective::ReduceOp;
use tch::Tensor;

use super::{ClassEvaluator, Photographs};
use crate::embedding::{Chunk, ChunkImages, Embedder, ImageSet, Pass, PassError};
use crate::evaluation::accuracy::places;
use crate::evaluation::duplicates::Sketches;

/// An encoder with a trained head.
pub struct Head<'a> {
    pub view: CenterCrop,
    /// Returns the logits [n, classes] of images.
    pub logits: &'a dyn Fn(&Tensor) -> Tensor,
}

impl Embedder for Head<'_> {
    fn view(&self) -> CenterCrop {
        self.view
    }

    fn embed_chunk(&self, _: &Chunk, loaded: &ChunkImages) -> anyhow::Result<Tensor> {
        Ok((self.logits)(&loaded.images).to_device(tch::Device::Cpu))
    }
}

impl ClassEvaluator {
    /// Returns the results on each set. The first is that of all classes on the first set, and an online probe gets no other.
    pub(super) fn test_head(
        &self,
        method: Method,
        head: &dyn Embedder,
        pass: Pass<'_>,
    ) -> Result<Vec<EvaluationLine>, PassError> {
        let sets = std::iter::once(self).chain(&self.further).collect_vec();
        self.find_duplicates(&sets, head.view(), pass)?;

        let mut lines = Vec::new();
        for (number, set) in (0..).zip(sets) {
            lines.extend(set.test_on_own_set(number, method, head, pass)?);
        }
        if method == Method::Online {
            lines.truncate(1);
            lines[0].test = None;
        }
        Ok(lines)
    }

    /// Searches all `sets` at once, because that reads every training image.
    fn find_duplicates(&self, sets: &[&Self], view: CenterCrop, pass: Pass<'_>) -> Result<(), PassError> {
        let is_needed = !self.protocol.keeps_duplicates && self.photographs.lock().is_none();
        if pass.group.combine(&[i64::from(is_needed)], ReduceOp::Max)? == [0] {
            return Ok(());
        }

        let mut images = vec![&self.memory];
        images.extend(sets.iter().map(|set| &set.held_out));
        let sketches = Sketches::read(&images, view, pass)?;
        let firsts = sketches.search(pass.group)?.groups.firsts();
        let (known, mut rest) = firsts.split_at(self.memory.n_images() as usize);
        for set in sets {
            let own = rest
                .split_off(..set.held_out.n_images() as usize)
                .expect("the sketches have every image");
            *set.photographs.lock() = Some(as_if_alone(known, own));
        }
        Ok(())
    }

    fn test_on_own_set(
        &self,
        set: u32,
        method: Method,
        head: &dyn Embedder,
        pass: Pass<'_>,
    ) -> Result<Vec<EvaluationLine>, PassError> {
        let mut absent = vec![f32::NEG_INFINITY; self.n_classes as usize];
        for entry in self.held_out.index().entries() {
            absent[entry.class as usize] = 0.0;
        }
        let n_present = absent.iter().filter(|bias| bias.is_finite()).count() as u32;
        let absent = Tensor::from_slice(&absent);

        let mut among_all = Vec::new();
        let mut among_own = Vec::new();
        pass.for_each_chunk(&[&self.held_out], head.view(), |_, chunk, loaded| {
            let (logits, labels) = loaded.labels.known(&head.embed_chunk(chunk, &loaded)?);
            let images = || loaded.labels.decoded(chunk.number);
            among_all.extend(images().zip(places(&logits, &labels)));
            among_own.extend(images().zip(places(&(logits + &absent), &labels)));
            Ok(())
        })?;

        let found = self.found();
        let tested = |places: &[Option<usize>], n_classes, top1_with_duplicates| EvaluationLine {
            test: Some(HeadTest {
                set,
                n_classes,
                top1_with_duplicates,
                choice: None,
            }),
            ..self.result(method, places, &found)
        };

        let among_all = self.share(among_all, pass.group)?;
        let top1 = Counts::of(&among_all.iter().flatten().copied().collect_vec()).top1();
        let mut lines = vec![tested(
            &among_all,
            None,
            (!found.left_out.is_empty()).then_some(top1),
        )];
        if n_present < self.n_classes {
            lines.push(tested(&self.share(among_own, pass.group)?, Some(n_present), None));
        }
        Ok(lines)
    }
}

/// Chooses among the heads of a `grid` by images that none was trained on. Every device must call this.
pub fn choose(
    grid: &LinearHead,
    heads: &dyn Fn(&Tensor) -> Vec<Tensor>,
    images: &ImageSet,
    view: CenterCrop,
    pass: Pass<'_>,
) -> Result<HeadChoice, PassError> {
    let mut n_correct = vec![0i64; grid.heads().count()];
    let mut n_images = 0;
    pass.for_each_chunk(&[images], view, |_, chunk, loaded| {
        n_images += loaded.labels.decoded(chunk.number).count() as i64;
        for (n, logits) in n_correct.iter_mut().zip(heads(&loaded.images)) {
            let (logits, labels) = loaded.labels.known(&logits);
            *n += Counts::of(&places(&logits, &labels)).n_correct.cast_signed();
        }
        Ok(())
    })?;

    let n_correct = pass.group.combine(&n_correct, ReduceOp::Sum)?;
    let n_correct = n_correct.into_iter().map(i64::cast_unsigned).collect();
    let n_images = pass.group.combine(&[n_images], ReduceOp::Sum)?[0].cast_unsigned();
    Ok(HeadChoice::new(n_correct, n_images, grid))
}

/// Returns the first image of each photograph that a search of only the `known` images and one's `own` set would give.
fn as_if_alone(known: &[usize], own: &[usize]) -> Photographs {
    let mut within_set = HashMap::new();
    let renumbered = (known.len()..).zip(own).map(|(image, &first)| {
        if first < known.len() {
            first
        } else {
            *within_set.entry(first).or_insert(image)
        }
    });
    known.iter().copied().chain(renumbered).collect()
}
