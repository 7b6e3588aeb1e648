//! The lines that tell what an automatic recipe has chosen, and how long it will take.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use itertools::Itertools;
use m2t_common::network::BackboneSummary;
use m2t_common::quality::verdict::{GAINFUL_STEPS, LABELS_NEEDED, is_too_small, start_name};
use m2t_common::recipe::calendar::Calendar;
use m2t_common::recipe::facts::{DataFacts, HeldOut, Situation};
use m2t_common::recipe::{
    Distillation, EncoderStatistics, EvaluationMode, Facts, LEAST_COMPARED, LossKind, MixedArithmetic,
    OptimizerKind, ResolvedRecipe, TrainingPlan, ViewKinds, WeightsOrigin, key, suited_pixels,
};
use m2t_common::{Recipe, counted, span};
use m2t_program::rows::{self, Row};
use m2t_run_files::WeightsSource;
use m2t_run_files::imported::model_name;
use serde::Serialize;
use serde_json::json;

/// A higher `lr256` would ruin a run with AdamW.
const MOST_OF_ADAMW: f64 = 0.02;

pub struct Overview {
    rows: Vec<Row>,
    /// `None` if no step was timed.
    pub duration: Option<Duration>,
}

/// What an overview shows besides the recipe and the facts from which that was chosen.
pub struct Observations<'a> {
    /// The value of `--init`, as it was typed.
    pub init: Option<&'a WeightsSource>,
    /// Location of the images on which the run is evaluated.
    pub labels: &'a Path,
    /// Of one device.
    pub images_per_second: Option<f64>,
    /// On what limits that speed.
    pub warning: Option<String>,
    /// The folder of this machine's cache, and the measured bytes of the reduced copies of large images.
    pub copies: Option<(PathBuf, u64)>,
}

impl Overview {
    /// Returns `None` unless m2t has just chosen the recipe from these facts.
    pub fn of(
        resolved: &ResolvedRecipe,
        facts: &Facts,
        plan: &TrainingPlan,
        seen: &Observations<'_>,
    ) -> Option<Self> {
        let recipe = &resolved.recipe;
        let situation = &facts.situation()?;
        let duration = seen
            .images_per_second
            .and_then(|speed| duration(recipe, situation, plan, speed));

        let data = format!(
            "{} images of about {} pixels",
            situation.data.n_samples, situation.side
        );
        let origin = match seen.init.map(WeightsSource::as_str) {
            Some(_) if recipe.origin() == WeightsOrigin::Untrained => "random weights".to_owned(),
            // Python passes a module in a temporary file.
            Some(init) if recipe.model.module().is_some() => model_name(init),
            init => init.unwrap_or("random weights").to_owned(),
        };
        let encoder = format!(
            "{} from {origin}, at {} pixels",
            recipe.model.name(),
            recipe.training.pixels
        );

        let mut rows = vec![("data", data), ("encoder", encoder)];
        rows.extend(module_rows(recipe));
        rows.push(match teacher(resolved, facts) {
            Some(text) => ("teacher", text),
            None => ("method", method(resolved)),
        });
        rows.extend(patches(situation, recipe).map(|text| ("patches", text)));
        rows.extend([
            ("batch", batch(situation, recipe)),
            (
                "length",
                facts.time.map_or_else(|| length(plan, duration), timed_length),
            ),
            ("views", views(situation, resolved)),
            ("optimizer", rates(recipe, plan)),
            ("metric", judges(situation, recipe, seen.labels)),
            ("saves", checkpoints(recipe, plan)),
        ]);
        rows.extend(cache(situation, recipe, seen).map(|text| ("cache", text)));
        rows.extend(checks(situation, recipe).map(|text| ("checks", text)));
        rows.extend(outlook(situation, recipe, plan).map(|text| ("outlook", text)));
        rows.extend(high_rate(resolved).map(|text| ("warning", text)));
        rows.extend(seen.warning.clone().map(|text| ("warning", text)));
        Some(Self { rows, duration })
    }

