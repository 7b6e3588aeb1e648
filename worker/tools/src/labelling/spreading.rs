//! Spreads labels over a graph of nearest neighbours ("Learning with Local and Global Consistency", Zhou et al. 2003), and
//! fits a ridge regression to the labels and the guesses together.

use m2t_encoder::evaluation::probe::RidgeProbe;
use m2t_encoder::model::{labels, linear};
use tch::{Kind, Tensor};

use super::{BLOCK, Examples, directions, margins};

const N_NEIGHBOURS: i64 = 10;
/// The share of a label that passes each edge.
const ALPHA: f64 = 0.9;
const N_ITERATIONS: usize = 30;
/// A class's mass in the graph is its number of labels to this power. At 1, large classes swallow small ones; at 0, rare
/// classes claim too many images.
const MASS_POWER: f64 = 0.5;
/// If all guesses were certain, they would together weigh so many times as much as the labels.
const WEIGHT_OF_GUESSES: f64 = 3.0;
/// λ, as a share of the mean variance of a feature.
const RIDGE: f64 = 0.3;
/// Images times classes. Spreading keeps about five such matrices, and passes over them a thousand times.
const MOST_SHARES: i64 = 100_000_000;

/// The labelled images come first.
pub(super) struct Graph {
    /// float32 [N, D], of about unit length.
    rows: Tensor,
    /// [N, k].
    neighbours: Tensor,
    /// Of the edge to each neighbour, which counts in both directions, [N, k].
    weights: Tensor,
}

impl Graph {
    /// `rows` [N, D] are at least two.
    pub(super) fn new(rows: Tensor, n_classes: u32) -> anyhow::Result<Self> {
        let n_images = rows.size()[0];
        anyhow::ensure!(
            n_images * i64::from(n_classes) <= MOST_SHARES,
            "{n_classes} classes are too many to spread over {n_images} images; leave out --spread"
        );

        let directions = directions(&rows);
        let k = N_NEIGHBOURS.min(rows.size()[0] - 1);
        let mut nearest = Vec::new();
        for (number, block) in (0..).zip(directions.split(BLOCK, 0)) {
            let cosines = linear(&block, &directions, None);
            // No image is its own neighbour.
            let _ = cosines.diagonal(number * BLOCK, 0, 1).fill_(-2.0);
            nearest.push(cosines.topk(k, 1, true, false));
        }
        let (cosines, neighbours): (Vec<_>, Vec<_>) = nearest.into_iter().unzip();
        let neighbours = Tensor::cat(&neighbours, 0);
        let weights = Tensor::cat(&cosines, 0).relu().pow_tensor_scalar(3);

        // D^-½ W D^-½, where D has the sums of each image's edges.
        let degrees =
            weights
                .sum_dim_intlist(1, false, None)
                .index_add(0, &neighbours.view(-1), &weights.view(-1));
        let scales = degrees.clamp_min(1e-12).rsqrt();
        Ok(Self {
            weights: weights * scales.unsqueeze(1) * scales.take(&neighbours),
            neighbours,
            rows,
        })
    }

    /// Fits to the labels of the `known` examples. The others count as images without a label.
    pub(super) fn fit(&self, examples: &Examples, known: &[usize]) -> anyhow::Result<RidgeProbe> {
        let n = self.rows.size()[0];
        let places = Tensor::from_slice(&Vec::from_iter(known.iter().map(|image| *image as i64)));
        let classes = Vec::from_iter(known.iter().map(|image| examples.classes[*image]));
        let given = labels(&classes)
            .one_hot(examples.n_classes.into())
            .to_kind(Kind::Float);

        let seeds = given.new_zeros([n, examples.n_classes.into()], (Kind::Float, given.device()));
        let shares = self.spread(&seeds.index_copy(0, &places, &given));

        let guesses = shares
            .argmax(1, false)
            .one_hot(examples.n_classes.into())
            .to_kind(Kind::Float);
        let weights = margins(&shares) * (WEIGHT_OF_GUESSES * known.len() as f64 / n as f64);
        self.regress(
            &guesses.index_copy(0, &places, &given),
            &weights.index_fill(0, &places, 1.0),
        )
    }

    /// Returns each image's share of each class, [N, classes], or zeros if no label reaches it.
    fn spread(&self, seeds: &Tensor) -> Tensor {
        let mut mass = seeds.copy();
        for _ in 0..N_ITERATIONS {
            let mut passed = mass.zeros_like();
            for (neighbours, weights) in self.neighbours.unbind(1).iter().zip(self.weights.split(1, 1)) {
                passed += mass.index_select(0, neighbours) * &weights;
                let _ = passed.index_add_(0, neighbours, &(&mass * &weights));
            }
            mass = passed * ALPHA + seeds;
        }

        let wanted = seeds.sum_dim_intlist(0, true, None).pow_tensor_scalar(MASS_POWER);
        let mass = &mass / mass.sum_dim_intlist(0, true, None).clamp_min(1e-20) * wanted;
        &mass / mass.sum_dim_intlist(1, true, None).clamp_min(1e-20)
    }

    /// Solves the ridge regression to `targets` [N, classes], in which each image has its weight.
    fn regress(&self, targets: &Tensor, weights: &Tensor) -> anyhow::Result<RidgeProbe> {
        let weights = (weights / weights.sum(None)).unsqueeze(1);
        let mean = weights.tr().matmul(&self.rows); // [1, D]
        let shares = weights.tr().matmul(targets); // [1, classes]

        let centred = &self.rows - &mean;
        let weighted = (&centred * &weights).tr().contiguous();
        let covariance = linear(&weighted, &centred.tr(), None).to_kind(Kind::Double);
        let with_classes = linear(&weighted, &(targets - &shares).tr(), None).to_kind(Kind::Double);

        let mut variances = covariance.diagonal(0, 0, 1);
        variances += RIDGE * variances.mean(None).double_value(&[]) + 1e-12;
        let weight = with_classes.f_cholesky_solve(&covariance.f_linalg_cholesky(false)?, false)?;
        let bias = shares.to_kind(Kind::Double) - mean.to_kind(Kind::Double).matmul(&weight);
        Ok(RidgeProbe {
            weight: weight.tr().to_kind(Kind::Float).contiguous(),
            bias: bias.squeeze_dim(0).to_kind(Kind::Float),
        })
    }
}
