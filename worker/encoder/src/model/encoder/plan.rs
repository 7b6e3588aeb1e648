//! Turns a graph into the steps of the interpreter: it fuses nodes, and finds where each value can be freed.

mod products;
mod pruning;

use std::collections::{BTreeMap, BTreeSet};

use m2t_common::network::Network;
use m2t_common::network::graph::{Binary, Graph, Op, Unary};
use m2t_common::network::layout::{NormId, ParameterId};

use super::branches::Branches;

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) graph: Graph,
    pub(super) steps: Vec<Step>,
    pub(super) branches: Branches,
}

#[derive(Debug)]
pub(super) struct Step {
    /// The node whose value it gives.
    pub(super) node: usize,
    pub(super) action: Action,
    pub(super) inputs: Vec<usize>,
    /// The inputs that no later step needs.
    pub(super) last_uses: Vec<usize>,
}

#[derive(Debug)]
pub(super) enum Action {
    Images,
    Parameter(ParameterId),
    /// Applies the node's operator.
    Compute,
    Norm(FusedNorm),
    /// A linear layer with the GELU before it.
    GeluLinear,
    /// Gives the values of several linear layers with one input, such as query, key and value, from one product. It takes that input,
    /// and then the weight and any bias of each.
    Linears {
        layers: Vec<usize>,
    },
    /// A LayerNorm that only products read, and whose output therefore has their type.
    NarrowLayerNorm {
        epsilon: f64,
    },
    /// A matrix product that narrows both factors, as autocast does.
    NarrowMatmul,
    /// Gives the values of several slices that cover their input. Its backward pass is one concatenation, where each slice would fill
    /// a tensor of the whole size.
    Split {
        dim: i64,
        lengths: Vec<i64>,
        parts: Vec<usize>,
    },
}

#[derive(Clone, Copy, Debug)]
pub(super) struct FusedNorm {
    pub(super) layer: NormId,
    pub(super) ending: Ending,
    /// Whether nothing else reads the memory of its input.
    pub(super) owns_input: bool,
}

/// What a norm computes in the same pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    Nothing,
    Relu,
    Silu,
    HardSwish,
    Add,
    AddRelu,
}

struct Planner<'a> {
    graph: &'a Graph,
    users: Vec<Vec<usize>>,
    /// The nodes that are a part of a step already.
    fused: BTreeSet<usize>,
    /// The values and dimensions whose slices have been examined. Once is enough, and keeps planning linear.
    sliced: BTreeSet<(usize, u8)>,
    /// The fused norms of GPUs lack it, so it would cost them the whole layer.
    fuses_hard_swish: bool,
}

impl Plan {
    pub(super) fn of(network: &Network, graph: Graph, device: tch::Device) -> Self {
        let graph = pruning::without_unread_tokens(graph);

        let layout = &network.layout;
        let start = network.prefix().len();
        let names = layout.parameters.iter().map(|parameter| &parameter.name[start..]);
        let parameters: BTreeMap<&str, usize> = names.zip(0..).collect();
        let norms: BTreeMap<&str, usize> = layout
            .norms
            .iter()
            .map(|norm| &norm.name[start..])
            .zip(0..)
            .collect();

        let mut planner = Planner {
            graph: &graph,
            users: graph.users(),
            fused: BTreeSet::new(),
            sliced: BTreeSet::new(),
            fuses_hard_swish: !device.is_cuda(),
        };

        let mut steps = Vec::new();
        for (number, node) in graph.nodes.iter().enumerate() {
            let action = match &node.op {
                _ if planner.fused.contains(&number) => continue,
                Op::BatchNorm { name, .. } => {
                    steps.push(planner.fuse_norm(number, NormId(norms[name.as_str()])));
                    continue;
                }
                Op::Images => Action::Images,
                Op::Tensor { name, .. } => parameters
                    .get(name.as_str())
                    .map_or(Action::Compute, |&id| Action::Parameter(ParameterId(id))),
                &Op::Slice { dim, step: 1, .. } => planner
                    .fuse_slices(node.inputs[0], dim)
                    .unwrap_or(Action::Compute),
                _ => Action::Compute,
            };
            steps.push(Step {
                node: number,
                action,
                inputs: node.inputs.clone(),
                last_uses: Vec::new(),
            });
        }

        // A fused norm runs in the place of its last node, where its residual exists.
        steps.sort_by_key(|step| step.node);
        steps = products::fuse(&graph, &planner.users, steps);

        let mut needed = BTreeSet::new();
        for step in steps.iter_mut().rev() {
            for &input in &step.inputs {
                if needed.insert(input) {
                    step.last_uses.push(input);
                }
            }
        }

        let branches = Branches::of(&graph, &planner.users);
        Self {
            graph,
            steps,
            branches,
        }
    }
}

