//! The encoder of a backbone file: an interpreter of its graphs.
//!
//! The reader has checked all shapes, so no operator fails here. BatchNorm layers go through [`Normalise`] like those of the built-in
//! networks, which lets one graph serve student, teacher and evaluation.

mod operators;
mod plan;

use std::collections::HashMap;
use std::sync::Arc;

use m2t_common::recipe::CpuKernels;
use m2t_torch::norm::{Affine, Epilogue};
use m2t_torch::stream::upload_tensor;
use m2t_weights::backbone::Backbone;
use m2t_weights::backbone::graph::{Graph, Op};
use parking_lot::Mutex;
use tch::{Device, Kind, Tensor};

use super::encoder::kernels_on;
use super::norm::Normalise;
use crate::progress;
use operators::Arithmetic;
use plan::{Action, Ending, FusedNorm, Plan};

#[derive(Debug)]
pub(super) struct GraphEncoder {
    backbone: Arc<Backbone>,
    kernels: CpuKernels,
    /// One per graph.
    plans: Vec<Plan>,
    /// Frozen tensors, constants and indices are uploaded once.
    constants: Mutex<HashMap<ConstantKey, Tensor>>,
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct ConstantKey {
    pixels: u32,
    node: usize,
    device: Device,
    kind: Kind,
}

impl GraphEncoder {
    pub(super) fn new(backbone: Arc<Backbone>, kernels: CpuKernels) -> Self {
        Self {
            plans: backbone
                .graphs
                .iter()
                .map(|graph| Plan::of(graph, &backbone.layout))
                .collect(),
            backbone,
            kernels,
            constants: Mutex::default(),
        }
    }

    /// Maps images [B, 3, H, W] of an admitted size to features [B, d] of the same type.
    pub(super) fn forward(&self, images: &Tensor, weights: &[Tensor], norm: &mut impl Normalise) -> Tensor {
        let size = images.size();
        let mut graphs = self.backbone.graphs.iter().zip(&self.plans);
        let (graph, plan) = graphs
            .find(|(graph, _)| size[2..] == [i64::from(graph.pixels); 2])
            .expect("recipes and options admit only the sizes of the backbone");
        if size[0] == 0 {
            return images.reshape([0, self.backbone.summary.width.into()]);
        }

        let arithmetic = Arithmetic::new(images, kernels_on(images.device(), self.kernels));
        let _first = progress::first_time(images.device(), ("backbone", size, images.kind()));
        let mut values = Vec::from_iter(graph.nodes.iter().map(|_| None));

        for step in &plan.steps {
            let op = &graph.nodes[step.node].op;
            let inputs = step
                .inputs
                .iter()
                .map(|&input| values[input].as_ref().map(Tensor::shallow_clone));
            let mut inputs: Vec<Tensor> = inputs
                .collect::<Option<_>>()
                .expect("a value lives until its last use");
            for &node in &step.last_uses {
                values[node] = None;
            }

            values[step.node] = Some(match &step.action {
                Action::Images => images.shallow_clone(),
                Action::Parameter(id) => arithmetic.compute(op, &weights[id.0..=id.0]),
                Action::Compute => {
                    inputs.extend(self.constant(graph, step.node, images.device(), arithmetic.wide));
                    arithmetic.compute(op, &inputs)
                }
                Action::Norm(fused) => normalise(*fused, inputs, arithmetic, norm),
                Action::Split { dim, lengths, parts } => {
                    for (&node, part) in parts.iter().zip(inputs[0].split_with_sizes(lengths, *dim)) {
                        values[node] = Some(part);
                    }
                    continue;
                }
            });
            progress::made();
        }

        let features = values.pop().flatten().expect("the last node gives the features");
        // A copy, because the view of a class token would keep all tokens in memory.
        features.to_kind(images.kind()).contiguous().copy()
    }

    /// Returns the operand that a node does not get from other nodes, if it has one.
    fn constant(&self, graph: &Graph, node: usize, device: Device, kind: Kind) -> Option<Tensor> {
        let key = ConstantKey {
            pixels: graph.pixels,
            node,
            device,
            kind,
        };
        if let Some(known) = self.constants.lock().get(&key) {
            return Some(known.shallow_clone());
        }

        let on_host = match &graph.nodes[node].op {
            Op::Tensor { name, .. } => {
                let stored = self.backbone.fixed_tensor(name)?;
                let shape = Vec::from_iter(stored.shape.iter().map(|&side| side as i64));
                Tensor::from_data_size(&stored.bytes, &shape, Kind::Double).to_kind(kind)
            }
            Op::Take { indices, .. } => {
                Tensor::from_slice(&Vec::from_iter(indices.iter().copied().map(i64::from)))
            }
            _ => return None,
        };
        let constant = upload_tensor(&on_host, device);
        self.constants.lock().insert(key, constant.shallow_clone());
        Some(constant)
    }
}

/// `inputs` are x, then weight and bias if the layer has them, then the residual if it adds one.
fn normalise(
    fused: FusedNorm,
    inputs: Vec<Tensor>,
    arithmetic: Arithmetic,
    norm: &mut impl Normalise,
) -> Tensor {
    let mut inputs = inputs.into_iter();
    let mut x = inputs.next().expect("a norm has an input");
    // A norm without a backward pass overwrites its input.
    if !fused.owns_input && !x.requires_grad() {
        x = x.copy();
    }

    let mut residual = || {
        inputs
            .next_back()
            .expect("an addition has two inputs")
            .to_kind(x.kind())
    };
    let epilogue = match fused.ending {
        Ending::Nothing => Epilogue::Nothing,
        Ending::Relu => Epilogue::Relu,
        Ending::Silu => Epilogue::Silu,
        Ending::HardSwish => Epilogue::HardSwish,
        Ending::Add => Epilogue::Add(&residual()),
        Ending::AddRelu => Epilogue::AddRelu(&residual()),
    };

    let [weight, bias] = &[1, 0].map(|neutral| match inputs.next() {
        Some(own) => own.to_kind(arithmetic.wide),
        None => Tensor::full([x.size()[1]], neutral, (arithmetic.wide, x.device())),
    });
    norm.normalise(fused.layer, x, Affine { weight, bias }, epilogue)
}
