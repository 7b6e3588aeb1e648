//! The scores that labelled images get in cross-validation, and the temperature that makes probabilities of them.
//!
//! With thousands of classes, all scores would take gigabytes. So an image keeps its highest ones, and the others, which lie close
//! together, count as a normal distribution.

use itertools::izip;
use m2t_encoder::model::{labels, to_vec};
use tch::{Kind, Tensor};

/// Scores that an image keeps.
const N_HIGHEST: i64 = 32;
/// The weight of the prior on the temperature, in nats. It decides where the labels are few or all right.
const PRIOR_WEIGHT: f64 = 2.0;

/// What the other labels say of a labelled image.
#[derive(Clone, Copy, Debug)]
pub struct Unseen {
    /// The likeliest class, and its probability.
    pub class: u32,
    pub confidence: f64,
    /// The probability of its label.
    pub of_label: f64,
}

pub(super) struct UnseenScores {
    labels: Tensor,
    n_classes: i64,
    /// The class with the highest score, `[n]`.
    answers: Tensor,
    /// [n, k], falling.
    highest: Tensor,
    /// [n, 3]: the score of the label, and the mean and variance of those below the highest.
    others: Tensor,
}

impl UnseenScores {
    pub(super) fn new(classes: &[u32], n_classes: u32) -> Self {
        let labels = labels(classes);
        let n_classes = i64::from(n_classes);
        let table = |width| Tensor::zeros([classes.len() as i64, width], tch::kind::DOUBLE_CPU);
        Self {
            answers: labels.zeros_like(),
            highest: table(N_HIGHEST.min(n_classes)),
            others: table(3),
            labels,
            n_classes,
        }
    }

    /// Takes the `scores` [n, classes] of some images.
    pub(super) fn enter(&mut self, images: &[usize], scores: &Tensor) {
        let places = Tensor::from_slice(&Vec::from_iter(images.iter().map(|image| *image as i64)));
        let mut scores = scores.to_kind(Kind::Double);
        let own = scores.gather(1, &self.labels.index_select(0, &places).unsqueeze(1), false);
        let (highest, classes) = scores.topk(self.highest.size()[1], 1, true, true);
        let _ = self.answers.index_copy_(0, &places, &scores.argmax(1, false));
        let _ = self.highest.index_copy_(0, &places, &highest);

        let mean_of = |values: &Tensor| values.sum_dim_intlist(1, true, None) / self.n_lower().max(1.0);
        let mean = mean_of(&scores.scatter_value_(1, &classes, 0.0));
        let variance = mean_of(&scores.square_()) - mean.square();
        let _ = self
            .others
            .index_copy_(0, &places, &Tensor::cat(&[own, mean, variance], 1));
    }

    /// Returns the most probable factor on the scores, which is the inverse temperature.
    ///
    /// A regression to one-hot targets gives scores of one scale, so the best factor is similar on most data, and grows with
    /// the number of classes. The prior around it has heavy tails, so that labels which the features cannot predict overrule it.
    pub(super) fn sharpness(&self) -> f64 {
        let usual = 4.5 + 1.25 * (self.n_classes as f64).ln();
        let factor = |step: i32| 10f64.powf(f64::from(step) / 40.0);
        let loss = |step: i32| {
            let of_prior = PRIOR_WEIGHT * (2.0 * (factor(step) / usual).ln().powi(2)).ln_1p();
            let terms = self.log_totals(factor(step)) - self.others.select(1, 0) * factor(step);
            of_prior + terms.sum(None).double_value(&[])
        };
        let best = |steps: Vec<i32>| {
            let tried = steps.into_iter().map(|step| (step, loss(step)));
            tried
                .min_by(|one, other| one.1.total_cmp(&other.1))
                .map_or(0, |best| best.0)
        };

        let rough = best((-50..=150).step_by(5).collect());
        factor(best((rough - 4..=rough + 4).collect()))
    }

    pub(super) fn at(&self, sharpness: f64) -> Vec<Unseen> {
        let totals = self.log_totals(sharpness);
        let [confidences, of_labels] = [&self.highest, &self.others]
            .map(|scores| to_vec::<f64>(&(scores.select(1, 0) * sharpness - &totals).exp()));
        izip!(to_vec::<i64>(&self.answers), confidences, of_labels)
            .map(|(class, confidence, of_label)| Unseen {
                class: class as u32,
                confidence,
                of_label,
            })
            .collect()
    }

    /// Returns the logarithm of each image's sum of exp(`factor` · score).
    fn log_totals(&self, factor: f64) -> Tensor {
        let highest = &self.highest * factor;
        let of_one = self.others.select(1, 1) * factor + self.others.select(1, 2) * (factor * factor / 2.0);
        let of_lower = of_one.minimum(&highest.select(1, -1)) + self.n_lower().ln();
        highest.logsumexp(1, false).logaddexp(&of_lower)
    }

    fn n_lower(&self) -> f64 {
        (self.n_classes - self.highest.size()[1]) as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kept_scores_give_the_probabilities_of_all() {
        tch::manual_seed(0);
        for (n_classes, tolerance) in [(5, 1e-9), (3000, 0.01)] {
            let classes = [0, 1, 2, 3];
            let noise = Tensor::randn([4, n_classes], tch::kind::DOUBLE_CPU) * 0.02;
            let scores = noise + labels(&[0, 1, 2, 4]).one_hot(n_classes) * 0.3;
            let expected = (&scores * 25.0).softmax(1, None);

            let mut unseen = UnseenScores::new(&classes, n_classes as u32);
            unseen.enter(&[0, 1, 2, 3], &scores);
            let found = unseen.at(25.0);
            assert_eq!(found[3].class, 4);
            for (own, place) in [
                (found[3].confidence, [3, 4]),
                (found[3].of_label, [3, 3]),
                (found[1].of_label, [1, 1]),
            ] {
                assert!(
                    (own / expected.double_value(&place) - 1.0).abs() < tolerance,
                    "{n_classes}: {own}"
                );
            }
        }
    }
}