impl Planner<'_> {
    fn fuse_norm(&mut self, norm: usize, layer: NormId) -> Step {
        let nodes = &self.graph.nodes;
        let mut inputs = nodes[norm].inputs.clone();
        let mut last = norm;
        let mut ending = Ending::Nothing;

        while let [next] = self.users[last][..]
            && !self.fused.contains(&next)
        {
            let others = nodes[next].inputs.iter().copied().filter(|input| *input != last);
            ending = match (ending, &nodes[next].op) {
                (Ending::Nothing, Op::Unary(Unary::Relu)) => Ending::Relu,
                (Ending::Nothing, Op::Unary(Unary::Silu)) => Ending::Silu,
                (Ending::Nothing, Op::Unary(Unary::Hardswish)) if self.fuses_hard_swish => Ending::HardSwish,
                (Ending::Nothing, Op::Binary(Binary::Add)) if self.may_add(norm, next) => Ending::Add,
                (Ending::Add, Op::Unary(Unary::Relu)) => Ending::AddRelu,
                _ => break,
            };

            inputs.extend(others);
            self.fused.insert(next);
            last = next;
        }

        let is_fresh = matches!(nodes[inputs[0]].op, Op::Conv2d(_) | Op::Linear);
        let fused = FusedNorm {
            layer,
            ending,
            owns_input: is_fresh && self.users[inputs[0]].len() == 1,
        };
        Step {
            node: last,
            action: Action::Norm(fused),
            inputs,
            last_uses: Vec::new(),
        }
    }

    /// Of two norms whose outputs are added, that of the first operand adds the other.
    fn may_add(&self, norm: usize, sum: usize) -> bool {
        let nodes = &self.graph.nodes;
        let operands = &nodes[sum].inputs;
        let has_same_shapes = operands
            .iter()
            .all(|&operand| nodes[operand].shape == nodes[norm].shape);
        let gives_way = operands[0] > norm && matches!(nodes[operands[0]].op, Op::BatchNorm { .. });
        has_same_shapes && !gives_way
    }

    /// Returns `None` unless the slices of `whole` along a dimension cover it exactly once.
    fn fuse_slices(&mut self, whole: usize, along: u8) -> Option<Action> {
        if !self.sliced.insert((whole, along)) {
            return None;
        }

        let mut ranges = BTreeSet::new();
        for &user in &self.users[whole] {
            if let Op::Slice {
                dim,
                start,
                end,
                step: 1,
            } = self.graph.nodes[user].op
                && dim == along
            {
                ranges.insert((i64::from(start), i64::from(end), user));
            }
        }

        let covered = ranges
            .iter()
            .try_fold(0, |reached, &(start, end, _)| (start == reached).then_some(end))?;
        if covered != self.graph.nodes[whole].shape[usize::from(along)] {
            return None;
        }

        let (lengths, parts): (_, Vec<usize>) = ranges
            .into_iter()
            .map(|(start, end, node)| (end - start, node))
            .unzip();
        self.fused.extend(&parts);
        Some(Action::Split {
            dim: along.into(),
            lengths,
            parts,
        })
    }
}
