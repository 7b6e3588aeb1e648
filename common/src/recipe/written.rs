//! Reads the layers into a [`Recipe`], and checks what concerns several keys.

use std::time::Duration;

use toml::Value;

use super::error::RecipeError;
use super::keys::Key;
use super::layers::{Layers, leaves, lookup};
use super::resolved::{ResolvedEntry, ResolvedRecipe, ValueOrigin};
use super::validate::{Checked, Validator};
use super::{
    Dtype, Inputs, Length, LossKind, Method, OptimizerKind, Recipe, Reduction, TeacherStatistics, Training,
    WholeRanks, Windows, diagnostics, key, loss_function, loss_options, presets,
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
    loss_options::take_temperature(&mut layers, before);
    let given = typed(&layers)?;
    let mut idle = loss_options::settle(&mut layers, &given, &diagnostics::read(before)?)?;
    let given = typed(&layers)?;
    let check = Validator(&layers);
    given.check(&check)?;
    idle.extend(given.check_open_ends(&check).err().map(|error| error.to_string()));
    idle.extend(settle_idle_keys(&given, &mut layers, before));

    let mut recipe = diagnostics::read(&layers)?;
    recipe.name_method();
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

/// Returns a sentence on each such key that the user has changed, unless a higher layer took its effect away. Zero claims no effect.
fn settle_idle_keys(given: &Recipe, layers: &mut Layers, before: &Layers) -> Vec<String> {
    let no_loss = Value::from("");
    let mut sentences = Vec::new();
    for (key, value) in leaves(&given.table()) {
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
        let is_overridden = layers.origin(cause.name).precedence() > origin.precedence();
        if !origin.is_users() || origin.is_generated() || is_neutral || is_overridden {
            layers.put(&key, former.clone(), &before.origin(&key));
            continue;
        }

        let check = Validator(layers);
        let circumstance = if cause.name == key::linear::side.name {
            "in a linear evaluation".to_owned()
        } else if cause.name == key::distill::digest.name {
            "in a distillation".to_owned()
        } else {
            format!("with {}", check.cite(cause))
        };
        let problem = format!("has no effect {circumstance}; leave out the key");
        sentences.push(check.entry(&key, problem).to_string());
    }
    sentences
}

/// Returns the keys in the order of their declarations, those outside tables first. A published method's program needs no entry.
fn entries(recipe: &Recipe, layers: &Layers) -> Vec<ResolvedEntry> {
    let mut keys = leaves(&recipe.table());
    let is_published = recipe.method().program().as_ref() == Some(&recipe.training.loss_function);
    keys.retain(|(key, _)| key != loss_function::KEY || !is_published);
    keys.sort_by_cached_key(|(name, _)| {
        let place = Key::find(name).and_then(|own| Key::all().position(|key| key.name == own.name));
        (name.contains('.'), place.unwrap_or(usize::MAX))
    });

    let entry = |(key, value): (String, Value)| ResolvedEntry {
        origin: match layers.origin(&key) {
            _ if key.starts_with(Inputs::PREFIX) => ValueOrigin::Input,
            origin => origin,
        },
        value,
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
            return check.refuse(key::linear::side, &[], problem);
        }
        let is_of_file = training
            .distill
            .as_ref()
            .is_some_and(|distill| distill.framing().is_none());
        if is_of_file && self.augment.windows == Windows::Tiles {
            let problem =
                "needs a teacher that sees the tiles, which a file of features does not; leave out the key";
            return check.refuse(key::augment::windows, &[], problem);
        }
        if training.warm_start.stores_frozen_state && check.0.origin(key::stores_frozen_state.name).is_users()
        {
            return check.refuse(
                key::stores_frozen_state,
                &[],
                "describes the checkpoints of a stored run; leave out the key",
            );
        }
        if self.run.folds == 1 {
            return check.refuse(
                key::run::folds,
                &[],
                "leaves no images to learn from; write 5, or 0 for none",
            );
        }

        self.check_backbone(check)?;
        self.check_network(check)?;
        self.check_method(check)?;
        self.check_norms(check)?;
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
                    key::arch,
                    &[],
                    "comes with a backbone file; leave out the key, and give --init FILE",
                );
            }
            return Ok(());
        };

        let conditions: [(&Key, bool); _] = [
            (
                key::arch,
                self.model.arch == Arch::Backbone
                    || self.names_its_backbone()
                    || self.model.backbone.is_none(),
            ),
            (key::channels, self.model.channels == PUBLISHED_CHANNELS),
            (key::stem, self.model.stem == Stem::Imagenet),
            (key::backbone, BackboneSummary::is_name(&backbone.name)),
        ];
        for (key, is_right) in conditions {
            if !is_right {
                return check.refuse(
                    key,
                    &[],
                    format!("cannot change the network {:?}; leave out the key", backbone.name),
                );
            }
        }
        let misfit = training.views.misfit(&self.model, training.pixels);
        misfit.map_or(Ok(()), |(key, problem)| check.refuse(key, &[], problem))
    }

    fn check_network(&self, check: &Validator<'_>) -> Checked {
        let training = &self.training;
        let arch = self.model.arch;
        let traits = arch.traits();

        if !self.model.channels.is_multiple_of(traits.channel_step) {
            let problem = format!("must be a multiple of {} for a {arch}", traits.channel_step);
            check.refuse(key::channels, &[key::arch], problem)
        } else if self.model.stem == Stem::Small && !traits.has_small_stem {
            let problem =
                format!("does not exist for a {arch}; write \"imagenet\", and raise pixels instead");
            check.refuse(key::stem, &[key::arch], problem)
        } else if training.drops_tokens() && training.linear.is_some() {
            check.refuse(
                key::drop_tokens,
                &[],
                "needs a student, which a linear evaluation lacks; leave out the key",
            )
        } else if training.drops_tokens() && self.has_patch_loss() {
            let problem =
                "does not work with a loss on patches; leave out the key, or set distill.patch_share = 0";
            check.refuse(key::drop_tokens, &[key::distill::patch_share], problem)
        } else {
            Ok(())
        }
    }

    /// A failure counts as an idle key, because a start may yet bring another network, or a teacher.
    fn check_open_ends(&self, check: &Validator<'_>) -> Checked {
        let training = &self.training;
        if training.drop_path > 0.0 && !self.model.can_drop_branches() {
            check.refuse(
                key::drop_path,
                &[key::arch],
                "needs a ViT or a ConvNeXt; set it to 0",
            )
        } else if training.drops_tokens() && !self.model.is_vit() {
            let problem = "needs a built-in or pretrained ViT, because other networks and modules take all pixels; leave out the key";
            check.refuse(key::drop_tokens, &[key::arch], problem)
        } else if self.ignores_small_weight() && check.0.origin(key::views::small_weight.name).is_users() {
            let problem = "has no effect on a loss that takes all views at once; leave out the key";
            check.refuse(key::views::small_weight, &[key::loss], problem)
        } else if training.loss == Method::Distillation && training.distill.is_none() {
            check.refuse(key::loss, &[], "needs a teacher; give it with --distill")
        } else {
            Ok(())
        }
    }

    fn ignores_small_weight(&self) -> bool {
        let function = self.training.function().ok().flatten();
        self.training.views.small_weight != 1.0 && function.is_some_and(|own| own.takes_all_views())
    }

    fn check_method(&self, check: &Validator<'_>) -> Checked {
        let training = &self.training;
        let has_one_view = training.distill.is_some() || training.linear.is_some();
        let of_several_views: [(&Key, bool); _] = [
            (key::loss, training.loss.kind() != LossKind::Distance),
            (key::views::large, training.views.large > 2),
            (key::views::small, training.views.small > 0),
            (key::views::cutout, training.views.cutout > 0),
            (key::drop_path, training.drop_path > 0.0),
        ];

        if has_one_view && let Some((key, _)) = of_several_views.into_iter().find(|(_, is_set)| *is_set) {
            let problem = "needs a method that compares two views, which a distillation or a linear evaluation does not; leave out the key";
            check.refuse(key, &[], problem)
        } else if let Err(problem) = self.check_function() {
            check.refuse(key::loss_function, &[key::loss, key::loss_sees], problem)
        } else if training.optimizer == OptimizerKind::Muon && training.clip_each_parameter {
            check.refuse(
                key::clip_each_parameter,
                &[key::optimizer],
                "does not work with Muon; set it to false",
            )
        } else if training.optimizer.has_adamw() && training.momentum >= 1.0 {
            check.refuse(
                key::momentum,
                &[key::optimizer],
                "must be below 1 for AdamW and Muon; write 0.9",
            )
        } else if self.run.elastic && self.needs_whole_ranks() == Some(WholeRanks::LocalStatistics) {
            let problem = "does not work with teacher_statistics = \"local\", where each rank has its own statistics; leave out one of the two";
            check.refuse(key::run::elastic, &[key::teacher_statistics], problem)
        } else {
            Ok(())
        }
    }

    /// With a synchronised norm, a device computes its ranks as one slice, so nothing else can be kept for each of them.
    fn check_norms(&self, check: &Validator<'_>) -> Checked {
        let synchronised: &Key = match self.synchronised_norms() {
            norms if norms.student => key::student_norm,
            norms if norms.teacher => key::teacher_norm,
            _ => return Ok(()),
        };

        if self.training.teacher_statistics == TeacherStatistics::Local {
            let problem = "needs statistics that all ranks share; set teacher_statistics = \"global\"";
            check.refuse(synchronised, &[key::teacher_statistics], problem)
        } else if self.method().kind() != LossKind::Distance && !self.loss_sees_batch() {
            let problem = "needs a loss that sees the whole batch; set loss_sees = \"batch\"";
            check.refuse(synchronised, &[key::loss_sees], problem)
        } else {
            Ok(())
        }
    }

    fn check_durations(&self, check: &Validator<'_>) -> Checked {
        const HEARTBEAT: &Key = &key::run::heartbeat_timeout.key;
        let shortest = Duration::from_millis(100);
        let step = RunTimeouts::of(self.run.heartbeat_timeout).step();

        // A read that hangs must be repeated before its step times out.
        if !(shortest..=step).contains(&self.run.read_timeout) {
            let problem = format!(
                "must lie between \"100ms\" and the shortest deadline of a step, which is {} s with {}",
                step.as_secs_f64(),
                check.cite(HEARTBEAT)
            );
            check.refuse(key::run::read_timeout, &[HEARTBEAT], problem)
        } else if self.run.data_wait < Duration::from_secs(1) {
            check.refuse(key::run::data_wait, &[], "must be at least \"1s\"")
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
            check.refuse(key::reduction, &[key::dtype], problem)
        } else if training.reduction == Reduction::Exact16 && training.world > most {
            let problem = format!("is too coarse for more than {most} ranks; write \"exact32\"");
            check.refuse(key::reduction, &[key::world], problem)
        } else {
            Ok(())
        }
    }

    fn check_batch(&self, check: &Validator<'_>) -> Checked {
        let training = &self.training;
        let batch = u64::from(training.batch);
        let world = u64::from(training.world);
        let group = batch / world;
        let cited = check.cite(key::world);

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
        check.refuse(key::batch, &[key::world], problem)
    }

    /// Checks the schedule as far as possible without the data set. `Recipe::plan` checks the rest.
    fn check_schedule(&self, check: &Validator<'_>) -> Checked {
        let training = &self.training;
        if !training.milestones.is_sorted_by(|one, next| one < next) {
            return check.refuse(key::milestones, &[], "must ascend, each epoch once");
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
            LearningRateSchedule::WarmupCosine if *warmup_epochs > *epochs as f64 => {
                let problem = format!(
                    "is longer than the run of {}; lower warmup_epochs, for example to {}, or train longer",
                    check.cite(key::epochs),
                    *epochs as f64 / 10.0
                );
                check.refuse(key::warmup_epochs, &[key::epochs, key::lr_schedule], problem)
            }
            LearningRateSchedule::Multistep if milestones.last() >= Some(epochs) => {
                let problem = format!(
                    "does not end before {}; write the epochs at which the rate drops, from 1 to {}",
                    check.cite(key::epochs),
                    epochs - 1
                );
                check.refuse(key::milestones, &[key::epochs, key::lr_schedule], problem)
            }
            _ => Ok(()),
        }
    }
}
