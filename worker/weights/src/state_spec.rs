//! What the state of a recipe consists of.

use std::sync::Arc;

use m2t_common::network::heads::{Classifier, Heads};
use m2t_common::network::layout::{LayoutPrefix, ParameterLayout};
use m2t_common::network::{DEFINITION, Network};
use m2t_common::recipe::{Dtype, Recipe};

use crate::snapshot::{NamedBytes, Snapshot, SnapshotError};

#[derive(Clone, Debug)]
pub struct StateSpec {
    /// Of what is trained.
    pub layout: ParameterLayout,
    /// The part that the teacher shares, if any.
    pub teacher: LayoutPrefix,
    /// The encoder, which comes first; empty if the layout is that of a linear head.
    pub encoder: LayoutPrefix,
    /// Names of the optimizer's buffers, which have the layout of the parameters.
    pub buffers: &'static [&'static str],
    /// Whether the state has a loss scale, as that of a run in float16 does.
    pub has_loss_scale: bool,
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
            buffers: recipe.training.optimizer.buffers(),
            has_loss_scale: recipe.training.dtype == Dtype::Float16,
            network: None,
        };
        if let Some(linear) = &recipe.training.linear {
            spec.layout = Classifier::new(&recipe.model, linear.classes).layout;
            return Ok(Arc::new(spec));
        }

        let network = Network::built_in(&recipe.model)
            .or(backbone.cloned())
            .ok_or(NoBackbone)?;
        let heads = Heads::new(&recipe.model, network.layout.clone());
        Ok(Arc::new(Self {
            layout: if recipe.method().has_momentum_teacher() {
                heads.layout
            } else {
                heads.without_predictor
            },
            teacher: heads.teacher,
            encoder: heads.encoder,
            network: Some(network),
            ..spec
        }))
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
