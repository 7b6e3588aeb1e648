//! Reads the layers into a [`Recipe`], and checks what concerns several keys.

use std::time::Duration;

use toml::{Table, Value};

use super::error::RecipeError;
use super::layers::{Layers, leaves, lookup};
use super::resolved::{ResolvedEntry, ResolvedRecipe, ValueOrigin};
use super::stored::NO_KEYS;
use super::validate::{Checked, Validator};
use super::{
    Dtype, Length, Loss, OptimizerKind, Recipe, Reduction, TeacherStatistics, Training, WeightDecayOn,
    Windows, diagnostics, loss_function, loss_options, presets,
};
use crate::network::{Arch, BackboneSummary, PUBLISHED_CHANNELS, Stem};
use crate::recipe::schedule::LearningRateSchedule;
use crate::recipe::timeouts::RunTimeouts;

/// Returns a recipe of which each value has its type and lies within its bounds. Its keys may still conflict.
pub(super) fn typed(layers: &Layers) -> Result<Recipe, RecipeError> {
    let recipe = diagnostics::read(layers)?;
    Validator(layers).within_bounds()?;
    if recipe.training.batch == 0 {
        recipe.check_batch(&Validator(layers))?;
    }
    Ok(recipe)
}

/// Fails with the first key or value that is wrong. Keys without an effect get the values that they had `before` the request.
pub(super) fn finish(mut layers: Layers, name: &str, before: &Layers) -> Result<ResolvedRecipe, RecipeError> {
    typed(&layers)?;
    let mut idle = loss_options::settle(&mut layers, before)?;
    let given = typed(&layers)?;
    given.check(&Validator(&layers))?;
    idle.extend(settle_idle_keys(&given, &mut layers, before));
    if let Err(error) = given.check_dropping(&Validator(&layers)) {
        idle.push(error.to_string());
    }

    let mut recipe = diagnostics::read(&layers)?;
    name.clone_into(&mut recipe.name);
    recipe.base.clone_from(&layers.base);
    if recipe.names_its_backbone() {
        recipe.model.arch = Arch::Backbone;
    }
    Ok(ResolvedRecipe {
        entries: entries(&recipe, &layers),
        recipe,
        for_weights: Vec::new(),
        idle,
    })
}

/// Returns all keys in canonical form: numbers in the type of their key, durations in their largest unit.
pub(super) fn table(recipe: &Recipe) -> Table {
    let mut table = Table::try_from(recipe).expect("a recipe is plain data");
    table.retain(|key, _| !NO_KEYS.contains(&key));
    table
}

/// Returns a sentence on each such key that the user has changed, unless a higher layer took its effect away. Zero claims no effect.
fn settle_idle_keys(given: &Recipe, layers: &mut Layers, before: &Layers) -> Vec<String> {
    let no_loss = Value::from("");
    let mut sentences = Vec::new();
    for (key, value) in leaves(&table(given)) {
        let former = before
            .value(&key)
            .or((key == loss_function::KEY).then_some(&no_loss));
        let Some((cause, former)) = given.idle_by(&key).zip(former) else {
            continue;
        };
        let is_zero = value == Value::Integer(0) || value == Value::Float(0.0);
        let is_neutral = is_zero || lookup(presets::defaults(), &key) == Some(&value);
        if value == *former || (is_neutral && before.origin(&key) != ValueOrigin::Stored) {
            continue;
        }

        let origin = layers.origin(&key);
        let is_overridden = layers.origin(cause).precedence() > origin.precedence();
        let is_generated = matches!(&origin, ValueOrigin::File { name, .. } if name.strip_suffix(".toml") == Some(presets::AUTOMATIC));
        if !origin.is_users() || is_generated || is_neutral || is_overridden {
            layers.put(&key, former.clone(), &before.origin(&key));
            continue;
        }

        let check = Validator(layers);
        let circumstance = match cause {
            "linear.side" => "in a linear evaluation".to_owned(),
            "distill.digest" => "in a distillation".to_owned(),
            cause => format!("with {}", check.cite(cause)),
        };
        sentences.push(format!(
            "{origin}: {} has no effect {circumstance}; leave out the key",
            check.setting(&key)
        ));
    }
    sentences
}

