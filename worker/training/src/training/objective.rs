//! What a run trains: an objective computes the loss of a slice's images, its gradients, and the change of the
//! running statistics.
//!
//! Each file below this folder has one objective; [`open`] selects it. Step, reduction, commit and recovery
//! are the same for all.

pub mod batch_statistics;
pub mod distillation;
mod dropping;
pub mod function;
pub mod linear_probe;
mod loss;
mod momentum2_teacher;
mod student_contrast;
pub mod views;
pub mod whole_batch;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use m2t_common::network::Network;
use m2t_common::protocol::trainer::GenerationConfig;
use m2t_common::quality::LOSS_PREFIX;
use m2t_common::recipe::schedule::Rates;
use m2t_common::recipe::{EncoderKind, Method, Recipe, TeacherNormKind};
use m2t_common::{Slice, Step};
use m2t_data::Index;
use m2t_data::loader::PrecomputedFeatures;
use m2t_encoder::model::norm::groups::{Grouped, NormGroups, RunningNorm};
use m2t_encoder::model::norm::{PartlyFixedNorm, Statistics, TeacherNorm};
use m2t_encoder::state::{State, StatisticsSet};
use m2t_weights::state_spec::StateSpec;
use tch::{Device, Kind, Tensor};

use crate::training::slice_images::SliceImages;
use batch_statistics::StatisticsChanges;
use distillation::Distillation;
use linear_probe::LinearProbe;
use momentum2_teacher::Momentum2Teacher;
use student_contrast::StudentContrast;
use views::{ComparedViews, ViewObjective};

pub use loss::ImageLosses;

pub trait Objective: Debug + Send {
    /// Returns the encoder that it trains or evaluates; `None` for the pixels themselves.
    fn encoder(&self) -> Option<&Arc<Network>>;

    /// Returns what the loader prepares for a generation: by default all views of every image.
    fn loading(&self, config: &GenerationConfig, _index: &Index) -> Loading {
        Loading::of_views(config.recipe.views().len())
    }

    /// Returns what [`Objective::forward_backward`] reads of a slice's images.
    fn inputs(&self, images: &SliceImages<'_>) -> Vec<Tensor>;

    /// Returns the same for images of noise, with a teacher's targets.
    fn generated_inputs(&self, recipe: &Recipe, device: Device) -> Vec<Tensor>;

    /// Returns the parameters of the layout that a slice's last backward pass does not reach.
    fn done_before_last_pass(&self) -> Range<usize> {
        0..0
    }

    /// Returns the patches along a side of a view, if each needs a target from a frozen teacher.
    fn n_patches(&self) -> Option<i64> {
        None
    }

    /// Runs the forward and backward passes of a slice. The inputs are on the device, those in floating point
    /// in the type of the activations. Only booleans stay on the host, where they decide what is computed. The model's student gets the gradients.
    fn forward_backward(
        &self,
        model: &StepModel<'_>,
        inputs: &[Tensor],
        backward: Backward<'_>,
    ) -> SliceOutput;

    /// Returns the objective in the form that a loss on the whole batch needs, if it compares views.
    fn of_views(&self) -> Option<&dyn ViewObjective> {
        None
    }

    /// Runs once per step, when the device has finished all passes so far.
    fn after_wait(&self) {}

    /// Returns what evaluations during the run judge: by default the encoders of teacher and student.
    fn candidates<'a>(&'a self, _state: &'a State, _statistics: &'a StatisticsSet) -> Candidates<'a> {
        Candidates::Encoders(&[EncoderKind::Teacher, EncoderKind::Student])
    }
}

