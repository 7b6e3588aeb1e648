//! Stochastic depth: a residual branch computes only the images that keep it.
//!
//! On a GPU, gathering these images costs launches and passes over memory, and cuDNN would search its plans anew for each number
//! of images. There, a branch with a convolution or a low rate computes all images, and multiplies the dropped ones by 0.

use m2t_common::network::graph::{Graph, Op};
use m2t_torch::stream::{upload, upload_tensor};
use tch::{Kind, Tensor};

use crate::model::to_vec;

/// A GPU leaves out images if the factor of the others exceeds this, that is at rates above a tenth.
const LEAST_FACTOR_ON_GPUS: f64 = 1.112;

/// The [`Graph::residual_branches`] of a graph.
#[derive(Debug)]
pub(super) struct Branches {
    all: Vec<Branch>,
    /// For each node, the branch that alone uses its value.
    owners: Vec<Option<usize>>,
}

#[derive(Debug)]
struct Branch {
    /// The node that adds it to its shortcut, and its place among that node's inputs.
    sum: usize,
    place: usize,
    has_convolution: bool,
}

/// What becomes of the branches in one pass.
pub(super) struct DroppedBranches<'a> {
    graph: &'a Graph,
    branches: &'a Branches,
    /// [B] for each branch.
    factors: Vec<Tensor>,
    /// For each branch, the images that it computes, unless these are all.
    kept: Vec<Option<Tensor>>,
}

impl Branches {
    pub(super) fn of(graph: &Graph, users: &[Vec<usize>]) -> Self {
        let mut all = Vec::new();
        let mut owners = vec![None; graph.nodes.len()];
        for (sum, place) in graph.residual_branches() {
            owners[graph.nodes[sum].inputs[place]] = Some(all.len());
            all.push(Branch {
                sum,
                place,
                has_convolution: false,
            });
        }

        for (number, node) in graph.nodes.iter().enumerate().rev() {
            let of_first = users[number].first().and_then(|&user| owners[user]);
            if owners[number].is_none() && users[number].iter().all(|&user| owners[user] == of_first) {
                owners[number] = of_first;
            }
            if let (Some(owner), Op::Conv2d(_)) = (owners[number], &node.op) {
                all[owner].has_convolution = true;
            }
        }
        Self { all, owners }
    }

    /// `factors` are on the host, [B, branches].
    pub(super) fn dropped<'a>(
        &'a self,
        graph: &'a Graph,
        factors: &Tensor,
        images: &Tensor,
    ) -> DroppedBranches<'a> {
        let device = images.device();
        let kept_by = |(branch, factors): (&Branch, Tensor)| {
            let factors: Vec<f64> = to_vec(&factors);
            let mut kept = Vec::from_iter(
                (0..)
                    .zip(&factors)
                    .filter(|(_, own)| **own != 0.0)
                    .map(|(image, _)| image),
            );
            // Every parameter needs a gradient, or its bucket would wait for ever.
            if kept.is_empty() {
                kept.push(0i64);
            }

            let suits_gpus = !branch.has_convolution && factors[kept[0] as usize] > LEAST_FACTOR_ON_GPUS;
            (kept.len() < factors.len() && (suits_gpus || !device.is_cuda())).then(|| upload(&kept, device))
        };

        DroppedBranches {
            graph,
            branches: self,
            factors: upload_tensor(factors, device).to_kind(images.kind()).unbind(1),
            kept: self.all.iter().zip(factors.unbind(1)).map(kept_by).collect(),
        }
    }
}

impl DroppedBranches<'_> {
    /// Cuts the `inputs` that enter a node's branch from their `sources` down to its images, and returns their number unless they are all.
    pub(super) fn enter(&self, node: usize, sources: &[usize], inputs: &mut [Tensor]) -> Option<i64> {
        let owners = &self.branches.owners;
        let kept = self.kept[owners[node]?].as_ref()?;

        for (input, &source) in inputs.iter_mut().zip(sources) {
            if owners[source] != owners[node] && self.graph.nodes[source].shape.starts_with(&[-1]) {
                *input = keeping_layout(input, |reorder| reorder(input).index_select(0, kept));
            }
        }
        Some(kept.size()[0])
    }

    /// Returns the value of a node that adds a branch to its shortcut; `None` for any other.
    pub(super) fn sum(&self, node: usize, inputs: &[Tensor]) -> Option<Tensor> {
        let number = self.branches.all.iter().position(|branch| branch.sum == node)?;
        let place = self.branches.all[number].place;
        let shortcut = &inputs[1 - place];

        let mut shape = vec![1; shortcut.dim()];
        shape[0] = -1;
        let factors = self.factors[number].reshape(shape);
        let Some(kept) = &self.kept[number] else {
            return Some(&inputs[place] * factors + shortcut);
        };

        let branch = &inputs[place] * factors.index_select(0, kept);
        let kind = if branch.kind() == shortcut.kind() {
            branch.kind()
        } else {
            Kind::Float
        };
        Some(keeping_layout(shortcut, |reorder| {
            reorder(shortcut)
                .to_kind(kind)
                .index_add(0, kept, &reorder(&branch).to_kind(kind))
        }))
    }
}

/// Indexing yields contiguous tensors. If `x` has its channels last, `index` gets a function that moves them there, so its result has too.
fn keeping_layout(x: &Tensor, index: impl FnOnce(fn(&Tensor) -> Tensor) -> Tensor) -> Tensor {
    if x.dim() == 4 && x.stride()[1] == 1 {
        index(|x| x.permute([0, 2, 3, 1])).permute([0, 3, 1, 2])
    } else {
        index(Tensor::shallow_clone)
    }
}
