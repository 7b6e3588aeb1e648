//! Turns a graph into the steps of the interpreter: it fuses nodes, and finds where each value can be freed.

use std::collections::{BTreeMap, BTreeSet};

use m2t_weights::backbone::PREFIX;
use m2t_weights::backbone::graph::{Binary, Graph, Op, Unary};
use m2t_weights::layout::{NormId, ParameterId, ParameterLayout};

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) steps: Vec<Step>,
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
    n_norms: usize,
}

impl Plan {
    pub(super) fn of(graph: &Graph, layout: &ParameterLayout) -> Self {
        let names = layout
            .parameters
            .iter()
            .map(|parameter| &parameter.name[PREFIX.len()..]);
        let parameters: BTreeMap<&str, usize> = names.zip(0..).collect();
        let mut planner = Planner {
            graph,
            users: graph.users(),
            fused: BTreeSet::new(),
            n_norms: 0,
        };

        let mut steps = Vec::new();
        for (number, node) in graph.nodes.iter().enumerate() {
            let action = match &node.op {
                _ if planner.fused.contains(&number) => continue,
                Op::BatchNorm { .. } => {
                    steps.push(planner.fuse_norm(number));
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
        let mut needed = BTreeSet::new();
        for step in steps.iter_mut().rev() {
            for &input in &step.inputs {
                if needed.insert(input) {
                    step.last_uses.push(input);
                }
            }
        }
        Self { steps }
    }
}

impl Planner<'_> {
    /// Call it for the norms in their order, which is that of the layout.
    fn fuse_norm(&mut self, norm: usize) -> Step {
        let nodes = &self.graph.nodes;
        let mut inputs = nodes[norm].inputs.clone();
        let mut last = norm;
        let mut ending = Ending::Nothing;

        while let [next] = self.users[last][..]
            && !self.fused.contains(&next)
        {
            let others = nodes[next].inputs.iter().copied().filter(|input| *input != last);
            let has_same_shape = others
                .clone()
                .all(|other| nodes[other].shape == nodes[norm].shape);
            ending = match (ending, &nodes[next].op) {
                (Ending::Nothing, Op::Unary(Unary::Relu)) => Ending::Relu,
                (Ending::Nothing, Op::Unary(Unary::Silu)) => Ending::Silu,
                (Ending::Nothing, Op::Unary(Unary::Hardswish)) => Ending::HardSwish,
                (Ending::Nothing, Op::Binary(Binary::Add)) if has_same_shape => Ending::Add,
                (Ending::Add, Op::Unary(Unary::Relu)) => Ending::AddRelu,
                _ => break,
            };

            inputs.extend(others);
            self.fused.insert(next);
            last = next;
        }

        let is_fresh = matches!(nodes[inputs[0]].op, Op::Conv2d(_) | Op::Linear);
        let fused = FusedNorm {
            layer: NormId(self.n_norms),
            ending,
            owns_input: is_fresh && self.users[inputs[0]].len() == 1,
        };
        self.n_norms += 1;
        Step {
            node: last,
            action: Action::Norm(fused),
            inputs,
            last_uses: Vec::new(),
        }
    }

    /// Returns `None` unless the slices of `whole` along a dimension cover it exactly once.
    fn fuse_slices(&mut self, whole: usize, along: u8) -> Option<Action> {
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
