//! Tests a trained linear head on one or more sets, and chooses among the heads of a grid.
//!
//! Duplicates of training images are left out as in every evaluation. Where a set lacks classes, it gets a second figure for which
//! only its own classes compete, as the protocols of ImageNet-R and ImageNet-A demand.

use std::collections::HashMap;

use itertools::Itertools;
use m2t_common::quality::evaluation::{HeadChoice, HeadTest, Method};
use m2t_common::recipe::LinearHead;
use m2t_data::loader::CenterCrop;
use m2t_torch::collective::ReduceOp;
use tch::{Kind, Tensor};

use super::accuracy::Accuracy;
use super::duplicates::{Copies, Sketches};
use super::{Counted, Embedded, Evaluator, Photographs, Score};
use crate::embedding::{CHUNK, ImageSet, Pass, PassError};
use crate::model::{labels, to_vec};

/// Returns the logits [n, classes] of images.
pub type Head<'a> = &'a dyn Fn(&Tensor) -> Tensor;

impl Evaluator {
    /// Returns the most passes over images that [`Self::test_head`] makes.
    pub fn n_passes_of_head(&self) -> u64 {
        2 + self.further.len() as u64
    }

    /// Returns the figures of each set. The first is that of all classes on the first set. Every device must call this.
    pub fn test_head(
        &self,
        head: Head<'_>,
        view: CenterCrop,
        pass: Pass<'_>,
    ) -> Result<Vec<Score>, PassError> {
        let sets = std::iter::once(self).chain(&self.further).collect_vec();
        for set in &self.further {
            set.require_same_images(pass.group)?;
        }
        self.find_duplicates(&sets, view, pass)?;

        let mut scores = Vec::new();
        for (number, set) in (0..).zip(sets) {
            scores.extend(set.test_on_own_set(number, head, view, pass)?);
        }
        Ok(scores)
    }

    /// Searches all `sets` at once, because that reads every training image.
    fn find_duplicates(&self, sets: &[&Self], mut view: CenterCrop, pass: Pass<'_>) -> Result<(), PassError> {
        let is_needed = !self.keeps_duplicates && self.photographs.lock().is_none();
        if pass.group.combine(&[i64::from(is_needed)], ReduceOp::Max)? == [0] {
            return Ok(());
        }

        let mut images = vec![self.memory.sketched().quiet()];
        images.extend(sets.iter().map(|set| set.held_out.sketched().quiet()));
        let images = images.iter().collect_vec();
        let mut sketches = Sketches::new(&images);
        // The views are not used.
        view.pixels = 16;
        pass.for_each_chunk(&images, view, |set, chunk, loaded| {
            sketches.add(set, chunk.number, loaded.sketches);
            Ok(())
        })?;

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
        head: Head<'_>,
        view: CenterCrop,
        pass: Pass<'_>,
    ) -> Result<Vec<Score>, PassError> {
        let photographs = self.photographs.lock().clone().filter(|_| !self.keeps_duplicates);
        let (left_out, n_near) = photographs
            .as_ref()
            .map(|known| self.left_out(known))
            .unwrap_or_default();

        let present = self
            .held_out
            .index()
            .entries()
            .map(|entry| entry.class)
            .unique()
            .collect_vec();
        let mut absent = vec![f32::NEG_INFINITY; self.n_classes as usize];
        present.iter().for_each(|class| absent[*class as usize] = 0.0);
        let absent = Tensor::from_slice(&absent);

        let mut images = Vec::new();
        let [mut among_all, mut among_own, mut with_duplicates] =
            [(); 3].map(|()| Accuracy::none(self.n_classes));
        let lacks_classes = present.len() < self.n_classes as usize;
        pass.for_each_chunk(&[&self.held_out], view, |_, chunk, mut loaded| {
            let logits = head(&loaded.images).to_device(tch::Device::Cpu);
            if !left_out.is_empty() {
                let (logits, labels) = loaded.labels.known(&logits);
                with_duplicates.add(&logits, &labels);
            }
            loaded
                .labels
                .leave_out((chunk.number * CHUNK) as usize, &left_out);

            let (logits, labels) = loaded.labels.known(&logits);
            among_all.add(&logits, &labels);
            if lacks_classes {
                among_own.add(&(logits + &absent), &labels);
            }
            images.extend(loaded.labels.decoded(chunk.number));
            Ok(())
        })?;

        let embedded = photographs.map(|photographs| Embedded {
            features: Vec::new(),
            photographs,
            copies: Copies {
                n_near,
                n_left_out: left_out.len() as u64,
                ..Copies::default()
            },
        });
        let score = |accuracy, test| {
            let images = images.clone();
            let score = self.score(
                Method::Linear,
                Counted { accuracy, images },
                embedded.as_ref(),
                pass.group,
            )?;
            Ok::<_, PassError>(Score {
                test: Some(test),
                ..score
            })
        };

        let mut test = HeadTest {
            set,
            ..HeadTest::default()
        };
        let mut scores = Vec::new();
        if lacks_classes {
            let n_classes = Some(present.len() as u32);
            scores.push(score(
                among_own,
                HeadTest {
                    n_classes,
                    ..test.clone()
                },
            )?);
        }
        if !left_out.is_empty() {
            test.top1_with_duplicates = Some(with_duplicates.over(pass.group)?.total().top1());
        }
        scores.insert(0, score(among_all, test)?);
        Ok(scores)
    }
}

/// Chooses among the heads of a `grid` by training images that none was trained on. Every device must call this.
pub fn choose(
    grid: &LinearHead,
    heads: &dyn Fn(&Tensor) -> Vec<Tensor>,
    kept_out: &ImageSet,
    view: CenterCrop,
    pass: Pass<'_>,
) -> Result<HeadChoice, PassError> {
    // The last one counts the images.
    let mut counts = vec![0i64; grid.heads().count() + 1];
    pass.for_each_chunk(&[kept_out], view, |_, _, loaded| {
        let guesses = Tensor::stack(&heads(&loaded.images), 1).argmax(2, false); // [n, heads]
        let (guesses, known) = loaded.labels.known(&guesses.to_device(tch::Device::Cpu));
        let n_correct =
            guesses
                .eq_tensor(&labels(&known).unsqueeze(1))
                .sum_dim_intlist(0, false, Kind::Int64);
        for (count, n) in counts
            .iter_mut()
            .zip(to_vec::<i64>(&n_correct).into_iter().chain([known.len() as i64]))
        {
            *count += n;
        }
        Ok(())
    })?;

    let mut n_correct = pass
        .group
        .combine(&counts, ReduceOp::Sum)?
        .into_iter()
        .map(i64::cast_unsigned)
        .collect_vec();
    let n_images = n_correct.pop().unwrap_or(0);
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