/// Opens the objective of a recipe. Fails if a linear head does not fit its encoder or the data.
/// A backbone arrives with the state, and until then the result is `None`.
pub fn open(
    recipe: &Recipe,
    output: &Path,
    backbone: Option<&Arc<Network>>,
    train: &Index,
    device: Device,
) -> anyhow::Result<Option<Box<dyn Objective>>> {
    match &recipe.training.linear {
        Some(linear) => Ok(Some(Box::new(LinearProbe::open(
            recipe, output, linear, train, device,
        )?))),
        None => Ok(StateSpec::of(recipe, backbone)
            .ok()
            .map(|spec| pretraining(recipe, &spec))),
    }
}

/// Returns the objective of a recipe that pretrains an encoder.
pub fn pretraining(recipe: &Recipe, spec: &StateSpec) -> Box<dyn Objective> {
    match recipe.method() {
        Method::Distillation => Box::new(Distillation::new(recipe, spec)),
        method if method.has_momentum_teacher() => Box::new(Momentum2Teacher {
            views: ComparedViews::new(recipe, spec),
            teacher_norm: match spec.teacher.n_norms {
                0 => TeacherNormKind::Batch,
                _ => recipe.training.teacher_norm,
            },
        }),
        _ => Box::new(StudentContrast(ComparedViews::new(recipe, spec))),
    }
}

#[derive(Clone, Debug)]
pub struct Loading {
    /// So many of the recipe's views are made.
    pub n_views: usize,
    /// Images that need not be read again.
    pub precomputed: PrecomputedFeatures,
}

impl Loading {
    /// Reads every image.
    pub fn of_views(n_views: usize) -> Self {
        Self {
            n_views,
            precomputed: PrecomputedFeatures::default(),
        }
    }
}

/// The state before the step, as a slice sees it.
#[derive(Debug)]
pub struct StepModel<'a> {
    /// Weights for forward passes, in the order of the layout.
    pub student: &'a [Tensor],
    pub teacher: &'a [Tensor],
    pub statistics: &'a StatisticsSet,
    /// So many of the first norms keep their statistics, and normalise by them.
    pub n_fixed_norms: usize,
    pub student_groups: NormGroups,
    pub teacher_groups: NormGroups,
    pub step: Step,
    pub rates: Rates,
    /// Of the schedule: 1 in the first step.
    pub share_left: f64,
}

impl<'a> StepModel<'a> {
    /// Returns the student's BatchNorm, with its own copy of the running statistics.
    fn student_norm(&self) -> PartlyFixedNorm<'a, RunningNorm> {
        self.partly_fixed(&self.statistics.student, |history| {
            RunningNorm::new(history, &self.student_groups)
        })
    }

    /// Returns the same for a teacher that normalises by its batch.
    fn teacher_norm(&self) -> PartlyFixedNorm<'a, RunningNorm> {
        self.partly_fixed(&self.statistics.teacher, |history| {
            RunningNorm::new(history, &self.teacher_groups)
        })
    }

    /// Returns the teacher's BatchNorm with momentum statistics, for one view.
    fn momentum_norm(&self) -> PartlyFixedNorm<'a, Grouped<TeacherNorm>> {
        let NormGroups::Own(sizes) = &self.teacher_groups else {
            unreachable!("momentum statistics are not synchronised")
        };
        let alpha = self.rates.statistics_momentum;
        self.partly_fixed(&self.statistics.teacher, |history| {
            Grouped::new(sizes, || TeacherNorm::new(history, alpha))
        })
    }

    fn partly_fixed<N>(
        &self,
        history: &'a Statistics,
        rest: impl Fn(&Statistics) -> N,
    ) -> PartlyFixedNorm<'a, N> {
        PartlyFixedNorm {
            n_fixed: self.n_fixed_norms,
            fixed: history,
            rest: rest(history),
        }
    }
}

/// Results of one slice, except for the gradient.
#[derive(Debug)]
pub struct SliceOutput {
    pub loss: SliceLoss,
    pub statistics: StatisticsChanges,
    /// The encoder's detached features [B, d] of the second view, for the online probe. The published recipe blurs every first view,
    /// so the second is more like a held-out image.
    pub features: Option<Tensor>,
}

