//! Histories and methods as release 0.18 stored them: values were text, and a published method was only its program.

use std::collections::BTreeMap;

use toml::{Table, Value};

use super::{Experiment, FORMAT, RecipeChange, Settings, short_digest};
use crate::Step;
use crate::recipe::layers::{leaves, parse_set};
use crate::recipe::loss_function::label;
use crate::recipe::{LossKind, Method, Recipe, key};

/// The keys of the first histories.
const FIRST_KEYS: &str = "arch channels stem hidden_dim low_dim projector_layers drop_path drop_tokens world batch kept_out pixels dtype \
    initial_loss_scale reduction threads_per_device cpu_kernels epochs steps warmup_epochs lr_schedule milestones lr256 loss loss_sees \
    temperature optimizer adam_beta2 weight_decay_on clip_grad_norm momentum weight_decay trust_coefficient projector_lr_share \
    encoder_lr_share parameter_momentum final_parameter_momentum statistics_momentum teacher_norm teacher_statistics initial_blocks \
    initial_filters encoder_statistics frozen_steps frozen_share \
    views.large views.small views.small_pixels views.small_crop_area views.small_weight views.cutout views.cutout_pixels \
    views.cutout_crop_area views.hole_area views.blur_p \
    augment.crop_area augment.crop_ratio augment.windows augment.jitter_p augment.brightness augment.contrast augment.saturation \
    augment.hue augment.blur_p augment.blur_sigma augment.grayscale_p augment.flip_p augment.vertical_flip_p augment.quarter_turn_p \
    augment.solarize_p augment.mean augment.std augment.evaluation_squeezed augment.evaluation_crop \
    images.integer_range images.float_range images.background images.bands images.reduce_to \
    run.elastic run.on_not_finite run.mixed_arithmetic run.deterministic run.tf32 run.fused_norms";

/// Release 0.18 stored a published method only as its program. These are their labels, with the `loss` that they had.
const PUBLISHED: [[&str; 2]; 7] = [
    ["simclr@2322420c07eeedef", "function_student"],
    ["moco_v3@a65eb58fcf67ea9b", "function"],
    ["dino@0837028d7e262841", "function"],
    ["swav@d96c45e4b77bd364", "function_student"],
    ["barlow_twins@b7e817f0be8e0839", "function_student"],
    ["vicreg@210c8902348d68fd", "function_student"],
    ["lejepa@09aec9dba8f3ce9b", "function_student"],
];

/// Gives the method and the history of a stored recipe today's format.
pub(in crate::recipe) fn upgrade(recipe: &mut Table) {
    name_published(recipe);
    type_changes(recipe);
}

/// Returns the name of the method that release 0.18 stored as this program and this `loss`.
fn published_name<'a>(label: &'a str, loss: &str) -> Option<&'a str> {
    let (name, _) = label.split_once('@')?;
    PUBLISHED.contains(&[label, loss]).then_some(name)
}

fn name_published(recipe: &mut Table) -> Option<()> {
    // All recipes of that release have this key. In later ones, the same program may be a user's own.
    recipe.get("augment_on")?;
    let label = label(recipe.get("loss_function")?.as_str()?);
    recipe["loss"] = published_name(&label, recipe.get("loss")?.as_str()?)?.into();
    Some(())
}

fn type_changes(recipe: &mut Table) -> Option<()> {
    #[derive(serde::Deserialize)]
    struct OfText {
        step: Step,
        before: BTreeMap<String, String>,
    }

    let method = Method::of_name(recipe.get(key::loss.name)?.as_str()?)?;
    let history = recipe.get_mut("history")?.as_table_mut()?;
    if history.get("format")? == &Value::from(1) {
        history["format"] = FORMAT.into();
        let changes = history.get_mut("changes")?;
        let old: Vec<OfText> = changes.clone().try_into().ok()?;
        let typed = old.into_iter().map(|own| change(own.step, own.before, method));
        *changes = Value::try_from(Vec::from_iter(typed)).ok()?;
    }
    Some(())
}

/// Reads the former values of keys from their texts. `method` is the run's newest, which had a teacher if the former one did.
pub fn change(step: Step, texts: impl IntoIterator<Item = (String, String)>, method: Method) -> RecipeChange {
    let mut before = Table::new();
    let mut added = Vec::new();
    for (name, text) in texts {
        match (name.as_str(), text.as_str()) {
            ("targets", _) => {}
            (_, "unset") => added.push(name),
            (_, "fewer") => return extension(step),
            ("loss", label) if label.contains('@') => {
                let custom = Method::custom(method.has_momentum_teacher()).name();
                before.insert(name, published_name(label, &custom).unwrap_or(&custom).into());
                before.insert(key::loss_function.name.to_owned(), text.into());
            }
            _ => before.extend(leaves(&parse_set(&format!("{name}={text}")).unwrap_or_default())),
        }
    }
    RecipeChange { step, before, added }
}

/// Returns the change of an extension whose former length was not recorded. The run had ended at its step.
pub fn extension(step: Step) -> RecipeChange {
    RecipeChange {
        step,
        before: Table::from_iter([(key::steps.name.to_owned(), step.0.cast_signed().into())]),
        added: Vec::new(),
    }
}

/// Returns the digest by which a run names the experiment that it began from. Stored histories have such digests, so it has the form of
/// the first histories for good. A later key counts only if it differs from its default.
pub(in crate::recipe) fn identity(experiment: &Experiment) -> String {
    let mut first_form = experiment.clone();
    first_form
        .periods
        .iter_mut()
        .for_each(|(_, settings)| in_first_form(settings));

    let courses = first_form.courses().into_iter();
    let mut texts = BTreeMap::from_iter(courses.map(|(name, course)| (name, course.to_string())));
    texts.insert("init".to_owned(), experiment.init.clone());
    if let Some(span) = &experiment.training {
        texts.insert("data".to_owned(), format!("{:.8}", span.data));
        texts.insert("fitted".to_owned(), span.fitted_steps());
        texts.extend(span.time.map(|seconds| ("time".to_owned(), seconds.to_string())));
        texts.insert(
            "step".to_owned(),
            span.end.map_or("last".to_owned(), |step| step.to_string()),
        );
    }
    short_digest(&texts)
}

fn in_first_form(settings: &mut Settings) {
    let defaults = Recipe::default().keys();
    settings.retain(|name, value| {
        FIRST_KEYS.split(' ').any(|first| first == name) || defaults.get(name) != Some(value)
    });

    let Some(method) = settings
        .get("loss")
        .and_then(|name| Method::of_name(name.as_str()?))
    else {
        return;
    };
    if let Some(label) = settings.remove(key::loss_function.name) {
        let targets = if method.has_own_targets() {
            "student"
        } else {
            "teacher"
        };
        settings.extend([("loss".to_owned(), label), ("targets".to_owned(), targets.into())]);
    } else if method.kind() == LossKind::Distance {
        settings.insert("loss".to_owned(), "distance".into());
    }
}