    /// Returns the rows for a terminal, with fewer details.
    pub fn essentials(self, recipe: &Recipe) -> Vec<Row> {
        let interval = checkpoint_interval(recipe);
        let mut rows = Vec::new();
        for (name, text) in self.rows {
            match name {
                "optimizer" => rows.push((name, optimizer(recipe))),
                "length" if let Some(interval) = &interval => {
                    rows.push((name, format!("{text}; saved {interval}")));
                }
                "saves" if interval.is_some() => {}
                "views" => {}
                _ => rows.push((name, text)),
            }
        }
        rows
    }

    /// Returns the lines for a log. The last one names the `file` that records the recipe.
    pub fn in_full(&self, file: &Path) -> String {
        let file = file.display();
        format!("{self}recipe    {file}; options and --set override a choice\n")
    }
}

impl fmt::Display for Overview {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", rows::lines(&self.rows))
    }
}

/// Says where the reduced copies of large images stay after the run. Without a measurement, they count as squares.
fn cache(situation: &Situation, recipe: &Recipe, seen: &Observations<'_>) -> Option<String> {
    let side = u64::from(recipe.images.reduce_to);
    let (place, n_bytes) = match &seen.copies {
        Some((folder, n_bytes)) => (folder.display().to_string(), *n_bytes),
        None if side > 0 && u64::from(situation.side) >= 2 * side => (
            "each machine's ~/.cache/m2t".to_owned(),
            3 * side * side * situation.data.n_samples,
        ),
        None => return None,
    };

    let size = n_bytes.div_ceil(1 << 20);
    Some(format!(
        "about {size} MiB of reduced images in {place}; M2T_CACHE and M2T_CACHE_SIZE change that"
    ))
}

/// Says what is trained of a user's module. Other networks have no such rows.
pub fn module_rows(recipe: &Recipe) -> Vec<Row> {
    let Some(
        module @ BackboneSummary {
            features: Some(source),
            n_frozen: Some(n_frozen),
            n_unused: Some(n_unused),
            ..
        },
    ) = recipe.model.module()
    else {
        return Vec::new();
    };

    let features = format!("{} from {source}", module.width);
    let parameters = counted(module.n_parameters, "parameter");
    let others = format!("{n_frozen} frozen, {n_unused} unused");
    let share = 100.0 * recipe.training.warm_start.frozen_share;
    let weights = if share > 0.0 {
        format!(
            "{parameters} trainable, {others}; the first {share:.0} % are not trained, unless you --set frozen_share=0"
        )
    } else {
        format!("{parameters} trained, {others}")
    };
    vec![("features", features), ("weights", weights)]
}

fn method(resolved: &ResolvedRecipe) -> String {
    let recipe = &resolved.recipe;
    let method = recipe.method();
    let scaled = Vec::from_iter(resolved.scaled_sizes());
    match resolved.reason(key::loss) {
        _ if method.is_custom() => format!("{method}: {}", recipe.training.loss_label()),
        _ if !scaled.is_empty() => format!("{method}, scaled down: {}", scaled.join(", ")),
        Some(reason)
            if method.kind() == LossKind::Distance || recipe.origin() == WeightsOrigin::EarlierRun =>
        {
            format!("{method}, {reason}")
        }
        Some(_) => format!("{method}; --loss momentum2_teacher gives Momentum² Teacher"),
        None => method.to_string(),
    }
}

pub fn optimizer(recipe: &Recipe) -> String {
    let name = match recipe.training.optimizer {
        OptimizerKind::Sgd => "SGD",
        OptimizerKind::Lars => "LARS",
        OptimizerKind::Larc => "LARC",
        OptimizerKind::AdamW => "AdamW",
        OptimizerKind::Muon => "Muon",
    };
    format!("{name}, peak learning rate {}", peak_rate(recipe))
}

/// Says when checkpoints are due.
pub fn checkpoints(recipe: &Recipe, plan: &TrainingPlan) -> String {
    let run = &recipe.run;
    let mut text = Calendar::new(recipe, plan).describe_checkpoints();
    if run.checkpoint_every > 0 {
        text += &format!(", every {}", counted(run.checkpoint_every, "step"));
    }
    if let Some(interval) = checkpoint_interval(recipe) {
        text += &format!(", and {interval}");
    }
    text
}

fn checkpoint_interval(recipe: &Recipe) -> Option<String> {
    let interval = Some(recipe.run.checkpoint_interval).filter(|interval| !interval.is_zero())?;
    Some(format!(
        "at least every {}",
        span(interval).trim_end_matches(" 0 s")
    ))
}