/// Returns the keys in the order of the defaults. Those without a default follow the others of their table.
fn entries(recipe: &Recipe, layers: &Layers) -> Vec<ResolvedEntry> {
    let usual = leaves(presets::defaults());
    let mut keys = leaves(&table(recipe));
    keys.sort_by_cached_key(|(key, _)| {
        let key = if key == "steps" { "epochs" } else { key };
        let table = key
            .split_once('.')
            .map(|(table, _)| presets::defaults().keys().position(|name| name == table));
        (
            table,
            usual
                .iter()
                .position(|(other, _)| other == key)
                .unwrap_or(usize::MAX),
        )
    });

    let entry = |(key, value): (String, Value)| ResolvedEntry {
        origin: layers.origin(&key),
        value: if key == loss_function::KEY {
            recipe.training.loss_value().into()
        } else {
            value
        },
        key,
    };
    keys.into_iter().map(entry).collect()
}

impl Recipe {
    /// Whether `arch` is the name of the network that the table `[backbone]` describes.
    fn names_its_backbone(&self) -> bool {
        let model = &self.model;
        model
            .backbone
            .as_ref()
            .is_some_and(|backbone| model.arch.describes(backbone))
    }

    fn check(&self, check: &Validator<'_>) -> Checked {
        let training = &self.training;
        training
            .linear
            .iter()
            .try_for_each(|linear| linear.check(self, check))?;
        training
            .distill
            .iter()
            .try_for_each(|distill| distill.check(check))?;
        if training.linear.is_some() && training.distill.is_some() {
            let problem =
                "belongs to a linear evaluation, which does not distil; leave out --distill and [distill]";
            return check.refuse("linear.side", &[], problem);
        }
        let is_of_file = training
            .distill
            .as_ref()
            .is_some_and(|distill| distill.framing().is_none());
        if is_of_file && self.augment.windows == Windows::Tiles {
            let problem =
                "needs a teacher that sees the tiles, which a file of features does not; leave out the key";
            return check.refuse("augment.windows", &[], problem);
        }
        if training.warm_start.stores_frozen_state && check.0.origin("stores_frozen_state").is_users() {
            return check.refuse(
                "stores_frozen_state",
                &[],
                "describes the checkpoints of a stored run; leave out the key",
            );
        }
        if self.run.folds == 1 {
            return check.refuse(
                "run.folds",
                &[],
                "leaves no images to learn from; write 5, or 0 for none",
            );
        }

        self.check_backbone(check)?;
        self.check_network(check)?;
        self.check_method(check)?;
        self.check_reduction(check)?;
        self.check_batch(check)?;
        self.check_schedule(check)?;
        self.check_durations(check)
    }

