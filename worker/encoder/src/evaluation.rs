//! Evaluates encoders on labelled images, on all devices of a group together.
//!
//! An [`Evaluator`] is a labelled set under a [`Protocol`](m2t_common::quality::evaluation::Protocol), and
//! [`Evaluator::evaluate`] is the one way from an encoder to a result. A run calls it with its group, and a command with one
//! device. The labels are [`classes`] or [`masks`].
//!
//! An evaluation never changes the state, and no result depends on the placement.

pub mod accuracy;
pub mod classes;
mod classifiers;
pub mod duplicates;
pub mod grouping;
mod logistic;
pub mod masks;
pub mod measures;
pub mod neighbours;
pub mod probe;

use std::time::Instant;

use anyhow::anyhow;
use itertools::Itertools;
use m2t_common::quality::evaluation::EvaluationLine;
use m2t_common::recipe::EncoderKind;
use m2t_torch::collective::{Collective, ReduceOp};

use crate::embedding::{Embedder, Pass, PassError};
use classes::ClassEvaluator;
use masks::MaskEvaluator;

#[derive(Clone)]
pub enum Evaluator {
    Classes(Box<ClassEvaluator>),
    Masks(Box<MaskEvaluator>),
}

/// An encoder, with what its results call it.
pub type Candidate<'a> = (EncoderKind, &'a dyn Embedder);

impl Evaluator {
    /// Returns the results of each of the `candidates`, which see images alike. Every device of the group must call this.
    pub fn evaluate(
        &self,
        candidates: &[Candidate<'_>],
        pass: Pass<'_>,
    ) -> Result<Vec<EvaluationLine>, PassError> {
        let began = Instant::now();
        let encoders = Vec::from_iter(candidates.iter().map(|(_, encoder)| *encoder));
        let results: Vec<Vec<EvaluationLine>> = match self {
            Self::Classes(classes) => classes.evaluate(&encoders, pass)?,
            Self::Masks(masks) => {
                let predict = |encoder| Ok::<_, PassError>(vec![masks.predict(encoder, pass, |_, _| {})?]);
                encoders.into_iter().map(predict).try_collect()?
            }
        };

        let mut all = Vec::new();
        for ((kind, encoder), lines) in candidates.iter().zip(results) {
            all.extend(lines.into_iter().map(|line| EvaluationLine {
                encoder: *kind,
                pixels: Some(encoder.view().pixels),
                seconds: began.elapsed().as_secs_f64(),
                ..line
            }));
        }
        Ok(all)
    }

    /// Returns the most passes over images that [`Self::evaluate`] makes for one candidate.
    pub fn n_passes(&self) -> u64 {
        self.classes().map_or(2, ClassEvaluator::n_passes)
    }

    pub fn classes(&self) -> Option<&ClassEvaluator> {
        match self {
            Self::Classes(classes) => Some(classes),
            Self::Masks(_) => None,
        }
    }

    /// Fails on all devices of the group unless all have `opened` the same images.
    pub fn agreed<'a>(
        opened: &'a anyhow::Result<Self>,
        group: &dyn Collective,
    ) -> Result<&'a Self, PassError> {
        let own = match opened {
            Ok(Self::Classes(classes)) => classes.fingerprint(),
            Ok(Self::Masks(masks)) => masks.fingerprint(),
            Err(_) => 0,
        };
        let are_same = group.combine(&[own, -own], ReduceOp::Max)? == [own, -own];

        let images = match opened {
            Ok(evaluator) if are_same => return Ok(evaluator),
            Ok(Self::Classes(classes)) => format!(
                "held-out images of the machines differ (here: {} in {})",
                classes.held_out.n_images(),
                classes.held_out.root().display()
            ),
            Ok(Self::Masks(_)) => "annotated images of the machines differ".to_owned(),
            Err(error) => return Err(PassError::Failed(anyhow!("{error:#}"))),
        };
        Err(PassError::Failed(anyhow!(
            "the {images}; give every machine the same folder"
        )))
    }
}

impl From<ClassEvaluator> for Evaluator {
    fn from(classes: ClassEvaluator) -> Self {
        Self::Classes(Box::new(classes))
    }
}

impl From<MaskEvaluator> for Evaluator {
    fn from(masks: MaskEvaluator) -> Self {
        Self::Masks(Box::new(masks))
    }
}

#[cfg(test)]
mod fixtures;
#[cfg(test)]
mod tests;