/// AdamW's rates need more decimals than SGD's.
fn peak_rate(recipe: &Recipe) -> String {
    let rate = recipe.peak_learning_rate();
    let n_decimals = if rate < 0.01 { 5 } else { 3 };
    format!("{rate:.n_decimals$}")
}

fn teacher(resolved: &ResolvedRecipe, facts: &Facts) -> Option<String> {
    let recipe = &resolved.recipe;
    let distill = recipe.training.distill.as_ref()?;
    let source = if recipe.origin() == WeightsOrigin::OwnTeacher {
        "the pretrained model itself"
    } else {
        &recipe.inputs.teacher
    };
    if distill.framing().is_none() {
        return Some(format!(
            "the {} features of each image in {source}",
            recipe.model.low_dim
        ));
    }

    let pixels = distill.pixels;
    let seen = match facts.data.and_then(|data| tiles_per_image(&data, recipe)) {
        Some(n_tiles) => format!("each tile once ({n_tiles:.1} per image)"),
        None => "each image once".to_owned(),
    };
    let is_chosen = resolved.reason(key::distill::pixels).is_some();
    let instead = match facts.teacher.as_ref().map(|teacher| teacher.pixels) {
        Some(stated) if is_chosen && stated > pixels => {
            format!("; --set distill.pixels={stated} gives it its own size")
        }
        _ => String::new(),
    };
    Some(format!(
        "{source}, frozen; it sees {seen}, at {pixels} pixels{instead}"
    ))
}

/// Returns `None` for a run that has no use for a feature map.
fn patches(situation: &Situation, recipe: &Recipe) -> Option<String> {
    let data = situation.data;
    let Some(distill) = recipe.training.distill.as_ref().filter(|own| own.has_patches()) else {
        return match recipe.model.feature_map() {
            None => Some("the module has no feature map, so only its pooled features are trained".to_owned()),
            Some(map) if data.n_annotated > 0 && recipe.origin() == WeightsOrigin::EarlierRun => {
                Some(format!(
                    "the loss ignores the feature map ({map}), because the run continues the earlier run's method"
                ))
            }
            Some(map) if data.n_annotated > 0 => Some(format!(
                "the loss ignores the feature map ({map}); a loss on patches needs a teacher model with such a map"
            )),
            Some(_) => None,
        };
    };

    let map = recipe.model.feature_map()?;
    let n_maps = data.n_samples as f64 * data.windows_per_image(recipe.augment.windows);
    Some(format!(
        "{:.0} % of the loss is on {map}; the teacher's maps take up to {:.0} MB of the cache",
        100.0 * distill.patch_share,
        (n_maps * Distillation::MAP_BYTES as f64 / 1e6).ceil()
    ))
}

/// Returns `None` unless a noticeable share of the images is cut into tiles.
fn tiles_per_image(data: &DataFacts, recipe: &Recipe) -> Option<f64> {
    Some(data.windows_per_image(recipe.augment.windows)).filter(|n_tiles| *n_tiles >= 1.05)
}

fn batch(situation: &Situation, recipe: &Recipe) -> String {
    let training = &recipe.training;
    let kind = if situation.devices.processor.is_gpu() {
        "GPUs".to_owned()
    } else {
        format!(
            "CPU, {} each",
            counted(training.threads_per_device.into(), "thread")
        )
    };
    format!(
        "{} images in {}; {} on {} ({kind})",
        recipe.global_batch(),
        counted(training.world.into(), "rank"),
        word(training.dtype),
        counted(situation.devices.n_devices.into(), "device")
    )
}

fn length(plan: &TrainingPlan, duration: Option<Duration>) -> String {
    let n_steps = plan.schedule.total_steps;
    let epochs = counted(n_steps.div_ceil(plan.sampler.steps_per_epoch()), "epoch");
    let time = duration.map_or_else(String::new, |time| format!(": about {}", span(time)));
    format!("{epochs}, {}{time}", counted(n_steps, "step"))
}

fn timed_length(time: Duration) -> String {
    format!("as many steps as fit into {}, by the measured speed", span(time))
}

