//! Recipes of earlier releases: the nested JSON that runs stored up to 0.16, and the retired keys, which also occur in
//! printed recipes, `automatic.toml` and `init.json`.

use toml::{Table, Value};

/// The nested form left these keys out at these values, whatever the defaults are today.
const OMITTED: &str = r#"
projector_layers = 2
drop_path = 0.0
initial_loss_scale = 65536
projector_lr_share = 1.0
loss = "distance"
temperature = 0.2
adam_beta2 = 0.999
weight_decay_on = "all"
clip_grad_norm = 0.0
final_parameter_momentum = 1.0
statistics_momentum = 1.0
teacher_norm = "momentum"
cpu_kernels = "libtorch"
kept_out = 0
initial_blocks = "random"
initial_filters = "random"
encoder_statistics = "batch"
frozen_steps = 0
frozen_share = 0.0
encoder_lr_share = 1.0
views = { large = 2, small = 0, cutout = 0 }
images = { integer_range = "auto", float_range = "auto", background = [1.0, 1.0, 1.0], bands = [], reduce_to = 0 }
run = { keep_duplicates = true, online_probe = false, evaluate = "off", on_collapse = "warn" }
[augment]
crop_window = false
vertical_flip_p = 0.0
quarter_turn_p = 0.0
mean = [0.485, 0.456, 0.406]
std = [0.229, 0.224, 0.225]
evaluation_squeezed = false
evaluation_crop = 0.875
"#;

/// Keys that selected the behaviour of an earlier release, or had no effect.
const DROPPED: [&str; 9] = [
    "augment_on",
    "omit_frozen_state",
    "images.listing",
    "images.decoding",
    "run.stratified",
    "run.evaluation_rules",
    "run.narrow_gpu_sums",
    "run.verify_tolerance",
    "run.verify_strictly",
];

/// Keys of `[run]` that said where an input came from, with their names in `[inputs]`.
const INPUTS: [[&str; 2]; 6] = [
    ["encoder", "encoder"],
    ["best_encoder", "is_best_encoder"],
    ["distill_source", "teacher"],
    ["distill_licence", "teacher_licence"],
    ["distill_multiply_adds", "teacher_multiply_adds"],
    ["loss_source", "loss_tensors"],
];
/// Flags of `[run]` that gave the origin of the weights, with its name. A later one prevailed.
const ORIGINS: [[&str; 2]; 3] = [
    ["self_distillation", "own_teacher"],
    ["random_weights", "untrained"],
    ["continuation", "earlier_run"],
];

/// Returns the keys that a stored digest has covered with other values than today's, or that no longer exist.
pub(crate) fn replaced_keys(stored: &Table) -> impl Iterator<Item = (String, serde_json::Value)> {
    let entry = |key: &str| Some((key.to_owned(), serde_json::json!(stored.get(key)?)));
    ["loss", "augment_on"].into_iter().filter_map(entry)
}

/// Returns the digest that a recipe in the nested form was stored with, or `None` for today's form. The table must have the order
/// of its file.
pub fn nested_digest(stored: &Table) -> Option<String> {
    stored.get("training")?;
    let parts = ["model", "training", "augment", "images"].map(|name| stored.get(name));
    let json = serde_json::to_vec(&Vec::from_iter(parts.into_iter().flatten())).ok()?;
    Some(blake3::hash(&json).to_hex().to_string())
}

/// Gives a stored recipe the keys that users type.
pub fn stored(recipe: &mut Table) {
    flatten(recipe);
    keys(recipe);
    // Up to 0.17, every loss saw one rank.
    if recipe.get("loss").is_some_and(|loss| *loss != "distance".into()) {
        recipe.entry("loss_sees").or_insert("rank".into());
    }
}

