//! Lays out the parameters and BatchNorm layers of a backbone, in the order of their first use.

use std::collections::{BTreeMap, BTreeSet};

use super::Shapes;
use super::{Graph, Node, Op};
use crate::layout::{PREFIX, ParameterLayout, ParameterRole, STATISTICS};

/// Fails with a clause unless all graphs train exactly these `parameters`, and have the same BatchNorm layers.
pub(crate) fn lay_out(
    graphs: &[Graph],
    parameters: &BTreeSet<String>,
    shapes: &Shapes,
) -> Result<ParameterLayout, String> {
    for graph in graphs {
        let reached = with_gradient(graph);
        if let Some(name) = parameters.iter().find(|name| !reached.contains(name.as_str())) {
            return Err(format!(
                "the parameter {name:?} gets no gradient at {} pixels",
                graph.pixels
            ));
        }
        if !batch_norms(graph).eq(batch_norms(&graphs[0])) {
            return Err(format!(
                "it has other BatchNorm layers at {} pixels",
                graph.pixels
            ));
        }
    }

    let roles = roles(graphs);
    let mut layout = ParameterLayout::default();
    let mut ids = BTreeMap::new();
    for name in graphs[0].nodes.iter().filter_map(Node::tensor_name) {
        if !parameters.contains(name) || ids.contains_key(name) {
            continue;
        }
        if STATISTICS.iter().any(|ending| name.ends_with(ending)) {
            return Err(format!(
                "the parameter {name:?} is named like the statistics of a BatchNorm"
            ));
        }

        let role = roles.get(name).copied().unwrap_or(ParameterRole::Other);
        ids.insert(
            name,
            layout.parameter(format!("{PREFIX}{name}"), &shapes[name], role),
        );
    }

    let mut names = BTreeSet::new();
    for norm in batch_norms(&graphs[0]) {
        let name = norm.name;
        let has_statistics = STATISTICS
            .iter()
            .all(|what| shapes.get(&format!("{name}.{what}")) == Some(&vec![norm.channels]));
        if !has_statistics || !names.insert(name) {
            return Err(format!("the BatchNorm {name:?} has no statistics of its own"));
        }

        let own = |name: Option<&str>| {
            ids.get(name.filter(|name| roles[name] != ParameterRole::Other)?)
                .copied()
        };
        let affine = own(norm.weight).zip(own(norm.bias));
        layout.norm(
            format!("{PREFIX}{name}"),
            norm.channels,
            norm.epsilon,
            affine.map(Into::into),
        );
    }
    Ok(layout)
}

#[derive(PartialEq)]
struct BatchNorm<'a> {
    name: &'a str,
    channels: i64,
    epsilon: f64,
    weight: Option<&'a str>,
    bias: Option<&'a str>,
}

fn batch_norms(graph: &Graph) -> impl Iterator<Item = BatchNorm<'_>> {
    graph.nodes.iter().filter_map(|node| {
        let Op::BatchNorm { name, epsilon } = &node.op else {
            return None;
        };

        let input = |place: usize| graph.nodes[*node.inputs.get(place)?].tensor_name();
        Some(BatchNorm {
            name,
            channels: node.shape[1],
            epsilon: *epsilon,
            weight: input(1),
            bias: input(2),
        })
    })
}

/// Returns the tensors that a backward pass from the features reaches.
fn with_gradient(graph: &Graph) -> BTreeSet<&str> {
    let mut names = BTreeSet::new();
    let mut open = BTreeSet::from([graph.nodes.len() - 1]);
    while let Some(number) = open.pop_last() {
        names.extend(graph.nodes[number].tensor_name());
        open.extend(graph.nodes[number].differentiable_inputs());
    }
    names
}

/// A tensor has a particular role only if every graph uses it once, and in that role.
fn roles(graphs: &[Graph]) -> BTreeMap<&str, ParameterRole> {
    let mut roles = BTreeMap::new();
    for graph in graphs {
        let mut used = BTreeSet::new();
        for node in &graph.nodes {
            for (place, &input) in node.inputs.iter().enumerate() {
                let Some(name) = graph.nodes[input].tensor_name() else {
                    continue;
                };

                let role = role_of_input(&node.op, place);
                let known = roles.entry(name).or_insert(role);
                if !used.insert(name) || *known != role {
                    *known = ParameterRole::Other;
                }
            }
        }
    }
    roles
}

fn role_of_input(op: &Op, place: usize) -> ParameterRole {
    match (op, place) {
        (Op::Conv2d(_), 1) => ParameterRole::Convolution,
        (Op::Linear, 1) => ParameterRole::Linear,
        (Op::Conv2d(_) | Op::Linear, 2) => ParameterRole::ConvolutionBias,
        (Op::BatchNorm { .. }, 1) => ParameterRole::NormWeight,
        (Op::BatchNorm { .. }, 2) => ParameterRole::NormBias,
        _ => ParameterRole::Other,
    }
}