fn high_rate(resolved: &ResolvedRecipe) -> Option<String> {
    // m2t scales its own rate with the square root of the batch, so a small batch has a high `lr256`.
    if resolved.reason(key::lr256).is_some() {
        return None;
    }

    let recipe = &resolved.recipe;
    let rate = recipe.training.lr256;
    // Beside Muon, a predictor gains by a higher rate than the encoder's.
    let most = match recipe.training.optimizer {
        OptimizerKind::Muon if recipe.has_predictor() => 10.0 * MOST_OF_ADAMW,
        _ => MOST_OF_ADAMW,
    };
    (recipe.training.optimizer.has_adamw() && rate > most).then(|| {
        format!("lr256 = {rate} is very high for AdamW or Muon; stay below {most}, or set another optimizer")
    })
}

fn views(situation: &Situation, resolved: &ResolvedRecipe) -> String {
    let recipe = &resolved.recipe;
    let [least, most] = recipe.augment.crop_area.map(|share| 100.0 * share);
    let whole = match tiles_per_image(&situation.data, recipe) {
        Some(_) => "a tile; an epoch shows one tile of each image",
        None => "an image",
    };
    let crops = format!("crops of {least:.0} to {most:.0} % of {whole}");
    let mut crops = [vec![crops], recipe.further_views()].concat().join(", and ");
    if let Some(reason) = resolved
        .reason(key::views::small)
        .filter(|reason| *reason == ViewKinds::NO_SMALL_SIZE)
    {
        crops += &format!(", and no small views, because {reason}");
    }
    crops
}

fn rates(recipe: &Recipe, plan: &TrainingPlan) -> String {
    let warm_start = recipe.training.warm_start;
    let mut text = optimizer(recipe);
    match plan.schedule.warmup_steps {
        0 => text += ", no warm-up",
        n_steps => text += &format!(" after a warm-up of {}", counted(n_steps, "step")),
    }

    if warm_start.encoder_statistics != EncoderStatistics::Batch {
        let frozen = counted(warm_start.frozen_steps, "step");
        text += &format!(
            "; encoder: {} BatchNorm statistics, frozen for {frozen}, then {} × that rate",
            warm_start.encoder_statistics, warm_start.encoder_lr_share
        );
    } else if warm_start.encoder_lr_share < 1.0 || warm_start.frozen_share > 0.0 {
        text += &format!("; encoder: {} × that rate", warm_start.encoder_lr_share);
    }
    if warm_start.frozen_share > 0.0 {
        text += &format!(", with its first {:.0} % frozen", 100.0 * warm_start.frozen_share);
    }
    if recipe.training.projector_lr_share < 1.0 {
        text += &format!("; projector: {} × that rate", recipe.training.projector_lr_share);
    }
    text
}

fn judges(situation: &Situation, recipe: &Recipe, labels: &Path) -> String {
    let run = &recipe.run;
    let labels = labels.display();
    let kept_out = recipe.training.kept_out;
    let is_compared =
        recipe.training.distill.is_some() && kept_out.min(run.compared_images.into()) >= LEAST_COMPARED;
    let closeness = format!("closeness to the teacher on {kept_out} images that are kept out of training");
    let held_out = situation.data.held_out;

    // The arms are ordered: the guards on the recipe overrule the kinds of held-out images below them.
    let images = match held_out {
        _ if run.evaluate_masks => {
            let also = if run.evaluate == EvaluationMode::Off {
                ""
            } else {
                ", and accuracy on the classes"
            };
            format!(
                "mIoU of a linear probe on the feature map{also}; {} have masks or boxes",
                counted(situation.data.n_annotated, "image")
            )
        }
        HeldOut::None if recipe.origin() == WeightsOrigin::OwnTeacher => {
            return format!(
                "spread and rank of the features; closeness to a teacher that is the model itself cannot tell better from \
                 worse; {LABELS_NEEDED}"
            );
        }
        _ if is_compared && (held_out == HeldOut::None || run.evaluate == EvaluationMode::Off) => closeness,
        HeldOut::None => {
            return format!(
                "spread and rank of the features; without labels, m2t cannot tell whether the encoder gets better; \
                 {LABELS_NEEDED}"
            );
        }
        _ if run.evaluate == EvaluationMode::Off => return "spread and rank of the features".to_owned(),
        HeldOut::Apart(n) | HeldOut::BesideValidation(n) => {
            format!("accuracy on the {n} held-out images in {labels}")
        }
        HeldOut::PartOfData(n) | HeldOut::OnlyApart(n) => {
            let also = if is_compared {
                format!(", and {closeness}")
            } else {
                String::new()
            };
            format!("accuracy on the {n} labelled images in {labels}, by cross-validation{also}")
        }
        HeldOut::WithinData if run.folds > 0 => {
            "accuracy on the training images by cross-validation, because none are held out".to_owned()
        }
        HeldOut::WithinData if kept_out > 0 => {
            format!("accuracy on {kept_out} images that are kept out of training")
        }
        HeldOut::WithinData => {
            "accuracy on a fifth of the training images, because none are held out".to_owned()
        }
    };

    if !situation.is_pretrained {
        return images;
    }
    let sizes = recipe
        .baseline_sizes()
        .into_iter()
        .chain([recipe.training.pixels]);
    let sizes = sizes.sorted().join(", ");
    format!("{images}; against {} at {sizes} pixels", start_name(recipe))
}

