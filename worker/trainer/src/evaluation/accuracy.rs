//! Counts correct classifications of held-out images.

use m2t_torch::TorchError;
use m2t_torch::collective::{Collective, ReduceOp};
use tch::{Kind, Tensor};

use crate::reduction::to_vec;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Accuracy {
    pub n_images: u64,
    pub n_correct: u64,
    /// Images whose class is among the five most likely.
    pub n_correct5: u64,
}

impl Accuracy {
    /// Counts an image. `ranked` has its classes, the most likely first.
    pub fn count(&mut self, ranked: &[u32], label: u32) {
        let place = ranked.iter().position(|class| *class == label);
        self.n_images += 1;
        self.n_correct += u64::from(place == Some(0));
        self.n_correct5 += u64::from(place.is_some_and(|place| place < 5));
    }

    /// Counts images by their `scores` [n, classes]. Among equal scores, the lower class ranks first.
    pub fn add(&mut self, scores: &Tensor, labels: &[u32]) {
        let n_classes = scores.size()[1];
        let ranked = scores.to_kind(Kind::Double).argsort_stable(true, 1, true);
        for (row, label) in ranked.narrow(1, 0, n_classes.min(5)).unbind(0).iter().zip(labels) {
            let row: Vec<u32> = to_vec::<i64>(row).into_iter().map(|class| class as u32).collect();
            self.count(&row, *label);
        }
    }

    /// Sums the counts of all devices.
    pub fn over(self, group: &dyn Collective) -> Result<Self, TorchError> {
        let own = [self.n_images, self.n_correct, self.n_correct5].map(u64::cast_signed);
        let all = group.combine(&own, ReduceOp::Sum)?;
        Ok(Self {
            n_images: all[0].cast_unsigned(),
            n_correct: all[1].cast_unsigned(),
            n_correct5: all[2].cast_unsigned(),
        })
    }
}