fn flatten(recipe: &mut Table) {
    let Some(Value::Table(training)) = recipe.remove("training") else {
        return;
    };
    recipe.extend(training);
    for name in ["model", "length"] {
        if let Some(Value::Table(keys)) = recipe.remove(name) {
            recipe.extend(keys);
        }
    }

    let world = recipe.get("world").and_then(Value::as_integer);
    let per_rank = recipe.remove("batch_per_rank").and_then(|n| n.as_integer());
    if let Some((world, per_rank)) = world.zip(per_rank) {
        recipe.insert("batch".to_owned(), world.saturating_mul(per_rank).into());
    }
    for (old, new) in [("course", "lr_schedule"), ("milestone_epochs", "milestones")] {
        if let Some(value) = recipe.remove(old) {
            recipe.insert(new.to_owned(), value);
        }
    }

    // The run's checkpoints have these tensors, and their digests cover them.
    let is_frozen = recipe.get("frozen_share").and_then(Value::as_float) > Some(0.0);
    if is_frozen && !recipe.contains_key("omit_frozen_state") {
        recipe.insert("stores_frozen_state".to_owned(), true.into());
    }
    if let Some(Value::Table(run)) = recipe.get_mut("run") {
        let has_usual_threads = run.get("loader_threads") == Some(&2.into());
        run.entry("more_loader_threads")
            .or_insert(has_usual_threads.into());
        // Today's key sets the interval of both checks, and the run keeps that of the costly one.
        run.remove("replica_check");
    }

    if recipe.contains_key("augment") && recipe.contains_key("run") {
        fill(recipe, OMITTED.parse().expect("the omitted keys are valid TOML"));
    }
}

/// Replaces retired keys and values by their successors, if they have any.
pub fn keys(table: &mut Table) {
    keep_printed_method(table);
    for key in DROPPED {
        take(table, key);
    }

    let mut inputs = Table::new();
    for [old, new] in INPUTS {
        inputs.extend(take(table, &format!("run.{old}")).map(|value| (new.to_owned(), value)));
    }
    for [flag, origin] in ORIGINS {
        if take(table, &format!("run.{flag}")) == Some(true.into()) {
            inputs.insert("weights".to_owned(), origin.into());
        }
    }
    if !inputs.is_empty() {
        table.entry("inputs").or_insert(inputs.into());
    }

    if table.get("cpu_kernels") == Some(&"m2t".into()) {
        table["cpu_kernels"] = "m2t2".into();
    }

    if let Some(Value::Table(augment)) = table.get_mut("augment") {
        let fixed = augment
            .remove("fixed_windows")
            .filter(|kind| *kind != "none".into());
        let random = augment.remove("crop_window").map(|is_on| match is_on {
            Value::Boolean(true) => "random".into(),
            Value::Boolean(false) => "none".into(),
            wrong => wrong,
        });
        if let Some(windows) = fixed.or(random) {
            augment.entry("windows").or_insert(windows);
        }
    }

    if let Some(Value::Table(run)) = table.get_mut("run") {
        if run.remove("more_loader_threads") == Some(true.into()) {
            run.insert("loader_threads".to_owned(), 0.into());
        }
        if let Some(every) = run.remove("replica_check").filter(|every| *every != 0.into()) {
            run.entry("verify_every").or_insert(every);
        }
        if run.get("weights_pixels") == Some(&0.into()) {
            run.remove("weights_pixels");
        }
    }
}

/// A recipe that release 0.18 printed has a method's name, and lacks the keys that the name would now set.
fn keep_printed_method(table: &mut Table) {
    let loss = table.get("loss_function").and_then(Value::as_str);
    let Some(name) = loss.filter(|name| !name.contains(' ') && table.contains_key("augment_on")) else {
        return;
    };
    if name == "dino" {
        take(table, "loss_options.teacher_momentum");
    }
    table.entry("projector_kind").or_insert("byol".into());
    table.entry("student_norm").or_insert("batch".into());
}

/// Removes a key, in whose name dots separate tables.
pub(crate) fn take(table: &mut Table, key: &str) -> Option<Value> {
    match key.split_once('.') {
        None => table.remove(key),
        Some((name, key)) => table.get_mut(name)?.as_table_mut()?.remove(key),
    }
}

fn fill(table: &mut Table, missing: Table) {
    for (key, value) in missing {
        match (table.get_mut(&key), value) {
            (Some(Value::Table(own)), Value::Table(missing)) => fill(own, missing),
            (Some(_), _) => {}
            (None, value) => drop(table.insert(key, value)),
        }
    }
}

/// A run that has not recorded its preset is named after it, or after a file, which is taken to have kept its base.
pub(crate) fn assumed_base(name: &str, is_preset: bool, is_preset_asked_for: bool) -> Option<String> {
    if is_preset {
        return Some(name.to_owned());
    }
    (name == "automatic" || is_preset_asked_for).then(String::new)
}
