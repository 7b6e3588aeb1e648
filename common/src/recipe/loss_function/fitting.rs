//! A user's loss within a recipe: its numbers, the shapes of its state, and the images that it sees.

use serde_json::Number;

use super::{LossFunction, label};
use crate::recipe::{LossKind, LossSees, Method, Recipe, Training, ViewKinds};

/// Of all tensors of a state together, which have 1 GiB in float32.
const MOST_ELEMENTS: f64 = (1 << 28) as f64;
/// The points at which LeJEPA compares each direction with a normal distribution.
const LEJEPA_KNOTS: f64 = 17.0;

/// A parameter or a buffer of a loss.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LossTensor {
    /// In a network, such as `loss.dino.centre`.
    pub name: String,
    pub is_parameter: bool,
    pub shape: Vec<i64>,
}

impl LossTensor {
    pub const PREFIX: &str = "loss.";
}

impl Training {
    /// Returns the user's loss, if the run has one, with the recipe's numbers. The error is a clause about the value of `loss_function`.
    pub fn function(&self) -> Result<Option<LossFunction>, String> {
        if !self.loss.has_program() {
            return Ok(None);
        }
        if self.loss_function.is_empty() {
            return Err("must name a method or a file of m2t.save_loss".to_owned());
        }

        let mut function = LossFunction::parse(&self.loss_function)?;
        for (name, value) in &mut function.keys {
            *value = self.loss_options.get(name).unwrap_or(value).clone();
        }
        Ok(Some(function))
    }

    /// Returns the name and the digest of the user's loss.
    pub fn loss_label(&self) -> String {
        label(&self.loss_function)
    }
}

impl Recipe {
    /// Whether the `n_slices` of a step exchange their outputs, so that the loss sees them all. A single rank is the whole batch as it
    /// is, until `m2t elastic` lets it be cut.
    pub fn gathers_outputs(&self, n_slices: u32) -> bool {
        let training = &self.training;
        let has_slices = n_slices > 1 || training.world > 1 || self.run.elastic;
        let needs_batch = || {
            training
                .function()
                .ok()
                .flatten()
                .is_some_and(|own| own.needs_batch())
        };
        self.loss_sees_batch() && (has_slices || needs_batch())
    }

    /// Whether the loss compares the images of a whole batch with each other.
    pub fn loss_sees_batch(&self) -> bool {
        self.method().kind() != LossKind::Distance && self.training.loss_sees == LossSees::Batch
    }

    /// Returns a size that a loss may depend on, other than its number of images.
    pub fn size_for_loss(&self, name: &str) -> Option<i64> {
        Some(match name {
            "low_dim" => self.model.low_dim.into(),
            "feature_dim" => self.model.feature_width(),
            "views" => self.view_groups().last()?.numbers.end as i64,
            "large_views" => self.training.views.large as i64,
            _ => return None,
        })
    }

    /// Returns the state of the loss, in the order of its file.
    pub fn loss_state(&self) -> Vec<LossTensor> {
        let function = self.training.function().ok().flatten();
        function
            .and_then(|function| self.state_of(&function))
            .unwrap_or_default()
    }

    /// Estimates the elements of the largest tensor of a loss on the whole batch. It scores each view against the large views of all
    /// images, or against prototypes or a queue.
    pub(in crate::recipe) fn n_scores(&self, views: &ViewKinds) -> f64 {
        let batch = f64::from(self.training.batch);
        let of_images = views.large as f64 * batch;
        let state = self.loss_state();
        let of_state = state
            .iter()
            .flat_map(|own| &own.shape)
            .max()
            .map_or(0.0, |side| *side as f64);

        let per_view = match self.method() {
            Method::Dino | Method::Swav => of_state,
            Method::Lejepa => {
                let n_directions = self.training.loss_options.get("n_directions");
                LEJEPA_KNOTS * n_directions.and_then(Number::as_f64).unwrap_or(0.0)
            }
            _ => of_images.max(of_state),
        };
        batch * (views.large + views.small + views.cutout) as f64 * (per_view + f64::from(self.model.low_dim))
    }

    /// Returns `None` if a side is unknown or not positive.
    fn state_of(&self, function: &LossFunction) -> Option<Vec<LossTensor>> {
        let side = |word: &String| {
            let of_key = || function.keys.iter().find(|(name, _)| name == word)?.1.as_i64();
            let side = word
                .parse()
                .ok()
                .or_else(|| self.size_for_loss(word))
                .or_else(of_key);
            side.filter(|side| *side > 0)
        };

        let mut state = Vec::new();
        for tensor in &function.state {
            state.push(LossTensor {
                name: format!("{}{}.{}", LossTensor::PREFIX, function.name, tensor.name),
                is_parameter: tensor.is_parameter,
                shape: tensor.shape.iter().map(side).collect::<Option<_>>()?,
            });
        }
        Some(state)
    }

    /// The error is a clause about the value of `loss_function`.
    pub(in crate::recipe) fn check_function(&self) -> Result<(), String> {
        let Some(function) = self.training.function()? else {
            return Ok(());
        };
        let n_elements = |tensor: &LossTensor| tensor.shape.iter().map(|side| *side as f64).product::<f64>();
        let size = self
            .state_of(&function)
            .map(|state| state.iter().map(n_elements).sum::<f64>());

        let method = self.method();
        let problem = if !method.is_custom() && function.name != method.name() {
            "is another loss than the key `loss` names; leave out one of the two"
        } else if function.needs_batch() && self.training.loss_sees == LossSees::Rank {
            "has state or takes all views, so it needs the whole batch; set loss_sees = \"batch\""
        } else if size.is_none_or(|size| size > MOST_ELEMENTS) {
            "has a state that is empty or larger than 1 GiB; correct its sizes in [loss_options]"
        } else if !method.is_custom() && self.n_scores(&self.training.views) > LossFunction::MOST_ELEMENTS {
            "would have more than 2³⁰ scores in a step; lower the batch, views.small, or the prototypes or directions in [loss_options]"
        } else if function.file.is_none() && function.start.iter().any(|node| node.operator == "stored") {
            "lacks its tensors; save it again"
        } else {
            return Ok(());
        };
        Err(problem.to_owned())
    }
}

impl LossFunction {
    fn needs_batch(&self) -> bool {
        self.takes_all_views() || !self.state.is_empty()
    }
}
