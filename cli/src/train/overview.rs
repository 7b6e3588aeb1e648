//! The lines that tell what an automatic recipe has chosen, and how long it will take.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use itertools::Itertools;
use m2t_common::quality::verdict::{GAINFUL_STEPS, LABELS_NEEDED, is_too_small};
use m2t_common::recipe::facts::{HeldOut, Situation};
use m2t_common::recipe::presets::DEFAULT_FILE;
use m2t_common::recipe::{
    EncoderStatistics, EvaluationMode, LEAST_COMPARED, Loss, TrainingPlan, suited_pixels,
};
use m2t_common::{Recipe, counted};
use m2t_worker::devices::Devices;
use serde::Serialize;
use serde_json::json;

use super::decision::Decision;
use super::invocation::Invocation;
use crate::rows::{self, Row};
use crate::table::span;

const LESS_GREY: &str = "--set augment.grayscale_p=0.2";
const LESS_HUE: &str = "--set augment.hue=0.1";
const NO_SOLARISATION: &str = "--set 'augment.solarize_p=[0,0]'";

pub(crate) struct Overview {
    rows: Vec<Row>,
    /// `None` if the trainer could not time a step.
    pub(crate) duration: Option<Duration>,
}

impl Overview {
    /// Returns `None` unless m2t has just chosen the recipe. Times two steps on the first device, and the loader.
    pub(crate) fn of(invocation: &Invocation<'_>, decision: &Decision, plan: &TrainingPlan) -> Option<Self> {
        let situation = &decision.facts.situation()?;
        let recipe = &decision.resolved.recipe;
        let duration = duration(decision, situation, plan);

        let data = format!(
            "{} images of about {} pixels",
            situation.data.n_samples, situation.side
        );
        let origin = invocation.options.init.as_deref().unwrap_or("random weights");
        let encoder = format!(
            "{} from {origin}, at {} pixels",
            recipe.model.arch, recipe.training.pixels
        );

        let labels = decision.images.place_of_labels();
        let mut rows = vec![("data", data), ("encoder", encoder)];
        rows.push(match teacher(recipe) {
            Some(text) => ("teacher", text),
            None => ("method", method(recipe)),
        });
        rows.extend([
            ("batch", batch(&decision.devices, situation, recipe)),
            ("length", length(plan, duration)),
            ("views", views(recipe)),
            ("rates", rates(recipe, plan)),
            ("judged by", judges(situation, recipe, labels)),
        ]);
        rows.extend(outlook(situation, recipe, plan).map(|text| ("outlook", text)));
        Some(Self { rows, duration })
    }
}

impl fmt::Display for Overview {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", rows::lines(&self.rows))
    }
}

/// Returns the plan as a terminal shows it, for any recipe. Its first row says which recipe is taken.
pub(super) fn brief(invocation: &Invocation<'_>, decision: &Decision, plan: &TrainingPlan) -> Vec<Row> {
    let recipe = &decision.resolved.recipe;
    let file = &invocation.experiment;
    let mut rows = Vec::new();

    if let Some(overview) = Overview::of(invocation, decision, plan) {
        rows.push(("recipe", format!("automatic, saved in {file}")));
        for (name, text) in overview.rows {
            match name {
                "rates" => rows.push(("optimizer", optimizer(recipe))),
                "views" if colour_cure(recipe).is_empty() => {}
                _ => rows.push((name, text)),
            }
        }
    } else if invocation.is_automatic() {
        rows.push(("recipe", format!("as the run began with it, from {file}")));
    } else {
        let options = invocation.options;
        let origin = if options.experiment == DEFAULT_FILE && options.images.is_empty() {
            ", the published default; for one that suits your images, run m2t train DATA"
        } else {
            ""
        };
        rows.push(("recipe", format!("{}{origin}", recipe.name)));
        let followed = decision
            .resolved
            .followed()
            .filter(|_| decision.facts.begun.is_none());
        rows.extend(followed.map(|choice| ("note", choice.to_string())));

        let pixels = recipe.training.pixels;
        rows.push(("encoder", format!("{} at {pixels} pixels", recipe.model.arch)));
        let steps = counted(plan.schedule.total_steps, "step");
        rows.push(("length", format!("{steps} of {} images", recipe.global_batch())));
        rows.push(("optimizer", optimizer(recipe)));
        rows.push(("output", invocation.output.display().to_string()));
    }

    rows.extend(decision.doubt_about_classes().map(|doubt| ("warning", doubt)));
    rows
}

fn method(recipe: &Recipe) -> String {
    match recipe.training.loss {
        Loss::Distance => recipe.method().to_string(),
        _ => format!("{}; --set loss=distance gives Momentum² Teacher", recipe.method()),
    }
}

fn optimizer(recipe: &Recipe) -> String {
    let name = word(recipe.training.optimizer).to_uppercase();
    format!("{name}, peak learning rate {}", peak_rate(recipe))
}

/// AdamW's rates need more decimals than SGD's.
fn peak_rate(recipe: &Recipe) -> String {
    let rate = recipe.peak_learning_rate();
    let n_decimals = if rate < 0.01 { 5 } else { 3 };
    format!("{rate:.n_decimals$}")
}

fn teacher(recipe: &Recipe) -> Option<String> {
    let distill = recipe.training.distill.as_ref()?;
    let source = &recipe.run.distill_source;
    Some(match distill.framing() {
        Some(_) => format!(
            "{source}, frozen; it sees each image once, at {} pixels",
            distill.pixels
        ),
        None => format!("the {} features of each image in {source}", recipe.model.low_dim),
    })
}

