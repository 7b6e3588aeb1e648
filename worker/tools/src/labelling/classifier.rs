//! The linear probe as a classifier to keep: an ordinary layer whose softmax says how often it is right.
//!
//! All features are divided by their mean length, and not each by its own, which no linear layer could do. Cross-validation
//! scores every image by a probe that has not seen its label. These scores give the temperature of the softmax.

use std::collections::HashMap;

use anyhow::ensure;
use itertools::Itertools;
use m2t_encoder::evaluation::probe::{RidgeFit, RidgeProbe};
use m2t_encoder::model::{linear, to_vec};
use tch::{Kind, Tensor};

use super::spreading::Graph;
use super::unseen::{Unseen, UnseenScores};
use super::{BLOCK, Examples, rows_at};

/// Each probe of the cross-validation then knows nearly as many images as the one that is kept.
pub const N_FOLDS: usize = 10;
/// The kept probe has more labels than those of the folds, and is right more often at the same margin. These factors
/// on its sharpness were tuned, like the prior, on blood cells and clothing.
const GAIN_OF_RIDGE: f64 = 1.05;
const GAIN_OF_SPREADING: f64 = 1.15;

#[derive(Debug)]
pub struct Classifier {
    /// float32 [classes, D].
    pub weight: Tensor,
    /// float32 `[classes]`.
    pub bias: Tensor,
}

/// A class, and the probability that it is right.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Guess {
    pub class: u32,
    pub confidence: f32,
}

/// Fits classifiers to all of the examples, or to some.
pub struct Learner<'a> {
    examples: &'a Examples,
    /// The mean length of their features.
    length: f64,
    method: Method<'a>,
}

enum Method<'a> {
    /// From the labelled images alone.
    Ridge(RidgeFit<'a>),
    Spreading(Graph),
}

impl Classifier {
    /// Returns [n, classes] for float32 features [n, D].
    pub fn logits(&self, features: &Tensor) -> Tensor {
        linear(features, &self.weight, Some(&self.bias))
    }

    /// Returns the two likeliest classes of each row of `features`.
    pub fn classify(&self, features: &Tensor) -> Vec<[Guess; 2]> {
        let mut guesses = Vec::new();
        for block in features.split(BLOCK, 0) {
            let mut probabilities = self.logits(&block).softmax(1, Kind::Float);
            let [first, second] = [(); 2].map(|()| take_likeliest(&mut probabilities));
            guesses.extend(first.into_iter().zip(second).map(<[Guess; 2]>::from));
        }
        guesses
    }
}

/// Returns the likeliest class of each row, the first of equal ones, and strikes it out.
fn take_likeliest(probabilities: &mut Tensor) -> Vec<Guess> {
    let (confidences, classes) = probabilities.max_dim(1, true);
    let _ = probabilities.scatter_value_(1, &classes, -1.0);

    let pairs = to_vec::<i64>(&classes).into_iter().zip(to_vec(&confidences));
    pairs
        .map(|(class, confidence)| Guess {
            class: class as u32,
            confidence,
        })
        .collect()
}

impl<'a> Learner<'a> {
    /// With the features [m, D] of `unlabelled` images, the labels are spread over these.
    pub fn new(examples: &'a Examples, unlabelled: Option<&Tensor>) -> anyhow::Result<Self> {
        let Examples {
            features,
            classes,
            n_classes,
        } = examples;
        let mut length = 0.0;
        for block in features.split(BLOCK, 0) {
            let lengths = block.to_kind(Kind::Double).norm_scalaropt_dim(2, [1], false);
            length += lengths.sum(None).double_value(&[]) / classes.len() as f64;
        }
        let length = length.max(f32::MIN_POSITIVE.into());

        let method = match unlabelled {
            Some(unlabelled) => Method::Spreading(Graph::new(
                Tensor::cat(&[features, unlabelled], 0) / length,
                *n_classes,
            )?),
            None => Method::Ridge(RidgeFit::new(
                features,
                length.recip(),
                classes,
                *n_classes,
                None,
            )?),
        };
        Ok(Self {
            examples,
            length,
            method,
        })
    }

    /// Returns the classifier of all labels, without a temperature.
    pub fn fit(&self) -> anyhow::Result<Classifier> {
        self.at_sharpness(1.0)
    }

    /// Takes the fold of each example. Also returns what each gets without its fold's labels.
    pub fn calibrate(mut self, folds: &[usize]) -> anyhow::Result<(Classifier, Vec<Unseen>)> {
        ensure!(
            !folds.iter().all_equal(),
            "one image of each class cannot show how good the classifier is; label at least two of each"
        );

        let examples = self.examples;
        let mut unseen = UnseenScores::new(&examples.classes, examples.n_classes);
        for fold in folds.iter().unique() {
            let (held, known): (Vec<_>, Vec<_>) = (0..folds.len()).partition(|image| folds[*image] == *fold);
            match &mut self.method {
                Method::Ridge(fit) => {
                    fit.score_unseen(&held, |images, scores| unseen.enter(images, scores))?;
                }
                Method::Spreading(graph) => {
                    let rows = rows_at(&examples.features, &held) / self.length;
                    unseen.enter(&held, &graph.fit(examples, &known)?.scores(&rows));
                }
            }
        }

        let sharpness = unseen.sharpness();
        let gain = match self.method {
            Method::Ridge(_) => GAIN_OF_RIDGE,
            Method::Spreading(_) => GAIN_OF_SPREADING,
        };
        Ok((self.at_sharpness(gain * sharpness)?, unseen.at(sharpness)))
    }

    fn at_sharpness(&self, sharpness: f64) -> anyhow::Result<Classifier> {
        let RidgeProbe { mut weight, bias } = match &self.method {
            Method::Ridge(fit) => fit.probe()?,
            Method::Spreading(graph) => {
                graph.fit(self.examples, &(0..self.examples.classes.len()).collect_vec())?
            }
        };
        // Their quotient may be too large for a float32.
        weight /= self.length;
        weight *= sharpness;
        Ok(Classifier {
            weight,
            bias: bias * sharpness,
        })
    }
}

/// Returns a fold for each image. Each class fills the folds from the first on, so that a fold takes from all classes alike.
pub fn even_folds(classes: &[u32]) -> Vec<usize> {
    let mut n_seen = HashMap::new();
    let mut folds = Vec::new();
    for class in classes {
        let n_before = n_seen.entry(class).or_insert(0);
        folds.push(*n_before % N_FOLDS);
        *n_before += 1;
    }
    folds
}
