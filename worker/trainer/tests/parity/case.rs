//! The format of a parity fixture, and the formulas of its parameters and images.
//!
//! u(name, i) = top 24 bits of splitmix64 at index i of the stream that starts at fnv1a64(name) + seed,
//! divided by 2²⁴, minus 0.5: exact in float32. A tensor = f32(shift) + f32(scale)·u, in float32, then
//! widened; row-major. A case with `warm_start` also gives the encoder statistics by this formula; `warm_start.py` writes
//! these cases, `more_views.py` those with further views, `muon.py` that of Muon, `dropping.py` that of a ViT, and `whole_batch.py`
//! those of losses on the whole batch.

use std::collections::BTreeMap;
use std::path::Path;

use m2t_common::Slice;
use m2t_common::network::layout::{Parameter, ParameterLayout, ParameterRole};
use m2t_common::network::{Arch, Stem};
use m2t_common::recipe::resolve::{RecipeSource, resolve};
use m2t_common::recipe::schedule::{LearningRateSchedule, Schedule};
use m2t_common::recipe::{
    Dtype, LossSees, LossTensor, Method, OptimizerKind, Recipe, Reduction, TeacherNormKind,
    TeacherStatistics, WarmStart, WeightDecayOn,
};
use m2t_encoder::model;
use m2t_encoder::state::State;
use m2t_training::training::step::Committed;
use m2t_weights::snapshot::Snapshot;
use serde::Deserialize;
use tch::{Device, Kind, Tensor};

#[derive(Debug, Deserialize)]
pub(crate) struct Case {
    #[serde(skip)]
    pub name: String,
    case: Settings,
    steps: Vec<Step>,
    /// Sum, sum of absolutes, L2 norm and first three values of each tensor, as far as it has them.
    state: BTreeMap<String, Vec<f64>>,
    /// Only in the cases that `float16.py` writes.
    spread: Option<Spread>,
}

