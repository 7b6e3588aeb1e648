//! What the user did not set follows from what they did.
//!
//! A value of the defaults or of a preset gives way where it does not fit the user's values or the data. A value that
//! the user wrote never does: if two of those conflict, the recipe is refused.

use itertools::Itertools;
use toml::Value;

use super::choice::Choice;
use super::layers::Layers;
use super::{Length, ResolvedRecipe, ValueOrigin, presets};
use crate::schedule::LearningRateSchedule;

/// Lets keys follow from other keys. Values of a wrong type are left to the checks that come later.
pub(super) fn from_keys(layers: &mut Layers) {
    warm_up(layers);
    milestones(layers);
    ranks(layers);
    loader_threads(layers);
}

/// The user's number of loader threads holds on every machine.
fn loader_threads(layers: &mut Layers) -> Option<()> {
    const MORE: &str = "run.more_loader_threads";
    let n_threads = users(layers, "run.loader_threads")?;
    if !layers.origin(MORE).is_users() {
        layers.follow(
            MORE,
            false.into(),
            &format!("follows run.loader_threads = {n_threads}"),
        );
    }
    Some(())
}

/// A warm-up of more than half of the run becomes a tenth of it.
fn warm_up(layers: &mut Layers) -> Option<()> {
    let epochs = users(layers, "epochs")?;
    let warmup = others(layers, "warmup_epochs")?;
    if warmup > epochs / 2 {
        let shorter = (epochs / 10).max(1).min(epochs / 3);
        layers.follow(
            "warmup_epochs",
            shorter.into(),
            &format!("follows epochs = {epochs}"),
        );
    }
    Some(())
}

/// A preset's milestones that lie beyond the run keep their shares of it.
fn milestones(layers: &mut Layers) -> Option<()> {
    let epochs = users(layers, "epochs")?;
    let ValueOrigin::Preset(preset) = layers.origin("milestones") else {
        return None;
    };
    let own = layers.value("milestones")?.as_array()?;
    let own: Vec<i64> = own.iter().filter_map(Value::as_integer).collect();
    if *own.last()? >= epochs {
        let preset = presets::find(&preset)?;
        let length = preset
            .get("epochs")
            .or(presets::defaults().get("epochs"))?
            .as_integer()?;
        let scaled = own
            .iter()
            .map(|at| at * epochs / length)
            .filter(|at| *at > 0)
            .dedup();
        layers.follow(
            "milestones",
            scaled.collect_vec().into(),
            &format!("follows epochs = {epochs}"),
        );
    }
    Some(())
}

/// Each rank needs the same number of images, at least 2.
fn ranks(layers: &mut Layers) -> Option<()> {
    let fits = |batch: i64, world: i64| batch % world == 0 && batch / world >= 2;
    if let Some(batch) = users(layers, "batch") {
        let usual = others(layers, "world")?;
        let world = (1..=usual)
            .rfind(|&world| fits(batch, world))
            .filter(|&world| world != usual)?;
        layers.follow("world", world.into(), &format!("follows batch = {batch}"));
    } else {
        let world = users(layers, "world")?;
        let usual = others(layers, "batch").filter(|&batch| !fits(batch, world))?;
        let batch = (usual / world).max(2) * world;
        layers.follow("batch", batch.into(), &format!("follows world = {world}"));
    }
    Some(())
}

/// Returns a positive number that the user set.
fn users(layers: &Layers, key: &str) -> Option<i64> {
    number(layers, key).filter(|_| layers.origin(key).is_users())
}

/// Returns a positive number that the user did not set.
fn others(layers: &Layers, key: &str) -> Option<i64> {
    number(layers, key).filter(|_| !layers.origin(key).is_users())
}

fn number(layers: &Layers, key: &str) -> Option<i64> {
    let number = layers.value(key)?.as_integer()?;
    (1..=i64::from(i32::MAX)).contains(&number).then_some(number)
}