fn batch(devices: &Devices, situation: &Situation, recipe: &Recipe) -> String {
    let training = &recipe.training;
    let kind = match devices {
        Devices::Cpu(_) => format!(
            "CPU, {} each",
            counted(training.threads_per_device.into(), "thread")
        ),
        Devices::Gpus(_) => "GPUs".to_owned(),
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
    let time = duration.map_or("of unknown duration".to_owned(), |time| {
        format!("about {}", span(time))
    });
    format!("{epochs}, {}: {time}", counted(n_steps, "step"))
}

fn views(recipe: &Recipe) -> String {
    let [least, most] = recipe.augment.crop_area.map(|share| 100.0 * share);
    let crops = format!("{least:.0} to {most:.0} % of an image");
    let cure = colour_cure(recipe);
    if cure.is_empty() {
        return crops;
    }

    let loss = if is_grey(recipe) {
        "mostly grey"
    } else {
        "in other colours"
    };
    format!("{crops}, {loss}; if colour matters, {cure}")
}

fn is_grey(recipe: &Recipe) -> bool {
    recipe.augment.grayscale_p > 0.5
}

/// Returns the options with which the views keep their colours; none if they do.
fn colour_cure(recipe: &Recipe) -> String {
    // A quarter of the circle of hues turns red into green or violet.
    let has_any_hue = recipe.augment.hue >= 0.25;
    // The published recipe solarises one view of ten.
    let is_often_solarised = recipe.augment.solarize_p.iter().sum::<f64>() > 0.5;
    let cures = [
        is_grey(recipe).then_some(LESS_GREY),
        has_any_hue.then_some(LESS_HUE),
        is_often_solarised.then_some(NO_SOLARISATION),
    ];
    cures.into_iter().flatten().join(" ")
}

fn rates(recipe: &Recipe, plan: &TrainingPlan) -> String {
    let warm_start = recipe.training.warm_start;
    let optimizer = word(recipe.training.optimizer);
    let mut text = format!("{optimizer} at {}", peak_rate(recipe));
    match plan.schedule.warmup_steps {
        0 => text += ", no warm-up",
        n_steps => text += &format!(" after a warm-up of {}", counted(n_steps, "step")),
    }

    if warm_start.encoder_statistics != EncoderStatistics::Batch {
        let frozen = counted(warm_start.frozen_steps, "step");
        text += &format!(
            "; encoder: statistics {}, frozen for {frozen}, then {} of the rate",
            warm_start.encoder_statistics, warm_start.encoder_lr_share
        );
    } else if warm_start.encoder_lr_share < 1.0 {
        text += &format!("; encoder: {} of the rate", warm_start.encoder_lr_share);
    }
    if recipe.training.projector_lr_share < 1.0 {
        text += &format!("; projector: {} of the rate", recipe.training.projector_lr_share);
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
        _ if is_compared && (held_out == HeldOut::None || run.evaluate == EvaluationMode::Off) => closeness,
        HeldOut::None => {
            return format!(
                "spread and rank of the features; without labels, m2t cannot tell whether the encoder gets better; \
                 {LABELS_NEEDED}"
            );
        }
        _ if run.evaluate == EvaluationMode::Off => return "spread and rank of the features".to_owned(),
        HeldOut::Apart(n) => format!("accuracy on the held-out images, {n} in {labels}"),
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
    format!("{images}; against the untouched weights at {sizes} pixels")
}

/// Returns a sentence if a run from pretrained weights cannot be expected to beat them.
fn outlook(situation: &Situation, recipe: &Recipe, plan: &TrainingPlan) -> Option<String> {
    let weights_pixels = Some(recipe.run.weights_pixels).filter(|pixels| *pixels > 0)?;
    let suited = suited_pixels(weights_pixels, situation.side);
    let pixels = recipe.training.pixels;
    let n_steps = plan.schedule.total_steps;

    if is_too_small(recipe, suited, n_steps) {
        Some(format!(
            "expect a worse encoder than the weights, which are made for {weights_pixels} pixels; --set pixels={suited} \
             keeps their accuracy"
        ))
    } else if recipe.training.loss != Loss::Distance && recipe.training.distill.is_none() {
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

/// Estimates the duration of the run from the slower of step and loader. The step is that of one rank on the first device.
fn duration(decision: &Decision, situation: &Situation, plan: &TrainingPlan) -> Option<Duration> {
    let recipe = &decision.resolved.recipe;
    let training = &recipe.training;
    let of_step = crate::step_speed(recipe, &decision.devices).ok()?;
    let speed = of_step.min(decision.loader_speed().unwrap_or(f64::INFINITY));
    let a_rank = f64::from(training.batch_per_rank) / speed;
    let a_step = a_rank * f64::from(training.world.div_ceil(situation.devices.n_devices));

    let n_steps = plan.schedule.total_steps;
    let judging = recipe.judging_cost(plan, situation.data.labelled(), situation.side);
    let besides = judging + recipe.teaching_cost(plan, situation.side);
    let seconds = a_step * (n_steps as f64 + besides / recipe.global_batch() as f64);

    // More digits would claim too much.
    let unit = if seconds < 120.0 { 10.0 } else { 60.0 };
    Duration::try_from_secs_f64((seconds / unit).ceil() * unit).ok()
}

/// Returns a value as recipes write it.
fn word(value: impl Serialize) -> String {
    json!(value).as_str().unwrap_or_default().to_owned()
}