/// The largest relative differences between two runs of PyTorch that add in different orders.
#[derive(Debug, Deserialize)]
struct Spread {
    loss: f64,
    gradient_norm: f64,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Settings {
    seed: u64,
    arch: Arch,
    #[serde(default = "published_channels")]
    channels: u32,
    #[serde(default = "published_stem")]
    stem: Stem,
    low_dim: u32,
    hidden_dim: u32,
    pixels: u32,
    batch_per_rank: u32,
    ranks: u32,
    /// Images of each slice, in an elastic case.
    slices: Option<Vec<u32>>,
    steps: usize,
    total_steps: u64,
    warmup_steps: u64,
    lr: f64,
    #[serde(default)]
    loss: Option<Method>,
    /// The text of a loss, or the name of a method.
    #[serde(default)]
    loss_function: String,
    #[serde(default)]
    loss_options: BTreeMap<String, serde_json::Number>,
    /// One rank, unless the case says otherwise.
    loss_sees: Option<LossSees>,
    temperature: Option<f64>,
    optimizer: OptimizerKind,
    weight_decay: f64,
    #[serde(default)]
    weight_decay_on: WeightDecayOn,
    #[serde(default)]
    clip_grad_norm: f64,
    parameter_momentum: f64,
    #[serde(default)]
    teacher_norm: TeacherNormKind,
    teacher_statistics: TeacherStatistics,
    warm_start: Option<WarmStart>,
    projector_lr_share: Option<f64>,
    final_parameter_momentum: Option<f64>,
    statistics_momentum: Option<f64>,
    /// Keys of `[views]`.
    #[serde(default)]
    views: BTreeMap<String, serde_json::Number>,
    projector_layers: Option<u32>,
    adam_beta2: Option<f64>,
    #[serde(default)]
    drop_tokens: [f64; 2],
    #[serde(default)]
    drop_path: f64,
}

#[derive(Debug, Deserialize)]
struct Step {
    loss_by_rank: Vec<f64>,
    gradient_norm: f64,
    loss_scale: Option<f64>,
    learning_rate: f64,
    parameter_momentum: f64,
    statistics_momentum: f64,
}

fn published_channels() -> u32 {
    64
}

fn published_stem() -> Stem {
    Stem::Imagenet
}

impl Case {
    pub(crate) fn read(name: String, path: &Path) -> Self {
        let text = std::fs::read_to_string(path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
        let mut case: Self =
            serde_json::from_str(&text).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
        case.name = name;
        assert_eq!(case.steps.len(), case.case.steps, "{}", case.name);
        case
    }

    pub(crate) fn ranks(&self) -> u32 {
        self.case.ranks
    }

    pub(crate) fn slices(&self) -> Vec<Slice> {
        let b = self.case.batch_per_rank;
        let whole = vec![b; self.case.ranks as usize];
        let mut slices = Vec::new();
        let mut start = 0;
        for &size in self.case.slices.as_ref().unwrap_or(&whole) {
            slices.push(Slice::new(start..start + u64::from(size), b));
            start += u64::from(size);
        }
        slices
    }

    pub(crate) fn steps(&self) -> usize {
        self.case.steps
    }

    pub(crate) fn recipe(&self, dtype: Dtype, reduction: Reduction) -> Recipe {
        let case = &self.case;
        let sets = Vec::from_iter(
            case.views
                .iter()
                .map(|(key, value)| format!("views.{key}={value}")),
        );
        let mut recipe =
            resolve(RecipeSource::Preset("8x_v100_100e"), &sets, None).expect("a preset resolves");
        recipe.model.projector_layers = case.projector_layers.unwrap_or(2);
        recipe.training.adam_beta2 = case.adam_beta2.unwrap_or(recipe.training.adam_beta2);
        recipe.training.drop_tokens = case.drop_tokens;
        recipe.training.drop_path = case.drop_path;
        recipe.model.arch = case.arch;
        recipe.model.channels = case.channels;
        recipe.model.stem = case.stem;
        recipe.model.hidden_dim = case.hidden_dim;
        recipe.model.low_dim = case.low_dim;
        recipe.training.world = case.ranks;
        recipe.training.batch = recipe.training.world * case.batch_per_rank;
        recipe.training.pixels = case.pixels;
        recipe.training.dtype = dtype;
        recipe.training.reduction = reduction;
        recipe.training.loss = case.loss.unwrap_or(recipe.training.loss);
        let named = Method::of_name(&case.loss_function).and_then(Method::program);
        recipe.training.loss_function = named.unwrap_or_else(|| case.loss_function.clone());
        recipe.training.loss_options.clone_from(&case.loss_options);
        recipe.training.loss_sees = case.loss_sees.unwrap_or(LossSees::Rank);
        recipe.training.temperature = case.temperature.unwrap_or(recipe.training.temperature);
        recipe.training.optimizer = case.optimizer;
        recipe.training.weight_decay = case.weight_decay;
        recipe.training.weight_decay_on = case.weight_decay_on;
        recipe.training.clip_grad_norm = case.clip_grad_norm;
        recipe.training.teacher_norm = case.teacher_norm;
        recipe.training.teacher_statistics = case.teacher_statistics;
        recipe.training.warm_start = case.warm_start.unwrap_or_default();
        recipe.training.projector_lr_share = case.projector_lr_share.unwrap_or(1.0);
        recipe
    }

    pub(crate) fn schedule(&self) -> Schedule {
        Schedule {
            final_share: 0.0,
            total_steps: self.case.total_steps,
            warmup_steps: self.case.warmup_steps,
            shape: LearningRateSchedule::WarmupCosine,
            peak_learning_rate: self.case.lr,
            milestones: Vec::new(),
            parameter_momentum: self.case.parameter_momentum,
            final_parameter_momentum: self.case.final_parameter_momentum.unwrap_or(1.0),
            statistics_momentum: self.case.statistics_momentum.unwrap_or(1.0),
            stretching: None,
        }
    }

    pub(crate) fn parameters(&self, layout: &ParameterLayout, kind: Kind) -> Tensor {
        let flat = Tensor::zeros([layout.prefix().n_elements], (kind, Device::Cpu));
        for parameter in &layout.parameters {
            let (scale, shift) = spread(parameter);
            let values = formula(
                &format!("init/{}", parameter.name),
                self.case.seed,
                &parameter.shape,
                scale,
                shift,
            );
            model::view_of_parameter(&flat, parameter).copy_(&values);
        }
        flat
    }

    pub(crate) fn set_loss_buffers(&self, state: &State) {
        if let Some(flat) = &state.loss_buffers {
            flat.shallow_clone()
                .copy_(&self.parameters(&state.spec.loss_buffers, flat.kind()));
        }
    }

    /// Gives both encoders the statistics of a pretrained one, in a case of a warm start.
    pub(crate) fn set_statistics(&self, state: &State) {
        if self.case.warm_start.is_none() {
            return;
        }
        let n_channels = state.spec.encoder.n_channels;
        let mean = formula("statistics/mean", self.case.seed, &[n_channels], 0.4, 0.0);
        let var = formula("statistics/var", self.case.seed, &[n_channels], 1.0, 1.5);
        for vectors in state.statistics.local_vectors().values() {
            for (vector, values) in vectors.iter().zip([&mean, &var, &mean, &var]) {
                vector.narrow(0, 0, n_channels).copy_(values);
            }
        }
    }

    pub(crate) fn views(&self, step: usize, slice: usize, kind: Kind) -> Vec<Tensor> {
        let batch = i64::from(self.slices()[slice].n_images());
        let views = self.recipe(Dtype::Float64, Reduction::Exact).views();
        let view = |v: usize| {
            let side = i64::from(views[v].pixels);
            formula(
                &format!("image/{step}/{slice}/{}", v + 1),
                self.case.seed,
                &[batch, 3, side, side],
                4.0,
                0.0,
            )
            .to_kind(kind)
        };
        let mut inputs = Vec::from_iter((0..views.len()).map(view));

        // What the student of `dropping.py` keeps.
        let drawn = |name: String, shape: &[i64]| formula(&name, self.case.seed, shape, 1.0, 0.0);
        if self.case.arch == Arch::VitTiny {
            inputs.push(drawn(format!("branches/{step}/{slice}"), &[2, batch, 24]).lt(0.125));
            let keys = [0, 1].map(|view| drawn(format!("patches/{step}/{slice}/{view}"), &[batch, 9]));
            inputs.extend(keys.map(|keys| keys.argsort(1, false)));
        }
        inputs
    }

    pub(crate) fn error_of_losses(&self, step: usize, committed: &Committed) -> f64 {
        let expected = &self.steps[step].loss_by_rank;
        assert_eq!(committed.loss_by_rank.len(), expected.len());
        committed
            .loss_by_rank
            .iter()
            .zip(expected)
            .map(|(got, expected)| relative(*got, *expected))
            .fold(0.0, worse)
    }

    /// Returns the worst error of a step in float16 as a multiple of PyTorch's own; `None` unless the case is of that kind.
    pub(crate) fn error_in_spreads(&self, step: usize, committed: &Committed) -> Option<f64> {
        let spread = self.spread.as_ref()?;
        let expected = &self.steps[step];

        // PyTorch adds the gradients of both views in float16, so it may overflow one halving earlier.
        let scales = committed.scaling?.scale / expected.loss_scale?;
        assert!(
            (0.5..=2.0).contains(&scales),
            "{:?} {expected:?}",
            committed.scaling
        );

        Some(worse(
            self.error_of_losses(step, committed) / spread.loss,
            relative(committed.gradient_norm, expected.gradient_norm) / spread.gradient_norm,
        ))
    }

    /// Returns the worst error of a step's losses, gradient norm and rates.
    pub(crate) fn error_of_step(&self, step: usize, committed: &Committed) -> f64 {
        let expected = &self.steps[step];
        let rates = self.schedule().at(m2t_common::Step(step as u64));
        let errors = [
            self.error_of_losses(step, committed),
            relative(committed.gradient_norm, expected.gradient_norm),
            relative(rates.learning_rate, expected.learning_rate),
            relative(rates.parameter_momentum, expected.parameter_momentum),
            relative(rates.statistics_momentum, expected.statistics_momentum),
        ];
        errors.into_iter().fold(0.0, worse)
    }

    /// Returns the worst error of the state, and the name of the tensor.
    pub(crate) fn error_of_state(&self, snapshot: &Snapshot) -> (f64, String) {
        let mut worst = (0.0, String::new());
        for (name, expected) in &self.state {
            let error = error_of_entry(&values(snapshot, name), expected);
            if worse(worst.0, error) != worst.0 {
                worst = (error, name.clone());
            }
        }
        worst
    }
}

fn relative(got: f64, expected: f64) -> f64 {
    (got - expected).abs() / expected.abs().max(f64::MIN_POSITIVE)
}

/// Returns the larger error. NaN is the largest.
pub(crate) fn worse(a: f64, b: f64) -> f64 {
    if a.is_nan() || b.is_nan() {
        f64::NAN
    } else {
        a.max(b)
    }
}

fn error_of_entry(values: &Tensor, expected: &[f64]) -> f64 {
    let sums = [
        values.sum(None),
        values.abs().sum(None),
        values.dot(values).sqrt(),
    ];
    let first = (0..values.size()[0].min(3)).map(|i| values.double_value(&[i]));
    let got = sums.iter().map(|sum| sum.double_value(&[])).chain(first);
    let scales = [
        expected[1],
        expected[1],
        expected[2],
        expected[2],
        expected[2],
        expected[2],
    ];
    got.zip(expected)
        .zip(scales)
        .map(|((got, expected), scale)| (got - expected).abs() / scale.max(1e-300))
        .fold(0.0, worse)
}

/// Returns a tensor's values. The fixture has one tensor per rank, even if the ranks share their statistics.
fn values(snapshot: &Snapshot, name: &str) -> Tensor {
    let shared = || {
        name.split_once('.')
            .and_then(|(_, rest)| snapshot.tensors.get(rest))
    };
    let tensor = snapshot
        .tensors
        .get(name)
        .or_else(shared)
        .unwrap_or_else(|| panic!("the state has no tensor {name}"));
    let kind = match tensor.dtype {
        safetensors::Dtype::F64 => Kind::Double,
        safetensors::Dtype::F32 => Kind::Float,
        other => panic!("{name} is {other}"),
    };
    let n = tensor.bytes.len() / kind.elt_size_in_bytes();
    Tensor::from_data_size(&tensor.bytes, &[n as i64], kind).to_kind(Kind::Double)
}

/// Returns scale and shift for a parameter's formula.
fn spread(parameter: &Parameter) -> (f64, f64) {
    let shape = &parameter.shape;
    match parameter.role {
        _ if parameter.name.starts_with(LossTensor::PREFIX) => (1.0, 0.0),
        ParameterRole::Convolution => ((24.0 / (shape[0] * shape[2] * shape[3]) as f64).sqrt(), 0.0),
        ParameterRole::Linear | ParameterRole::DinoWeight | ParameterRole::ClassifierWeight => {
            (2.0 / (shape[1] as f64).sqrt(), 0.0)
        }
        ParameterRole::LinearBias { .. }
        | ParameterRole::ConvolutionBias
        | ParameterRole::NormBias
        | ParameterRole::ClassifierBias => (0.2, 0.0),
        ParameterRole::NormWeight | ParameterRole::Other => (0.4, 1.0),
    }
}

fn formula(name: &str, seed: u64, shape: &[i64], scale: f64, shift: f64) -> Tensor {
    let start = fnv1a64(name).wrapping_add(seed);
    let n = shape.iter().product::<i64>() as u64;
    let u = |i: u64| (splitmix64(start.wrapping_add(i)) >> 40) as f32 / (1 << 24) as f32 - 0.5;
    let values: Vec<f32> = (0..n).map(|i| shift as f32 + scale as f32 * u(i)).collect();
    Tensor::from_slice(&values).view(shape)
}

fn fnv1a64(text: &str) -> u64 {
    text.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

fn splitmix64(state: u64) -> u64 {
    let mut z = state.wrapping_add(0x9E37_79B9_7F4A_7C15);
    z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    z ^ (z >> 31)
}
