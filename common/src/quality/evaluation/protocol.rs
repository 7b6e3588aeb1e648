//! How an encoder is evaluated. A run and the commands differ only in the [`Protocol`] that they build.

use super::Method;
use crate::recipe::{EvaluationMode, KnnSettings, RunConfig};

#[derive(Clone, Debug)]
pub struct Protocol {
    pub classifier: Classifier,
    /// The most images to learn from, and the most to classify.
    pub limits: Option<[u64; 2]>,
    /// Whether duplicates count like other images.
    pub keeps_duplicates: bool,
    /// Of a cross-validation; 0 for none.
    pub n_folds: u32,
}

#[derive(Clone, Debug)]
pub enum Classifier {
    /// Each of these is fitted to the encoder's features, and gives a result. On masks, only a probe can be.
    Fitted(Vec<FeatureClassifier>),
    /// The encoder ends in a head that this method has trained, so its features are logits.
    Trained(Method),
}

#[derive(Clone, Copy, Debug)]
pub enum FeatureClassifier {
    /// Weighted vote of the nearest training images.
    Knn(KnnSettings),
    /// Ridge regression from features to classes, in closed form. `ridge` is its regularisation λ, as a share of the
    /// mean variance of a feature; by default, cross-validation on the training images chooses it.
    Probe { ridge: Option<f64> },
}

impl FeatureClassifier {
    pub fn method(self) -> Method {
        match self {
            Self::Knn(_) => Method::Knn,
            Self::Probe { .. } => Method::Probe,
        }
    }

    pub fn ridge(self) -> Option<f64> {
        match self {
            Self::Knn(_) => None,
            Self::Probe { ridge } => ridge,
        }
    }
}

impl Protocol {
    /// Returns that of a run's k-NN and probe.
    pub fn of_run(run: &RunConfig) -> Self {
        let probe = FeatureClassifier::Probe { ridge: None };
        Self {
            classifier: Classifier::Fitted(vec![FeatureClassifier::Knn(run.knn_settings()), probe]),
            limits: (run.evaluate == EvaluationMode::Light)
                .then_some([run.light_training_images, run.light_held_out_images]),
            keeps_duplicates: run.keep_duplicates,
            n_folds: run.folds,
        }
    }

    /// Returns that of a head which the run trains by `method`. An online probe is tested on all images.
    pub fn of_head(run: &RunConfig, method: Method) -> Self {
        let usual = Self::of_run(run);
        Self {
            classifier: Classifier::Trained(method),
            limits: usual.limits.filter(|_| method != Method::Online),
            n_folds: 0,
            ..usual
        }
    }

    /// Returns that of a probe on masks, which predicts those of at most `n_held_out` images.
    pub fn of_masks(n_held_out: u64, n_folds: u32) -> Self {
        Self {
            classifier: Classifier::Fitted(vec![FeatureClassifier::Probe { ridge: None }]),
            limits: Some([RunConfig::MOST_MASKS[0], n_held_out]),
            keeps_duplicates: false,
            n_folds,
        }
    }
}
