//! SGD with a rate and a weight decay for each parameter: LARS as published (arXiv 1708.03888), LARC without clipping, and SGD that
//! exempts vectors from its decay.

use m2t_common::network::layout::{Parameter, ParameterRole};
use m2t_common::recipe::{OptimizerKind, Training, WeightDecayOn};
use m2t_encoder::model::to_vec;
use m2t_torch::flat::{self, SgdUpdate};
use m2t_torch::stream::constant;
use tch::Tensor;

use super::{Optimizer, Update, of_each_row, parameter_norms, rows};

/// buf ← 0.9·buf + a·(g + wd·p), where a is the parameter's rate. LARS has the learning rate in a, and so *inside* the buffer:
/// p ← p − buf. The others have it outside: p ← p − lr·buf.
#[derive(Debug)]
pub struct Lars {
    kind: OptimizerKind,
    momentum: f64,
    weight_decay: f64,
    exempts_vectors: bool,
    trust_coefficient: f64,
    vector_share: f64,
}

const FLAT: &str = "parameters, buffer and gradient are flat vectors of one layout";
/// Of lightly and of apex.
const LARC_EPSILON: f64 = 1e-8;

impl Lars {
    pub fn new(training: &Training) -> Self {
        Self {
            kind: training.optimizer,
            momentum: training.momentum,
            weight_decay: training.weight_decay,
            exempts_vectors: training.weight_decay_on == WeightDecayOn::Matrices,
            trust_coefficient: training.trust_coefficient,
            vector_share: training.vector_lr_share,
        }
    }

    /// Returns a = lr·η·‖p‖/(‖g‖ + wd·‖p‖) for the parameters that adapt, unless a norm vanishes, and otherwise lr; times their shares.
    /// Norms and rates have one float64 per parameter.
    fn rates(&self, update: &Update<'_>, norms: impl Fn(&Tensor) -> Tensor) -> Tensor {
        let parameters = &update.layout.parameters;
        let p = norms(update.parameters);
        let g = norms(update.gradient);
        let [lr, _] = self.learning_rates(update);
        let adapts = Vec::from_iter(parameters.iter().map(|own| self.adapts(own)));
        let adapts = constant(&adapts, p.device());

        let divisor = &g + &p * (self.weight_decay * update.decay_growth);
        let trusted = &p * (lr * self.trust_coefficient);
        let mut rates = if self.kind == OptimizerKind::Larc {
            // A parameter without a gradient does not decay.
            let adapted = trusted * g.sign() / (divisor + LARC_EPSILON);
            adapted.where_scalarother(&adapts.logical_and(&p.gt(0.0)), lr)
        } else {
            (trusted / divisor).where_scalarother(&adapts.logical_and(&(&p * &g).gt(1e-8)), lr)
        };

        if self.vector_share != 1.0 {
            let share = |own: &Parameter| if is_vector(own) { self.vector_share } else { 1.0 };
            rates *= constant(&Vec::from_iter(parameters.iter().map(share)), p.device());
        }
        for part in update.parts.iter().filter(|part| part.share != Some(1.0)) {
            let mut of_part = rates.narrow(0, part.parameters.start as i64, part.parameters.len() as i64);
            of_part *= part.share.unwrap_or(0.0);
        }
        rates
    }

    /// Returns the learning rates inside and outside the buffer.
    fn learning_rates(&self, update: &Update<'_>) -> [f64; 2] {
        match self.kind {
            OptimizerKind::Lars => [update.learning_rate, 1.0],
            _ => [1.0, update.learning_rate],
        }
    }

    fn adapts(&self, parameter: &Parameter) -> bool {
        match self.kind {
            OptimizerKind::Lars => is_weight(parameter),
            OptimizerKind::Larc => self.decays(parameter),
            _ => false,
        }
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
            let decays = self.decays(&update.layout.parameters[i]);
            let decay = f64::from(decays) * self.weight_decay * update.decay_growth;
            flat::sgd_update(
                [&mut p[i], &mut buffer[i]],
                &g[i],
                self.factors(update, rate, decay),
            )
            .expect(FLAT);
        }
    }

    /// Needs few kernels and reads no number back, for a GPU.
    fn update_all(&self, mut update: Update<'_>) {
        let layout = update.layout;
        let rates = self.rates(&update, |flat| parameter_norms(flat, layout));
        let rates = of_each_row(&rates.to_kind(update.gradient.kind()), layout);

        let mut decay = rows(update.parameters) * (self.weight_decay * update.decay_growth);
        if self.exempts_vectors {
            let decays = Vec::from_iter(layout.parameters.iter().map(|own| self.decays(own)));
            decay *= of_each_row(&constant(&decays, decay.device()), layout);
        }

        let scaled = (rows(update.gradient) + decay) * rates;
        let factors = self.factors(&update, 1.0, 0.0);
        flat::sgd_update([update.parameters, update.buffers[0]], &scaled.view(-1), factors).expect(FLAT);
    }

    fn decays(&self, parameter: &Parameter) -> bool {
        !(self.exempts_vectors && is_vector(parameter))
    }

    fn factors(&self, update: &Update<'_>, inner: f64, decay: f64) -> SgdUpdate {
        let [_, outer] = self.learning_rates(update);
        SgdUpdate {
            momentum: self.momentum,
            inner,
            decay,
            outer,
        }
    }
}

fn is_vector(parameter: &Parameter) -> bool {
    parameter.shape.len() < 2
}

fn is_weight(parameter: &Parameter) -> bool {
    match parameter.role {
        ParameterRole::Convolution
        | ParameterRole::Linear
        | ParameterRole::DinoWeight
        | ParameterRole::ClassifierWeight => true,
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
