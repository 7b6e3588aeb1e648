//! What the state of a recipe consists of.

use std::ops::Range;
use std::sync::Arc;

use m2t_common::network::heads::{Classifier, ClassifierGrid, Heads};
use m2t_common::network::layout::{LayoutPrefix, ParameterLayout, ParameterRole};
use m2t_common::network::{DEFINITION, Network};
use m2t_common::recipe::{Distillation, Dtype, EncoderStatistics, GridHead, LinearHead, Recipe, WarmStart};

use crate::snapshot::{NamedBytes, Snapshot, SnapshotError};

#[derive(Clone, Debug)]
pub struct StateSpec {
    /// Of the student.
    pub layout: ParameterLayout,
    /// The part that the teacher shares, if any.
    pub teacher: LayoutPrefix,
    /// The encoder, which comes first; empty if the layout is that of a linear head.
    pub encoder: LayoutPrefix,
    /// The frozen first layers, if the recipe omits them from [`Self::trained`].
    pub omitted: LayoutPrefix,
    /// The layout of gradients and of the optimizer's buffers.
    pub trained: ParameterLayout,
    /// The end of each head of a grid, and its share of the learning rate.
    pub grid: Vec<(LayoutPrefix, f64)>,
    /// Names of the optimizer's buffers.
    pub buffers: &'static [&'static str],
    /// Whether the state has a loss scale, as that of a run in float16 does.
    pub has_loss_scale: bool,
    /// The parameters of a user's loss, which end the layout.
    pub loss_parameters: Range<usize>,
    /// The layout of its buffers.
    pub loss_buffers: ParameterLayout,
    /// `None` for a linear head.
    pub network: Option<Arc<Network>>,
}

#[derive(Debug, thiserror::Error)]
#[error("the run has no checkpoint with its backbone; give the backbone file with --init")]
pub struct NoBackbone;

impl StateSpec {
    /// A recipe that does not describe its encoder itself needs its `backbone`.
    pub fn of(recipe: &Recipe, backbone: Option<&Arc<Network>>) -> Result<Arc<Self>, NoBackbone> {
        let nothing = ParameterLayout::default().prefix();
        let mut spec = Self {
            layout: ParameterLayout::default(),
            teacher: nothing,
            encoder: nothing,
            omitted: nothing,
            trained: ParameterLayout::default(),
            grid: Vec::new(),
            buffers: recipe.training.optimizer.buffers(),
            has_loss_scale: recipe.training.dtype == Dtype::Float16,
            loss_parameters: 0..0,
            loss_buffers: ParameterLayout::default(),
            network: None,
        };
        if let Some(linear) = &recipe.training.linear {
            if linear.is_grid() {
                let grid = grid_of(recipe, linear);
                let heads = grid.heads.iter().zip(linear.heads());
                spec.grid = heads.map(|((_, end), head)| (*end, head.rate)).collect();
                spec.layout = grid.layout;
            } else {
                spec.layout = Classifier::new(&recipe.model, linear.classes).layout;
            }
            spec.trained = spec.layout.clone();
            return Ok(Arc::new(spec));
        }

        let network = Network::built_in(&recipe.model)
            .or(backbone.cloned())
            .ok_or(NoBackbone)?;
        let heads = heads_of(recipe, &network);
        spec.layout = if recipe.has_predictor() {
            heads.layout
        } else {
            heads.without_predictor
        };
        let n_of_networks = spec.layout.parameters.len();
        for tensor in recipe.loss_state() {
            let layout = if tensor.is_parameter {
                &mut spec.layout
            } else {
                &mut spec.loss_buffers
            };
            layout.parameter(tensor.name, &tensor.shape, ParameterRole::Other);
        }
        spec.loss_parameters = n_of_networks..spec.layout.parameters.len();
        spec.teacher = heads.teacher;
        spec.encoder = heads.encoder;
        spec.network = Some(network);

        let warm_start = &recipe.training.warm_start;
        if !warm_start.stores_frozen_state {
            spec.omitted = spec.first_layers(warm_start);
        }
        spec.trained = spec.layout.after(spec.omitted);
        Ok(Arc::new(spec))
    }

    /// Returns the parameters that `frozen_share` keeps from training.
    pub fn first_layers(&self, warm_start: &WarmStart) -> LayoutPrefix {
        self.layout
            .within((warm_start.frozen_share * self.encoder.n_elements as f64) as i64)
    }

    /// Returns the first layers, whose statistics stay fixed: the encoder, or none.
    pub fn with_fixed_statistics(&self, warm_start: &WarmStart) -> LayoutPrefix {
        match warm_start.encoder_statistics {
            EncoderStatistics::Fixed => self.encoder,
            EncoderStatistics::Batch | EncoderStatistics::Matched => ParameterLayout::default().prefix(),
        }
    }

    pub fn of_snapshot(recipe: &Recipe, snapshot: &Snapshot) -> Result<Arc<Self>, SnapshotError> {
        let definition = snapshot.tensors.get(DEFINITION);
        let backbone = definition.and_then(|definition| Network::from_definition(&definition.bytes).ok());
        Self::of(recipe, backbone.as_ref()).map_err(|NoBackbone| SnapshotError::Missing {
            name: DEFINITION.to_owned(),
        })
    }

    /// Returns the tensor [`DEFINITION`], if the state has it.
    pub fn definition(&self) -> Option<&Arc<NamedBytes>> {
        self.network.as_ref()?.definition.as_ref()
    }
}

/// Returns the heads with which a recipe trains `network`.
pub fn heads_of(recipe: &Recipe, network: &Network) -> Heads {
    let map = if recipe.has_patch_loss() {
        network.map_shapes(recipe.training.pixels)
    } else {
        Vec::new()
    };
    let layout = network.layout.clone();
    let mut heads = Heads::with_patches(&recipe.model, layout, &map, Distillation::PATCH_WIDTH);

    for group in &recipe.view_groups()[1..] {
        heads.add_predictor(&recipe.model, &group.kind.to_string());
    }
    heads
}

pub fn grid_of(recipe: &Recipe, linear: &LinearHead) -> ClassifierGrid {
    let width = |head: GridHead| recipe.model.feature_width() * (1 + i64::from(head.has_patches));
    ClassifierGrid::new(&Vec::from_iter(linear.heads().map(width)), linear.classes)
}