/// A slice's loss, the mean over its images. Only [`Backward::last`] creates it, so that no objective omits
/// the call.
#[derive(Debug)]
pub struct SliceLoss {
    mean: Tensor,
    /// One vector `[B]` per backward pass.
    by_image: Vec<Tensor>,
    /// What each term and each kind of view adds to the mean.
    pub parts: BTreeMap<String, Tensor>,
    /// What other slices get of it. If the loss sees the whole batch, these are its outputs, and from the first slice the loss's next
    /// buffers. The rows of synchronised norms follow.
    pub exchanged: Vec<Tensor>,
}

impl SliceLoss {
    /// Returns the loss in float64, on its device.
    pub fn value(&self) -> &Tensor {
        &self.mean
    }

    /// Returns what each of [`Slice::parts`] adds to the mean loss of its rank.
    pub fn by_rank(&self, slice: Slice) -> Tensor {
        // A sum over the images would round differently than the loss itself.
        if slice.is_whole_rank() {
            return self.mean.view([1]);
        }

        let lengths = Vec::from_iter(slice.parts().map(|part| part.images.len() as i64));
        let parts = Tensor::stack(&self.by_image, 1).split_with_sizes(lengths, 0);
        let sums = Vec::from_iter(parts.iter().map(|part| part.sum(Kind::Double)));
        Tensor::stack(&sums, 0) * (slice.weight() / f64::from(slice.n_images()))
    }

    fn include(&mut self, part: &ImageLosses) {
        self.mean = part.mean.detach().to_kind(Kind::Double) + &self.mean;
        self.by_image.push(part.by_image.shallow_clone());
    }
}

/// The backward passes of a slice. Their gradients add up, because the slice's loss is the sum of its parts.
pub struct Backward<'a> {
    loss: SliceLoss,
    /// The factor on the gradients: the slice's weight, times the loss scale of float16.
    scale: f64,
    before_last: Box<dyn FnOnce() + 'a>,
}

impl<'a> Backward<'a> {
    /// `before_last` runs before the last pass, and starts the reduction of its gradients if they are awaited.
    pub fn new(scale: f64, before_last: impl FnOnce() + 'a) -> Self {
        Self {
            loss: SliceLoss {
                mean: Tensor::from(0f64),
                by_image: Vec::new(),
                parts: BTreeMap::new(),
                exchanged: Vec::new(),
            },
            scale,
            before_last: Box::new(before_last),
        }
    }

    /// Adds a value to the measure of a part of the loss.
    fn log(&mut self, name: &str, value: &Tensor) {
        let value = value.detach();
        let part = self.loss.parts.entry(format!("{LOSS_PREFIX}{name}"));
        part.and_modify(|sum| *sum = &*sum + &value).or_insert(value);
    }

    /// Runs a pass that is not the last one. Afterwards its activations need no memory.
    pub fn part(&mut self, loss: &ImageLosses) {
        scaled(&loss.mean, self.scale).backward();
        self.loss.include(loss);
    }

    /// Runs the last or only pass.
    pub fn last(mut self, loss: &ImageLosses) -> SliceLoss {
        (self.before_last)();
        scaled(&loss.mean, self.scale).backward();
        self.loss.include(loss);
        self.loss
    }
}

/// Multiplies, without a kernel for a factor of 1.
fn scaled(x: &Tensor, factor: f64) -> Tensor {
    if factor == 1.0 {
        x.shallow_clone()
    } else {
        x * factor
    }
}

/// What an evaluation judges.
pub enum Candidates<'a> {
    /// Encoders of the state, by nearest neighbours and a linear probe.
    Encoders(&'static [EncoderKind]),
    /// Classifiers on such an encoder. Each returns logits [n, classes] for images [n, 3, H, W].
    Classifiers(EncoderKind, Box<Logits<'a>>),
}

pub type Logits<'a> = dyn Fn(&Tensor) -> Vec<Tensor> + 'a;