/// Returns a sentence if the machines may compute differently, so that they cannot verify each other's steps.
fn checks(situation: &Situation, recipe: &Recipe) -> Option<String> {
    let devices = situation.devices;
    // Other GPUs are compared within a tolerance, whatever the key says.
    let compares_bits = !devices.processor.is_gpu() || recipe.run.deterministic;
    let may_mix = recipe.run.mixed_arithmetic == MixedArithmetic::Allow;
    let text = "a device that rounds differently from all others trains unchecked; --set run.mixed_arithmetic=refuse excludes it";
    (devices.n_machines > 1 && compares_bits && may_mix).then(|| text.to_owned())
}

/// Returns a sentence if a run from pretrained weights cannot be expected to beat them.
fn outlook(situation: &Situation, recipe: &Recipe, plan: &TrainingPlan) -> Option<String> {
    let weights_pixels = Some(recipe.run.weights_pixels)
        .filter(|pixels| *pixels > 0 && recipe.origin() != WeightsOrigin::EarlierRun)?;
    let suited = recipe
        .model
        .nearest_size(suited_pixels(weights_pixels, situation.side));
    let pixels = recipe.training.pixels;
    let n_steps = plan.schedule.total_steps;

    if is_too_small(recipe, suited, n_steps) {
        Some(format!(
            "expect a worse encoder than the weights, which are made for {weights_pixels} pixels; --set pixels={suited} \
             keeps their accuracy"
        ))
    } else if recipe.method().kind() == LossKind::InfoNce {
        Some(
            "the contrastive loss can make pretrained weights much better, but also much worse, as on everyday photographs; \
             check the result on some labelled images"
                .to_owned(),
        )
    } else if n_steps < GAINFUL_STEPS {
        Some(format!(
            "expect no measurable gain over the weights in {}; a gain takes at least {}",
            counted(n_steps, "step"),
            counted(GAINFUL_STEPS.div_ceil(plan.sampler.steps_per_epoch()), "epoch")
        ))
    } else if pixels < suited && recipe.training.distill.is_none() {
        Some(format!(
            "expect a cheaper encoder rather than a better one: the weights suit these images at {suited} pixels"
        ))
    } else {
        None
    }
}

/// Estimates the duration of the run from the images per second of one device.
fn duration(recipe: &Recipe, situation: &Situation, plan: &TrainingPlan, speed: f64) -> Option<Duration> {
    let training = &recipe.training;
    let a_rank = f64::from(training.batch_per_rank()) / speed;
    let a_step = a_rank * f64::from(training.world.div_ceil(situation.devices.n_devices));

    let n_steps = plan.schedule.total_steps;
    let judging = recipe.judging_cost(plan, situation.data.labelled(), situation.side);
    let besides = judging + recipe.mask_cost(plan, situation) + recipe.teaching_cost(plan, situation);
    let seconds = a_step * (n_steps as f64 + besides / recipe.global_batch() as f64);

    // More digits would claim too much.
    let unit = if seconds < 120.0 { 10.0 } else { 60.0 };
    Duration::try_from_secs_f64((seconds / unit).ceil() * unit).ok()
}

/// Returns a value as recipes write it.
fn word(value: impl Serialize) -> String {
    json!(value).as_str().unwrap_or_default().to_owned()
}
