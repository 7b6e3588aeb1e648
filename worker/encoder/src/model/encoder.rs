//! The forward pass of every encoder: an interpreter of its graphs.
//!
//! All shapes were checked, so no operator fails here. BatchNorm layers go through [`Normalise`], which lets one graph serve student,
//! teacher and evaluation.

mod branches;
mod operators;
mod plan;

use std::collections::HashMap;
use std::sync::Arc;

use m2t_common::network::Network;
use m2t_common::network::graph::{Graph, Op, Size, Unary, signed};
use m2t_common::recipe::CpuKernels;
use m2t_torch::norm::{Affine, Epilogue};
use m2t_torch::stream::upload_tensor;
use m2t_weights::snapshot::NamedBytes;
use parking_lot::Mutex;
use tch::{Device, Kind, Tensor};

use super::norm::Normalise;
use crate::progress;
use operators::Arithmetic;
use plan::{Action, Ending, FusedNorm, Plan};

#[derive(Debug)]
pub struct GraphEncoder {
    network: Arc<Network>,
    kernels: CpuKernels,
    is_batch_invariant: bool,
    computes_map: bool,
    plans: Mutex<HashMap<PlanKey, Arc<Plan>>>,
    /// Frozen tensors, constants and indices are uploaded once.
    constants: Mutex<HashMap<ConstantKey, Tensor>>,
}

#[derive(Debug)]
pub struct Encoded {
    /// [B, d].
    pub features: Tensor,
    /// Its parts, [B, H, W, C] each. Only an encoder [with a map](GraphEncoder::with_map) has any.
    pub map: Vec<Tensor>,
}

