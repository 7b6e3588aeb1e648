//! LARS as published (arXiv 1708.03888), with weight decay on every parameter unless the recipe exempts vectors.

use std::cell::OnceCell;

use m2t_common::network::layout::{Parameter, ParameterRole};
use m2t_common::recipe::{Training, WeightDecayOn};
use m2t_encoder::model::to_vec;
use m2t_torch::flat::{self, SgdUpdate};
use m2t_torch::stream::constant;
use tch::Tensor;

use super::{Optimizer, Update, n_rows, row_norms, rows};

/// buf ← 0.9·buf + a·(g + wd·p); p ← p − buf. The parameter's rate a is *inside* the buffer.
#[derive(Debug)]
pub struct Lars {
    momentum: f64,
    weight_decay: f64,
    exempts_vectors: bool,
    trust_coefficient: f64,
    /// On a GPU: the parameter to which each of the [`rows`] belongs.
    owners: OnceCell<Tensor>,
}

const FLAT: &str = "parameters, buffer and gradient are flat vectors of one layout";

impl Lars {
    pub fn new(training: &Training) -> Self {
        Self {
            momentum: training.momentum,
            weight_decay: training.weight_decay,
            exempts_vectors: training.weight_decay_on == WeightDecayOn::Matrices,
            trust_coefficient: training.trust_coefficient,
            owners: OnceCell::new(),
        }
    }

    /// Returns a = lr·η·‖p‖/(‖g‖ + wd·‖p‖) for convolution and linear weights if ‖p‖·‖g‖ > 1e-8, otherwise
    /// lr; times the share of its part. Norms and rates have one float64 per parameter.
    fn rates(&self, update: &Update<'_>, norms: impl Fn(&Tensor) -> Tensor) -> Tensor {
        let p = norms(update.parameters);
        let g = norms(update.gradient);
        let lr = update.learning_rate;
        let adapts: Vec<bool> = update.layout.parameters.iter().map(is_adapted).collect();
        let adapts = constant(&adapts, p.device()).logical_and(&(&p * &g).gt(1e-8));
        let adapted = &p * (lr * self.trust_coefficient) / (g + p * self.weight_decay);
        let rates = adapted.where_scalarother(&adapts, lr);

        for part in update.parts.iter().filter(|part| part.share != Some(1.0)) {
            let mut of_part = rates.narrow(0, part.parameters.start as i64, part.parameters.len() as i64);
            of_part *= part.share.unwrap_or(0.0);
        }
        rates
    }

    /// Needs few passes over memory, for a CPU.
    fn update_each(&self, update: &Update<'_>) {
        let split = |flat: &Tensor| -> Vec<Tensor> {
            let parameters = update.layout.parameters.iter();
            parameters
                .map(|parameter| flat.narrow(0, parameter.offset, parameter.len()))
                .collect()
        };
        let norms = |flat: &Tensor| {
            let norms: Vec<_> = split(flat).iter().map(|x| flat::norm(x).expect(FLAT)).collect();
            Tensor::cat(&norms, 0)
        };

        let [mut p, mut buffer, g] = [&*update.parameters, &*update.buffers[0], update.gradient].map(split);
        for (i, rate) in to_vec(&self.rates(update, norms)).into_iter().enumerate() {
            let factors = self.factors(rate, self.decay(&update.layout.parameters[i]));
            flat::sgd_update([&mut p[i], &mut buffer[i]], &g[i], factors).expect(FLAT);
        }
    }

    /// Needs few kernels and reads no number back, for a GPU.
    fn update_all(&self, mut update: Update<'_>) {
        let n_rows: Vec<i64> = update.layout.parameters.iter().map(n_rows).collect();
        let lengths = constant(&n_rows, update.gradient.device());

        let norms = |flat: &Tensor| {
            let squares = row_norms(flat).square_();
            Tensor::segment_reduce(&squares, "sum", Some(&lengths), None, None, 0, true, 0.0).sqrt_()
        };

        let owners = self
            .owners
            .get_or_init(|| Tensor::repeat_interleave(&lengths, n_rows.iter().sum::<i64>()));
        let rates = self
            .rates(&update, norms)
            .to_kind(update.gradient.kind())
            .index_select(0, owners);

        let mut decay = rows(update.parameters) * self.weight_decay;
        if self.exempts_vectors {
            let decays = Vec::from_iter(update.layout.parameters.iter().map(|own| self.decay(own) > 0.0));
            decay *= constant(&decays, decay.device())
                .index_select(0, owners)
                .unsqueeze(1);
        }

        let scaled = (rows(update.gradient) + decay) * rates.unsqueeze(1);
        let factors = self.factors(1.0, 0.0);
        flat::sgd_update([update.parameters, update.buffers[0]], &scaled.view(-1), factors).expect(FLAT);
    }

    fn decay(&self, parameter: &Parameter) -> f64 {
        if self.exempts_vectors && parameter.shape.len() < 2 {
            0.0
        } else {
            self.weight_decay
        }
    }

    fn factors(&self, inner: f64, decay: f64) -> SgdUpdate {
        SgdUpdate {
            momentum: self.momentum,
            inner,
            decay,
            outer: 1.0,
        }
    }
}

fn is_adapted(parameter: &Parameter) -> bool {
    match parameter.role {
        ParameterRole::Convolution | ParameterRole::Linear | ParameterRole::ClassifierWeight => true,
        ParameterRole::Other => parameter.shape.iter().filter(|side| **side > 1).count() > 1,
        ParameterRole::NormWeight
        | ParameterRole::NormBias
        | ParameterRole::ConvolutionBias
        | ParameterRole::LinearBias { .. }
        | ParameterRole::ClassifierBias => false,
    }
}

impl Optimizer for Lars {
    fn update(&self, update: Update<'_>) {
        update.clipping.apply(update.gradient);

        if update.gradient.device().is_cuda() {
            self.update_all(update);
        } else {
            self.update_each(&update);
        }
    }
}