impl ResolvedRecipe {
    /// Returns the keys that must change for the recipe to train on `n_samples` images, as far as the user left them
    /// open.
    pub fn fitted_to(&self, n_samples: u64) -> Vec<Choice> {
        let training = &self.recipe.training;
        let mut choices = Vec::new();
        let mut batch = self.recipe.global_batch();
        if n_samples < batch && !self.is_users("batch") {
            let usual = u64::from(training.world);
            let world = if self.is_users("world") {
                usual
            } else {
                usual.min(n_samples / 2).max(1)
            };
            if n_samples / world >= 2 {
                let reason = format!("follows the {n_samples} images");
                batch = n_samples / world * world;
                choices.push(Choice::new("batch", batch, &reason));
                choices.extend((world != usual).then(|| Choice::new("world", world, &reason)));
            }
        }
        let per_epoch = n_samples / batch;
        if let Length::Steps(steps) = training.length
            && training.course == LearningRateSchedule::WarmupCosine
            && training.warmup_epochs.saturating_mul(per_epoch) > steps
            && !self.is_users("warmup_epochs")
        {
            let reason = format!("follows steps = {steps}");
            choices.push(Choice::new("warmup_epochs", steps / 10 / per_epoch, &reason));
        }
        choices
    }
}

#[cfg(test)]
mod tests {
    use crate::recipe::resolve::RecipeSource;
    use crate::recipe::{ResolvedRecipe, resolve_with_origins};

    fn resolved(preset: &str, sets: &str) -> ResolvedRecipe {
        let sets: Vec<String> = sets.split_whitespace().map(str::to_owned).collect();
        resolve_with_origins(RecipeSource::Preset(preset), &sets, None).unwrap()
    }

    #[test]
    fn a_value_of_a_preset_gives_way_to_those_of_the_user() {
        let linear = "linear.classes=2 linear.digest=x epochs=10";
        for (preset, sets, expected) in [
            (
                "clothing_demo",
                "epochs=3",
                "warmup_epochs = 1 (follows epochs = 3)",
            ),
            (
                "clothing_demo",
                "epochs=5",
                "warmup_epochs = 1 (follows epochs = 5)",
            ),
            (
                "clothing_demo",
                "epochs=1",
                "warmup_epochs = 0 (follows epochs = 1)",
            ),
            ("clothing_demo", "epochs=8", ""),
            ("clothing_demo", "epochs=5 warmup_epochs=4", ""),
            ("8x_v100_100e", "batch=100", "world = 5 (follows batch = 100)"),
            ("8x_v100_100e", "batch=13", "world = 1 (follows batch = 13)"),
            ("8x_v100_100e", "world=3", "batch = 1023 (follows world = 3)"),
            (
                "8x_v100_100e",
                "world=1000",
                "batch = 2000 (follows world = 1000)",
            ),
            ("8x_v100_100e", "batch=256", ""),
            ("linear_moco", linear, "milestones = [6, 8] (follows epochs = 10)"),
        ] {
            let followed: Vec<String> = resolved(preset, sets)
                .followed()
                .map(|choice| choice.to_string())
                .collect();
            assert_eq!(followed.join("; "), expected, "{preset} {sets}");
        }
    }

    #[test]
    fn a_run_that_has_begun_keeps_its_warm_up() {
        let stored = resolved("clothing_demo", "epochs=5 warmup_epochs=4").recipe;
        assert_eq!(
            resolved("clothing_demo", "epochs=5").continuing(Some(&stored)),
            stored
        );
    }

    #[test]
    fn batch_and_warm_up_give_way_to_the_data() {
        for (sets, n_samples, expected) in [
            ("", 50, "batch=48"),
            ("", 5, "batch=4 world=2"),
            ("world=8", 5, ""),
            ("batch=1024", 50, ""),
            ("steps=100", 4096, ""),
            ("steps=30", 4096, "warmup_epochs=0"),
            ("steps=30 warmup_epochs=10", 4096, ""),
        ] {
            let choices = resolved("8x_v100_100e", sets).fitted_to(n_samples);
            let found: Vec<String> = choices.iter().map(super::Choice::as_set).collect();
            assert_eq!(found.join(" "), expected, "{sets} on {n_samples}");
        }
    }
}