/// What a student leaves out in a pass.
#[derive(Debug, Default)]
pub struct Dropped {
    /// The patches that a ViT sees of each image, [B, n], numbered row by row. They are on the device.
    pub kept_patches: Option<Tensor>,
    /// The factors on the [`Graph::residual_branches`] of each image, [B, branches]. They are on the host.
    pub factors: Option<Tensor>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct PlanKey {
    size: Size,
    n_kept_patches: Option<i64>,
    device: Device,
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct ConstantKey {
    plan: PlanKey,
    node: usize,
    kind: Kind,
}

impl GraphEncoder {
    pub fn new(network: Arc<Network>, kernels: CpuKernels) -> Self {
        Self {
            network,
            kernels,
            is_batch_invariant: false,
            computes_map: false,
            plans: Mutex::default(),
            constants: Mutex::default(),
        }
    }

    pub fn network(&self) -> &Arc<Network> {
        &self.network
    }

    /// With m2t's kernels, no bit of a ViT's features then depends on the other images of the batch.
    #[must_use]
    pub fn batch_invariant(self) -> Self {
        Self {
            is_batch_invariant: self.kernels != CpuKernels::Libtorch,
            ..self
        }
    }

    pub fn has_own_kernels(&self, images: &Tensor) -> bool {
        kernels_on(images.device(), self.kernels) == CpuKernels::M2t2
    }

    /// Returns the same encoder for passes that also give the feature map. Their features may round differently.
    #[must_use]
    pub fn with_map(&self) -> Self {
        Self {
            computes_map: true,
            is_batch_invariant: self.is_batch_invariant,
            ..Self::new(Arc::clone(&self.network), self.kernels)
        }
    }

    /// Maps images [B, 3, H, W] of an admitted size to features [B, d] of the same type.
    pub fn forward(&self, images: &Tensor, weights: &[Tensor], norm: &mut impl Normalise) -> Tensor {
        self.encode(images, weights, norm).features
    }

    pub fn encode(&self, images: &Tensor, weights: &[Tensor], norm: &mut impl Normalise) -> Encoded {
        self.encode_dropping(images, &Dropped::default(), weights, norm)
    }

    /// An encoder with a map needs all patches.
    pub fn encode_dropping(
        &self,
        images: &Tensor,
        dropped: &Dropped,
        weights: &[Tensor],
        norm: &mut impl Normalise,
    ) -> Encoded {
        let size = images.size();
        let kernels = kernels_on(images.device(), self.kernels);
        let key = PlanKey {
            size: Size {
                height: size[2] as u32,
                width: size[3] as u32,
            },
            n_kept_patches: dropped.kept_patches.as_ref().map(|kept| kept.size()[1]),
            device: images.device(),
        };
        let plan = self.plan(key);
        let graph = &plan.graph;
        let map = graph.map.iter().filter(|_| self.computes_map);
        if size[0] == 0 {
            let empty = |node: usize| images.reshape([&[0], &graph.nodes[node].shape[1..]].concat());
            return Encoded {
                features: empty(graph.nodes.len() - 1),
                map: map.map(|part| empty(part.node)).collect(),
            };
        }

        let of_all = Arithmetic::new(images, kernels);
        let _first = progress::first_time(images.device(), ("encoder", size, images.kind()));
        let mut values = Vec::from_iter(graph.nodes.iter().map(|_| None));
        let branches = dropped
            .factors
            .as_ref()
            .map(|factors| plan.branches.dropped(graph, factors, images));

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

            let mut arithmetic = of_all;
            if let Some(branches) = &branches {
                if let Some(sum) = branches.sum(step.node, &inputs) {
                    values[step.node] = Some(sum);
                    continue;
                }
                arithmetic.n_images = branches
                    .enter(step.node, &step.inputs, &mut inputs)
                    .unwrap_or(of_all.n_images);
            }

            values[step.node] = Some(match &step.action {
                Action::Images => images.shallow_clone(),
                Action::Parameter(id) => arithmetic.compute(op, &weights[id.0..=id.0]),
                Action::Compute => {
                    inputs.extend(match op {
                        Op::KeptPatches { .. } => dropped.kept_patches.as_ref().map(Tensor::shallow_clone),
                        _ => self.constant(graph, step.node, key, arithmetic.wide),
                    });
                    if self.is_batch_invariant {
                        arithmetic.compute_by_image(op, &inputs)
                    } else {
                        arithmetic.compute(op, &inputs)
                    }
                }
                Action::Norm(fused) => normalise(*fused, inputs, arithmetic, norm),
                Action::GeluLinear => arithmetic.gelu_linear(&inputs),
                Action::NarrowLayerNorm { epsilon } => arithmetic.narrow_layer_norm(&inputs, *epsilon),
                Action::NarrowMatmul => arithmetic.narrow_matmul(&inputs),
                Action::Linears { layers } => {
                    let n_operands = layers.iter().map(|&layer| graph.nodes[layer].inputs.len() - 1);
                    for (&node, output) in layers.iter().zip(arithmetic.linears(&inputs, n_operands)) {
                        values[node] = Some(output);
                    }
                    continue;
                }
                Action::Split { dim, lengths, parts } => {
                    for (&node, part) in parts.iter().zip(inputs[0].split_with_sizes(lengths, *dim)) {
                        values[node] = Some(part);
                    }
                    continue;
                }
            });
            progress::made();
        }

        let output = |node: usize| {
            let value = values[node].as_ref().expect("no step frees an output");
            value.to_kind(images.kind()).contiguous()
        };
        Encoded {
            features: output(graph.nodes.len() - 1),
            map: map.map(|part| output(part.node)).collect(),
        }
    }

    fn plan(&self, key: PlanKey) -> Arc<Plan> {
        let graph = || match key.n_kept_patches {
            Some(n) => self.network.graph_of_patches(key.size.height, n),
            None if self.computes_map => self.network.graph_with_map(key.size),
            None => self.network.graph(key.size.height),
        };
        let make = || Arc::new(Plan::of(&self.network, graph(), key.device));
        Arc::clone(self.plans.lock().entry(key).or_insert_with(make))
    }

    /// Returns the operand that a node does not get from other nodes, if it has one.
    fn constant(&self, graph: &Graph, node: usize, plan: PlanKey, kind: Kind) -> Option<Tensor> {
        let key = ConstantKey { plan, node, kind };
        if let Some(known) = self.constants.lock().get(&key) {
            return Some(known.shallow_clone());
        }

        let input = || &graph.nodes[graph.nodes[node].inputs[0]];
        let table = || Some(tensor_of(graph.constants.get(input().tensor_name()?)?));
        let on_host = match &graph.nodes[node].op {
            Op::Tensor { name, .. } => tensor_of(&self.network.fixed_tensor(graph, name)?).to_kind(kind),
            // Rotary positions are rounded once, from float64.
            Op::Unary(Unary::Sin) => table()?.sin().to_kind(kind),
            Op::Unary(Unary::Cos) => table()?.cos().to_kind(kind),
            Op::Resize { sides, method } => {
                tensor_of(&method.matrix(input().shape[2], sides[0])).to_kind(kind)
            }
            Op::Take { indices, .. } => Tensor::from_slice(&signed(indices)),
            _ => return None,
        };
        let constant = upload_tensor(&on_host, plan.device);
        self.constants.lock().insert(key, constant.shallow_clone());
        Some(constant)
    }
}

/// Returns the kernels that compute on a device, if the recipe asks for `of_cpus`.
pub fn kernels_on(device: Device, of_cpus: CpuKernels) -> CpuKernels {
    if device.is_cuda() {
        CpuKernels::Libtorch
    } else {
        of_cpus
    }
}

/// `floats` are float32 or float64.
pub fn tensor_of(floats: &NamedBytes) -> Tensor {
    let kind = if floats.dtype == safetensors::Dtype::F64 {
        Kind::Double
    } else {
        Kind::Float
    };
    let size = Vec::from_iter(floats.shape.iter().map(|&side| side as i64));
    Tensor::from_data_size(&floats.bytes, &size, kind)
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
