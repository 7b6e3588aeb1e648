//! Reads the layers into a [`Recipe`], and checks what concerns several keys.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use toml::{Table, Value};

use super::error::RecipeError;
use super::layers::{Layers, leaves};
use super::resolved::{ResolvedEntry, ResolvedRecipe};
use super::validate::{Checked, Validator};
use super::{
    Augment, AugmentOn, CpuKernels, Distillation, Dtype, EncoderStatistics, FixedWindows, ImageRules,
    InitialBlocks, InitialFilters, Length, LinearHead, Loss, Model, OptimizerKind, Recipe, Reduction,
    RulesVersion, RunConfig, TeacherNormKind, TeacherStatistics, Training, ValueRanges, ViewKinds, WarmStart,
    WeightDecayOn, diagnostics, presets,
};
use crate::network::{Arch, BackboneSummary, PUBLISHED_CHANNELS, Stem};
use crate::recipe::schedule::LearningRateSchedule;
use crate::recipe::timeouts::RunTimeouts;

/// Fails with the first key or value that is wrong.
pub(super) fn read(layers: &Layers, name: &str) -> Result<ResolvedRecipe, RecipeError> {
    let written: RawRecipe = diagnostics::read(layers)?;
    let entries = written.entries(layers);
    written.check(&Validator(layers), &entries)?;
    Ok(ResolvedRecipe {
        recipe: written.into_recipe(name),
        entries,
        for_weights: Vec::new(),
    })
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawRecipe {
    arch: Arch,
    channels: u32,
    stem: Stem,
    hidden_dim: u32,
    low_dim: u32,
    projector_layers: u32,
    drop_path: f64,
    world: u32,
    batch: u32,
    pixels: u32,
    dtype: Dtype,
    initial_loss_scale: u64,
    epochs: Option<u64>,
    steps: Option<u64>,
    warmup_epochs: u64,
    lr_schedule: LearningRateSchedule,
    milestones: Vec<u64>,
    lr256: f64,
    projector_lr_share: f64,
    loss: Loss,
    temperature: f64,
    optimizer: OptimizerKind,
    momentum: f64,
    adam_beta2: f64,
    weight_decay: f64,
    weight_decay_on: WeightDecayOn,
    clip_grad_norm: f64,
    trust_coefficient: f64,
    parameter_momentum: f64,
    final_parameter_momentum: f64,
    statistics_momentum: f64,
    teacher_norm: TeacherNormKind,
    teacher_statistics: TeacherStatistics,
    reduction: Reduction,
    augment_on: AugmentOn,
    cpu_kernels: CpuKernels,
    threads_per_device: u32,
    seed: u64,
    kept_out: u64,
    initial_blocks: InitialBlocks,
    initial_filters: InitialFilters,
    encoder_statistics: EncoderStatistics,
    frozen_steps: u64,
    frozen_share: f64,
    omit_frozen_state: bool,
    encoder_lr_share: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    linear: Option<LinearHead>,
    #[serde(skip_serializing_if = "Option::is_none")]
    distill: Option<Distillation>,
    #[serde(skip_serializing_if = "Option::is_none")]
    backbone: Option<Box<BackboneSummary>>,
    views: ViewKinds,
    augment: Augment,
    images: ImageRules,
    run: RunConfig,
}

impl RawRecipe {
    /// Returns all keys in canonical form: numbers in the type of their key, durations in their largest unit.
    fn entries(&self, layers: &Layers) -> Vec<ResolvedEntry> {
        let mut table = Table::try_from(self).expect("a recipe is plain data");

        // Serde skips some defaults of these tables.
        for name in ["augment", "images"] {
            if let Some(Value::Table(mut all)) = presets::defaults().get(name).cloned()
                && let Some(Value::Table(own)) = table.get_mut(name)
            {
                all.extend(std::mem::take(own));
                *own = all;
            }
        }

        let leaves = leaves(&table).into_iter();
        leaves
            .map(|(key, value)| ResolvedEntry {
                origin: layers.origin(&key),
                key,
                value,
            })
            .collect()
    }

    fn model(&self) -> Model {
        Model {
            arch: match &self.backbone {
                Some(backbone) if self.arch.describes(backbone) => Arch::Backbone,
                _ => self.arch,
            },
            channels: self.channels,
            stem: self.stem,
            hidden_dim: self.hidden_dim,
            low_dim: self.low_dim,
            projector_layers: self.projector_layers,
            backbone: self.backbone.clone(),
        }
    }

    fn into_recipe(self, name: &str) -> Recipe {
        let steps = Length::Steps(self.steps.unwrap_or(0));
        Recipe {
            name: name.to_owned(),
            model: self.model(),
            training: Training {
                world: self.world,
                batch_per_rank: self.batch / self.world,
                pixels: self.pixels,
                views: Some(self.views)
                    .filter(|views| !views.are_two())
                    .unwrap_or_default(),
                drop_path: self.drop_path,
                dtype: self.dtype,
                initial_loss_scale: self.initial_loss_scale,
                length: self.epochs.map_or(steps, Length::Epochs),
                warmup_epochs: self.warmup_epochs,
                course: self.lr_schedule,
                milestone_epochs: self.milestones,
                lr256: self.lr256,
                projector_lr_share: self.projector_lr_share,
                loss: self.loss,
                temperature: self.temperature,
                optimizer: self.optimizer,
                momentum: self.momentum,
                adam_beta2: self.adam_beta2,
                weight_decay: self.weight_decay,
                weight_decay_on: self.weight_decay_on,
                clip_grad_norm: self.clip_grad_norm,
                trust_coefficient: self.trust_coefficient,
                parameter_momentum: self.parameter_momentum,
                final_parameter_momentum: self.final_parameter_momentum,
                statistics_momentum: self.statistics_momentum,
                teacher_norm: self.teacher_norm,
                teacher_statistics: self.teacher_statistics,
                reduction: self.reduction,
                linear: self.linear,
                distill: self.distill,
                augment_on: self.augment_on,
                cpu_kernels: self.cpu_kernels,
                threads_per_device: self.threads_per_device,
                seed: self.seed,
                kept_out: self.kept_out,
                initial_blocks: self.initial_blocks,
                initial_filters: self.initial_filters,
                warm_start: WarmStart {
                    encoder_statistics: self.encoder_statistics,
                    frozen_steps: self.frozen_steps,
                    frozen_share: self.frozen_share,
                    omit_frozen_state: self.omit_frozen_state,
                    encoder_lr_share: self.encoder_lr_share,
                },
            },
            augment: self.augment,
            images: self.images,
            measured: ValueRanges::default(),
            run: self.run,
        }
    }

    fn check(&self, check: &Validator<'_>, entries: &[ResolvedEntry]) -> Checked {
        self.linear.iter().try_for_each(|linear| linear.check(check))?;
        self.distill.iter().try_for_each(|distill| distill.check(check))?;
        if self.linear.is_some() && self.distill.is_some() {
            let problem =
                "belongs to a linear evaluation, which does not distil; leave out --distill and [distill]";
            return check.refuse("linear.side", &[], problem);
        }
        let is_of_file = self
            .distill
            .as_ref()
            .is_some_and(|distill| distill.framing().is_none());
        if is_of_file && self.augment.fixed_windows == FixedWindows::Tiles {
            let problem =
                "needs a teacher that sees the tiles, which a file of features does not; leave out the key";
            return check.refuse("augment.fixed_windows", &[], problem);
        }
        if self.run.folds == 1 {
            return check.refuse(
                "run.folds",
                &[],
                "leaves no images to learn from; write 5, or 0 for none",
            );
        }

        check.within_bounds(entries)?;
        self.check_backbone(check)?;
        self.check_network(check)?;
        self.check_method(check)?;
        self.check_reduction(check)?;
        self.check_batch(check)?;
        self.check_schedule(check)?;
        self.check_images(check)?;
        self.check_durations(check)
    }

    fn check_backbone(&self, check: &Validator<'_>) -> Checked {
        let Some(backbone) = self.model().summary() else {
            if self.arch == Arch::Backbone {
                return check.refuse(
                    "arch",
                    &[],
                    "comes with a backbone file; leave out the key, and give --init FILE",
                );
            }
            return Ok(());
        };

        for (key, is_right) in [
            (
                "arch",
                self.model().arch == Arch::Backbone || self.backbone.is_none(),
            ),
            ("channels", self.channels == PUBLISHED_CHANNELS),
            ("stem", self.stem == Stem::Imagenet),
            ("backbone.name", BackboneSummary::is_name(&backbone.name)),
        ] {
            if !is_right {
                return check.refuse(
                    key,
                    &[],
                    format!("cannot change the network {:?}; leave out the key", backbone.name),
                );
            }
        }
        let misfit = self.views.misfit(&self.model(), self.pixels);
        misfit.map_or(Ok(()), |(key, problem)| check.refuse(&key, &[], problem))
    }

    fn check_network(&self, check: &Validator<'_>) -> Checked {
        let arch = self.arch;
        let traits = arch.traits();

        if !self.channels.is_multiple_of(traits.channel_step) {
            let problem = format!("must be a multiple of {} for a {arch}", traits.channel_step);
            check.refuse("channels", &["arch"], problem)
        } else if self.stem == Stem::Small && !traits.has_small_stem {
            let problem =
                format!("does not exist for a {arch}; write \"imagenet\", and raise pixels instead");
            check.refuse("stem", &["arch"], problem)
        } else if self.drop_path > 0.0 && (self.model().has_batch_norm() || self.model().module().is_some()) {
            check.refuse("drop_path", &["arch"], "needs a ViT or a ConvNeXt; set it to 0")
        } else {
            Ok(())
        }
    }

    fn check_method(&self, check: &Validator<'_>) -> Checked {
        let has_one_view = self.distill.is_some() || self.linear.is_some();
        let of_several_views = [
            ("loss", self.loss != Loss::Distance),
            ("views.large", self.views.large > 2),
            ("views.small", self.views.small > 0),
            ("views.cutout", self.views.cutout > 0),
            ("drop_path", self.drop_path > 0.0),
        ];

        if has_one_view && let Some((key, _)) = of_several_views.into_iter().find(|(_, is_set)| *is_set) {
            let problem = "needs a method that compares two views, which a distillation or a linear evaluation does not; leave out the key";
            check.refuse(key, &[], problem)
        } else if self.optimizer == OptimizerKind::Sgd && self.weight_decay_on == WeightDecayOn::Matrices {
            check.refuse(
                "weight_decay_on",
                &["optimizer"],
                "needs AdamW or LARS; write \"all\"",
            )
        } else if self.optimizer == OptimizerKind::AdamW && self.momentum >= 1.0 {
            check.refuse("momentum", &["optimizer"], "must be below 1 for AdamW; write 0.9")
        } else if self.run.elastic && self.teacher_statistics == TeacherStatistics::Local {
            let problem = "does not work with teacher_statistics = \"local\", where each rank has its own statistics; leave out one of the two";
            check.refuse("run.elastic", &["teacher_statistics"], problem)
        } else {
            Ok(())
        }
    }

    fn check_images(&self, check: &Validator<'_>) -> Checked {
        let is_plain = ImageRules {
            reduce_to: 0,
            ..self.images.corrected()
        } == ImageRules::FIRST.corrected();
        if self.images.decoding == RulesVersion::V1 && !is_plain {
            let others = [
                "images.integer_range",
                "images.float_range",
                "images.background",
                "images.bands",
            ];
            let problem = "knows neither ranges, nor a background, nor bands; leave out this key or those";
            return check.refuse("images.decoding", &others, problem);
        }
        Ok(())
    }

    fn check_durations(&self, check: &Validator<'_>) -> Checked {
        const HEARTBEAT: &str = "run.heartbeat_timeout";
        let shortest = Duration::from_millis(100);
        let step = RunTimeouts::of(self.run.heartbeat_timeout).step();

        // A read that hangs must be repeated before its step times out.
        if !(shortest..=step).contains(&self.run.read_timeout) {
            let problem = format!(
                "must lie between \"100ms\" and the shortest deadline of a step, which is {} s with {}",
                step.as_secs_f64(),
                check.cite(HEARTBEAT)
            );
            check.refuse("run.read_timeout", &[HEARTBEAT], problem)
        } else if self.run.data_wait < Duration::from_secs(1) {
            check.refuse("run.data_wait", &[], "must be at least \"1s\"")
        } else if !(shortest..=Duration::from_secs(3600)).contains(&self.run.heartbeat_timeout) {
            check.refuse(HEARTBEAT, &[], "must lie between \"100ms\" and \"1h\"")
        } else {
            Ok(())
        }
    }

    fn check_reduction(&self, check: &Validator<'_>) -> Checked {
        let most = Reduction::MOST_RANKS_IN_16_BITS;
        if self.reduction.is_narrow() && self.dtype == Dtype::Float64 {
            let problem = "would round the gradients of float64; write \"exact\"";
            check.refuse("reduction", &["dtype"], problem)
        } else if self.reduction == Reduction::Exact16 && self.world > most {
            let problem = format!("is too coarse for more than {most} ranks; write \"exact32\"");
            check.refuse("reduction", &["world"], problem)
        } else {
            Ok(())
        }
    }

    fn check_batch(&self, check: &Validator<'_>) -> Checked {
        let batch = u64::from(self.batch);
        let world = u64::from(self.world);
        let group = batch / world;
        let cited = check.cite("world");

        let problem = if group < 2 {
            format!(
                "makes BatchNorm groups of {group} for {cited}; a group needs at least 2 images, so raise the batch to {}",
                2 * world
            )
        } else if !batch.is_multiple_of(world) {
            let smaller = group * world;
            format!("is not a multiple of {cited}; the nearest smaller multiple is {smaller}")
        } else {
            return Ok(());
        };
        check.refuse("batch", &["world"], problem)
    }

    /// Checks the schedule as far as possible without the data set. `Recipe::plan` checks the rest.
    fn check_schedule(&self, check: &Validator<'_>) -> Checked {
        if !self.milestones.is_sorted_by(|one, next| one < next) {
            return check.refuse("milestones", &[], "must ascend, each epoch once");
        }

        let Some(epochs) = self.epochs else {
            return Ok(());
        };
        match self.lr_schedule {
            LearningRateSchedule::WarmupCosine if self.warmup_epochs > epochs => {
                let problem = format!(
                    "is longer than the run of {}; lower warmup_epochs, for example to {}, or train longer",
                    check.cite("epochs"),
                    epochs / 10
                );
                check.refuse("warmup_epochs", &["epochs", "lr_schedule"], problem)
            }
            LearningRateSchedule::Multistep if self.milestones.last().is_some_and(|last| *last >= epochs) => {
                let problem = format!(
                    "does not end before {}; write the epochs at which the rate drops, from 1 to {}",
                    check.cite("epochs"),
                    epochs - 1
                );
                check.refuse("milestones", &["epochs", "lr_schedule"], problem)
            }
            _ => Ok(()),
        }
    }
}