    fn check_backbone(&self, check: &Validator<'_>) -> Checked {
        let training = &self.training;
        let Some(backbone) = self.model.summary() else {
            if self.model.arch == Arch::Backbone {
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
                self.model.arch == Arch::Backbone
                    || self.names_its_backbone()
                    || self.model.backbone.is_none(),
            ),
            ("channels", self.model.channels == PUBLISHED_CHANNELS),
            ("stem", self.model.stem == Stem::Imagenet),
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
        let misfit = training.views.misfit(&self.model, training.pixels);
        misfit.map_or(Ok(()), |(key, problem)| check.refuse(&key, &[], problem))
    }

    fn check_network(&self, check: &Validator<'_>) -> Checked {
        let training = &self.training;
        let arch = self.model.arch;
        let traits = arch.traits();

        if !self.model.channels.is_multiple_of(traits.channel_step) {
            let problem = format!("must be a multiple of {} for a {arch}", traits.channel_step);
            check.refuse("channels", &["arch"], problem)
        } else if self.model.stem == Stem::Small && !traits.has_small_stem {
            let problem =
                format!("does not exist for a {arch}; write \"imagenet\", and raise pixels instead");
            check.refuse("stem", &["arch"], problem)
        } else if training.drops_tokens() && training.linear.is_some() {
            check.refuse(
                "drop_tokens",
                &[],
                "needs a student, which a linear evaluation lacks; leave out the key",
            )
        } else if training.drops_tokens() && self.has_patch_loss() {
            let problem =
                "does not work with a loss on patches; leave out the key, or set distill.patch_share = 0";
            check.refuse("drop_tokens", &["distill.patch_share"], problem)
        } else {
            Ok(())
        }
    }

    /// A failure counts as an idle key, because pretrained weights may yet bring another network.
    fn check_dropping(&self, check: &Validator<'_>) -> Checked {
        let training = &self.training;
        if training.drop_path > 0.0 && !self.model.can_drop_branches() {
            check.refuse("drop_path", &["arch"], "needs a ViT or a ConvNeXt; set it to 0")
        } else if training.drops_tokens() && !self.model.is_vit() {
            let problem = "needs a built-in or pretrained ViT, because other networks and modules take all pixels; leave out the key";
            check.refuse("drop_tokens", &["arch"], problem)
        } else {
            Ok(())
        }
    }

    fn check_method(&self, check: &Validator<'_>) -> Checked {
        let training = &self.training;
        let has_one_view = training.distill.is_some() || training.linear.is_some();
        let of_several_views = [
            ("loss", training.loss != Loss::Distance),
            ("views.large", training.views.large > 2),
            ("views.small", training.views.small > 0),
            ("views.cutout", training.views.cutout > 0),
            ("drop_path", training.drop_path > 0.0),
        ];

        if has_one_view && let Some((key, _)) = of_several_views.into_iter().find(|(_, is_set)| *is_set) {
            let problem = "needs a method that compares two views, which a distillation or a linear evaluation does not; leave out the key";
            check.refuse(key, &[], problem)
        } else if let Err(problem) = self.check_function() {
            check.refuse(loss_function::KEY, &["loss", "loss_sees"], problem)
        } else if training.optimizer == OptimizerKind::Sgd
            && training.weight_decay_on == WeightDecayOn::Matrices
        {
            check.refuse(
                "weight_decay_on",
                &["optimizer"],
                "needs AdamW or LARS; write \"all\"",
            )
        } else if training.optimizer.has_adamw() && training.momentum >= 1.0 {
            check.refuse(
                "momentum",
                &["optimizer"],
                "must be below 1 for AdamW and Muon; write 0.9",
            )
        } else if self.run.elastic && training.teacher_statistics == TeacherStatistics::Local {
            let problem = "does not work with teacher_statistics = \"local\", where each rank has its own statistics; leave out one of the two";
            check.refuse("run.elastic", &["teacher_statistics"], problem)
        } else {
            Ok(())
        }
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
        let training = &self.training;
        let most = Reduction::MOST_RANKS_IN_16_BITS;
        if training.reduction.is_narrow() && training.dtype == Dtype::Float64 {
            let problem = "would round the gradients of float64; write \"exact\"";
            check.refuse("reduction", &["dtype"], problem)
        } else if training.reduction == Reduction::Exact16 && training.world > most {
            let problem = format!("is too coarse for more than {most} ranks; write \"exact32\"");
            check.refuse("reduction", &["world"], problem)
        } else {
            Ok(())
        }
    }

    fn check_batch(&self, check: &Validator<'_>) -> Checked {
        let training = &self.training;
        let batch = u64::from(training.batch);
        let world = u64::from(training.world);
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
        let training = &self.training;
        if !training.milestones.is_sorted_by(|one, next| one < next) {
            return check.refuse("milestones", &[], "must ascend, each epoch once");
        }

        let Training {
            length: Length::Epochs(epochs),
            lr_schedule,
            warmup_epochs,
            milestones,
            ..
        } = &self.training
        else {
            return Ok(());
        };
        match lr_schedule {
            LearningRateSchedule::WarmupCosine if warmup_epochs > epochs => {
                let problem = format!(
                    "is longer than the run of {}; lower warmup_epochs, for example to {}, or train longer",
                    check.cite("epochs"),
                    epochs / 10
                );
                check.refuse("warmup_epochs", &["epochs", "lr_schedule"], problem)
            }
            LearningRateSchedule::Multistep if milestones.last() >= Some(epochs) => {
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
