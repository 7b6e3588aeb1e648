//! The linear probe as a classifier to keep: an ordinary layer whose softmax says how often it is right.
//!
//! All features are divided by their mean length, and not each by its own, which no linear layer could do. Cross-validation
//! scores every image by a probe that has not seen it. These scores give the accuracy, and the temperature of the softmax.

use anyhow::ensure;
use itertools::Itertools;
use tch::{Kind, Tensor};

use super::probe::{RidgePath, RidgeSums};
use crate::model::{labels, to_vec};

/// The temperature is fitted as if so many further images had random classes, as in Platt's scaling. A few lucky labels
/// then give no certainty.
const N_GUESSES: f64 = 8.0;

#[derive(Debug)]
pub struct CalibratedProbe {
    /// float32 [classes, D].
    pub weight: Tensor,
    /// float32 `[classes]`.
    pub bias: Tensor,
    /// Whether cross-validation got each image right.
    pub hits: Vec<bool>,
}

impl CalibratedProbe {
    /// Takes features [n, D], and the class and fold of each image.
    pub fn fit(features: &Tensor, classes: &[u32], n_classes: u32, folds: &[usize]) -> anyhow::Result<Self> {
        ensure!(
            !folds.iter().all_equal(),
            "one image of each class cannot show how good the classifier is; label at least two of each"
        );
        let features = features.to_kind(Kind::Double);
        let lengths = features.norm_scalaropt_dim(2, [1], false);
        let length = lengths.mean(None).double_value(&[]).max(f64::MIN_POSITIVE);
        let rows = features / length;
        let path_of = |images: &[usize]| -> anyhow::Result<RidgePath> {
            let mut sums = RidgeSums::none(rows.size()[1], n_classes);
            let own = images.iter().map(|image| classes[*image]).collect_vec();
            sums.add(&rows.index_select(0, &places(images)), &own);
            sums.decompose()
        };
        let whole = path_of(&(0..classes.len()).collect_vec())?;
        let ridge = whole.errors(&rows, classes).best_ridge();
        let mut unseen = rows.new_zeros([rows.size()[0], n_classes.into()], (Kind::Double, rows.device()));
        for fold in folds.iter().unique() {
            let (held, known): (Vec<_>, Vec<_>) = (0..folds.len()).partition(|image| folds[*image] == *fold);
            let scores = path_of(&known)?
                .probe(ridge)
                .scores(&rows.index_select(0, &places(&held)));
            let _ = unseen.index_copy_(0, &places(&held), &scores);
        }
        let (probe, sharpness) = (whole.probe(ridge), sharpness(&unseen, classes));
        let answers = to_vec::<i64>(&unseen.argmax(1, false));
        Ok(Self {
            weight: (probe.weight.tr() * (sharpness / length))
                .to_kind(Kind::Float)
                .contiguous(),
            bias: (probe.bias * sharpness).to_kind(Kind::Float),
            hits: answers
                .iter()
                .zip(classes)
                .map(|(answer, class)| *answer == i64::from(*class))
                .collect(),
        })
    }

    /// Returns the class of each row of float32 features, and the probability that it is right.
    pub fn classify(&self, features: &Tensor) -> Vec<(usize, f32)> {
        let logits = features.linear(&self.weight, Some(&self.bias));
        let (confidences, classes) = logits.softmax(1, Kind::Float).max_dim(1, false);
        let classes = to_vec::<i64>(&classes).into_iter().map(|class| class as usize);
        classes.zip(to_vec::<f32>(&confidences)).collect()
    }
}

fn places(images: &[usize]) -> Tensor {
    Tensor::from_slice(&images.iter().map(|image| *image as i64).collect_vec())
}

/// Returns the factor on `scores` [n, classes] with the least cross-entropy.
fn sharpness(scores: &Tensor, classes: &[u32]) -> f64 {
    let (n, n_classes) = (classes.len() as f64, scores.size()[1]);
    let targets = (labels(classes).one_hot(n_classes).to_kind(Kind::Double) * n
        + N_GUESSES / n_classes as f64)
        / (n + N_GUESSES);
    let loss = |factor: f64| {
        let terms = (scores * factor).log_softmax(1, Kind::Double) * &targets;
        -terms.sum(Kind::Double).double_value(&[])
    };
    let factors = (-50..=150).map(|step| 10f64.powf(f64::from(step) / 40.0));
    let tried = factors.map(|factor| (factor, loss(factor)));
    tried
        .min_by(|one, other| one.1.total_cmp(&other.1))
        .map_or(1.0, |best| best.0)
}

#[cfg(test)]
mod tests {
    use tch::Device;

    use super::*;

    /// Returns features [n, 32] of four classes, far from the origin and from unit length.
    fn noisy(n: i64, signal: f64) -> (Tensor, Vec<u32>) {
        let classes = (0..n as u32).map(|i| i % 4).collect_vec();
        let noise = Tensor::randn([n, 32], (Kind::Float, Device::Cpu));
        let rows: Tensor = (noise + labels(&classes).one_hot(32) * signal + 3.0) * 40.0;
        (rows.to_kind(Kind::Float), classes)
    }

    #[test]
    fn confidence_and_expected_accuracy_hold_on_new_images() {
        tch::manual_seed(0);
        for signal in [0.0, 1.5, 2.5, 20.0] {
            let (rows, classes) = noisy(200, signal);
            let folds = (0..200).map(|image| image / 4 % 10).collect_vec();
            let probe = CalibratedProbe::fit(&rows, &classes, 4, &folds).unwrap();
            let (new, truth) = noisy(4000, signal);
            let answers = probe.classify(&new);
            let right = answers
                .iter()
                .zip(&truth)
                .filter(|((class, _), truth)| *class == **truth as usize);
            let accuracy = right.count() as f32 / 4000.0;
            let confidence = answers.iter().map(|(_, confidence)| confidence).sum::<f32>() / 4000.0;
            let expected = probe.hits.iter().filter(|hit| **hit).count() as f32 / 200.0;
            assert!(
                (confidence - accuracy).abs() < 0.08
                    && (expected - accuracy).abs() < 0.1
                    && confidence < 0.999,
                "{signal}: {accuracy} {confidence} {expected}"
            );
        }
    }
}
