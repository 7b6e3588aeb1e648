//! What one image costs in a graph, from the shapes of its nodes.

use super::{Binary, Graph, Node, Op, Unary};

pub fn multiply_adds(graph: &Graph) -> u64 {
    let of_node = |node: &Node| {
        let input = |place: usize| &graph.nodes[node.inputs[place]].shape;
        let per_output = match node.op {
            Op::Conv2d(_) | Op::Linear => input(1)[1..].iter().product(),
            Op::Matmul => from_end(input(0), 0),
            // Once for the scores, and once for the values.
            Op::Attention { .. } => 2 * from_end(input(1), 1),
            _ => 0,
        };
        per_image(node) * per_output.unsigned_abs()
    };
    graph
        .nodes
        .iter()
        .map(of_node)
        .sum::<u64>()
        .min(i64::MAX.unsigned_abs())
}

/// Returns the outputs of the convolutions, which stand for [`n_activations`] where each norm is fused with what follows it.
pub(crate) fn n_convolved(graph: &Graph) -> u64 {
    let convolutions = graph.nodes.iter().filter(|node| matches!(node.op, Op::Conv2d(_)));
    convolutions.map(per_image).sum()
}

/// Estimates half of the values that a backward pass keeps.
pub(crate) fn n_activations(graph: &Graph) -> u64 {
    let of_node = |node: &Node| {
        let input = |place: usize| &graph.nodes[node.inputs[place]];
        match node.op {
            // The norm computes these in the same pass.
            Op::Unary(Unary::Silu) if matches!(input(0).op, Op::BatchNorm { .. }) => 0,
            Op::Unary(Unary::Relu)
                if matches!(input(0).op, Op::BatchNorm { .. } | Op::Binary(Binary::Add)) =>
            {
                0
            }
            Op::Images
            | Op::Reshape { .. }
            | Op::Expand { .. }
            | Op::Permute { .. }
            | Op::Slice { .. }
            | Op::Binary(Binary::Add | Binary::Sub) => 0,
            // A GPU keeps the scores, and these norms compute in float32.
            Op::Attention { .. } => {
                let n_queries = per_image(node) / from_end(&node.shape, 0).unsigned_abs();
                per_image(node) + n_queries * from_end(&input(1).shape, 1).unsigned_abs()
            }
            Op::LayerNorm { .. } | Op::GroupNorm { .. } => 2 * per_image(node),
            _ => per_image(node),
        }
    };
    graph.nodes.iter().map(of_node).sum::<u64>().div_ceil(2)
}

/// Returns 0 for a node that does not grow with the batch.
fn per_image(node: &Node) -> u64 {
    node.shape.iter().product::<i64>().min(0).unsigned_abs()
}

fn from_end(shape: &[i64], place: usize) -> i64 {
    shape[shape.len() - 1 - place]
}
