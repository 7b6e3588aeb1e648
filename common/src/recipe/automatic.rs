//! The recipe of `m2t train DATA`, chosen from the data and the devices.
//!
//! Keys are chosen one after the other. A key that the user set stays as it is, and the later ones follow it. The choices
//! depend on no measurement, so one command on one kind of machine always gives one recipe.

use std::fmt::Write;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::resolve::RecipeSource;
use super::{
    Choice, LIGHT_HELD_OUT, LIGHT_MEMORY, Recipe, RecipeError, ResolvedRecipe, from_scratch, pretrained,
    resolve, resolve_with_origins,
};

/// Name of the recipe, and stem of the file in the output folder that records it.
pub const NAME: &str = "automatic";
/// Forward passes that a training image costs: two views, each through the teacher and thrice through the student.
pub const PASSES_AN_IMAGE: f64 = 8.0;

/// What the choices depend on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Situation {
    pub n_samples: u64,
    /// Typical length of an image's shorter side, in pixels.
    pub side: u32,
    pub held_out: HeldOut,
    /// Over all machines.
    pub n_devices: u32,
    /// Processor cores for each device.
    pub n_cores: u32,
    pub processor: Processor,
    /// The network of the pretrained weights as values of `--set`, if the run begins with any.
    pub pretrained: Option<Vec<String>>,
}

/// The images on which accuracy can be measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeldOut {
    /// The images have no labels.
    None,
    /// So many, apart from the training images.
    Apart(u64),
    /// Only the training images have labels.
    WithinData,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Processor {
    Cpu,
    /// One with instructions for bfloat16.
    CpuWithBfloat16,
    Gpu,
    GpuWithBfloat16,
}

impl Processor {
    fn is_gpu(self) -> bool {
        matches!(self, Self::Gpu | Self::GpuWithBfloat16)
    }

    fn has_bfloat16(self) -> bool {
        matches!(self, Self::CpuWithBfloat16 | Self::GpuWithBfloat16)
    }
}

/// Returns the recipe as an experiment file, with the reason for each value. It includes `sets` and `world`.
pub fn choose(situation: &Situation, sets: &[String], world: Option<u32>) -> Result<String, RecipeError> {
    let mut chooser = Chooser {
        situation,
        choices: users_choices(sets, world)?,
    };
    for set in situation.pretrained.iter().flatten() {
        let own = users_choices(std::slice::from_ref(set), None)?;
        own.into_iter()
            .for_each(|own| chooser.offer(Choice::new(&own.key, own.value, "of the pretrained weights")));
    }
    chooser.network();
    let batch = chooser.batch();
    chooser.devices();
    let n_steps = chooser.length(batch)?;
    chooser.rates(batch, n_steps);
    chooser.evaluation(batch, n_steps);
    chooser.recipe()?;
    Ok(chooser.file())
}

/// Returns the forward passes of one evaluation, through teacher and student.
pub fn passes_an_evaluation(situation: &Situation) -> u64 {
    let (n_memory, n_held_out) = match situation.held_out {
        HeldOut::None => (0, 0),
        HeldOut::Apart(n) => (situation.n_samples, n),
        HeldOut::WithinData => (situation.n_samples * 4 / 5, situation.n_samples / 5),
    };
    2 * (n_memory.min(LIGHT_MEMORY) + n_held_out.min(LIGHT_HELD_OUT))
}

/// Checks the user's keys, and returns them in their canonical form.
fn users_choices(sets: &[String], world: Option<u32>) -> Result<Vec<Choice>, RecipeError> {
    let nothing = RecipeSource::Experiment { name: NAME, toml: "" };
    let ResolvedRecipe { entries, .. } = resolve_with_origins(nothing, sets, world)?;
    let own = entries.iter().filter(|entry| entry.origin.is_users());
    Ok(own
        .map(|entry| Choice::new(&entry.key, &entry.value, "as given"))
        .collect())
}

struct Chooser<'a> {
    situation: &'a Situation,
    /// The user's, then those made so far.
    choices: Vec<Choice>,
}

impl Chooser<'_> {
    fn network(&mut self) {
        let Situation {
            n_samples,
            side,
            n_cores,
            n_devices,
            ..
        } = *self.situation;
        let is_gpu = self.situation.processor.is_gpu();
        let affordable = match n_cores.saturating_mul(n_devices) {
            _ if is_gpu => 224,
            0..16 => 64,
            16..64 => 128,
            _ => 224,
        };
        let reason = "the size of the images, as far as the devices can afford it";
        let pixels = self.pick("pixels", (side / 8 * 8).clamp(32, affordable), reason);
        let is_large = is_gpu && n_samples >= 100_000;
        self.pick(
            "arch",
            if is_large { "resnet50" } else { "resnet18" }.to_owned(),
            "for the data and the devices",
        );
        let stem = if is_gpu && pixels < 64 {
            "small"
        } else {
            "imagenet"
        };
        self.pick(
            "stem",
            stem.to_owned(),
            "for the size of the views and the devices",
        );
        self.pick(
            "hidden_dim",
            if is_large { 4096 } else { 1024 },
            "for the size of the data set",
        );
        let is_wide = is_large || self.situation.pretrained.is_none();
        self.pick(
            "low_dim",
            if is_wide { 256 } else { 128 },
            "for the data set and the weights",
        );
        if pixels < 128 {
            let reason = "small views have little detail to lose";
            if self.situation.pretrained.is_none() {
                self.offer_all(from_scratch::small_views(n_samples));
            }
            self.pick("augment.blur_p", [0.0, 0.0], reason);
            self.pick("augment.solarize_p", [0.0, 0.0], reason);
        }
    }

    fn batch(&mut self) -> u64 {
        let Situation {
            n_samples, n_devices, ..
        } = *self.situation;
        let usual = match self.situation.processor {
            Processor::Gpu | Processor::GpuWithBfloat16 => 64 * u64::from(n_devices),
            Processor::Cpu | Processor::CpuWithBfloat16 => (16 * u64::from(n_devices)).max(64),
        };
        // An epoch has at least three steps.
        let usual = usual.min(4096).min(n_samples / 3).max(2);
        let given: Option<u64> = self.known("batch");
        let batch = given.unwrap_or(usual);
        // The heads' BatchNorm needs some images in each rank.
        let most = u64::from(n_devices).min(batch / 8).max(1);
        let world = (1..=most).rfind(|&world| given.is_none() || batch.is_multiple_of(world));
        let world = self.pick(
            "world",
            world.unwrap_or(1),
            "a rank for each device that the batch can feed",
        );
        self.pick(
            "batch",
            (usual / world).max(2) * world,
            "for the data and the devices",
        )
    }

    fn devices(&mut self) {
        let Situation {
            n_cores, processor, ..
        } = *self.situation;
        let dtype = if processor.has_bfloat16() {
            "bfloat16"
        } else {
            "float32"
        };
        self.pick("dtype", dtype.to_owned(), "for the devices' instructions");
        if processor.is_gpu() {
            if self.known("run.deterministic") != Some(true) {
                self.pick(
                    "reduction",
                    "float".to_owned(),
                    "exact sums gain GPUs no equal bits",
                );
            }
        } else {
            let reason = "for the cores of a device";
            self.pick("threads_per_device", n_cores.min(1024), reason);
            self.pick("run.loader_threads", (n_cores / 2).clamp(1, 32), reason);
            self.pick("run.more_loader_threads", false, reason);
        }
        self.pick(
            "run.mixed_arithmetic",
            "allow".to_owned(),
            "so that the run continues on other hardware",
        );
    }

    /// Returns the number of steps.
    fn length(&mut self, batch: u64) -> Result<u64, RecipeError> {
        let per_epoch = (self.situation.n_samples / batch).max(1);
        if let Some(steps) = self.known("steps") {
            return Ok(steps);
        }
        // Multiply-adds in a second, and hours that a user will wait.
        let (speed, hours) = match self.situation.processor {
            Processor::Gpu => (5e12, 24.0),
            Processor::GpuWithBfloat16 => (15e12, 24.0),
            Processor::Cpu => (15e9 * f64::from(self.situation.n_cores), 2.0),
            Processor::CpuWithBfloat16 => (30e9 * f64::from(self.situation.n_cores), 2.0),
        };
        let (wanted, hours) = match self.situation.pretrained {
            Some(_) => ((1000 / per_epoch).clamp(10, 40), hours / 4.0),
            None => (100, hours),
        };
        let recipe = self.recipe()?;
        let an_image = PASSES_AN_IMAGE * recipe.model.multiply_adds(recipe.training.pixels);
        let budget = speed * f64::from(self.situation.n_devices) * hours * 3600.0;
        let affordable = (budget / an_image / (per_epoch * batch) as f64) as u64;
        let least = self.known("warmup_epochs").unwrap_or(0).max(1);
        let reason = "enough to learn, as far as the devices can afford it";
        Ok(self.pick("epochs", wanted.min(affordable).max(least), reason) * per_epoch)
    }

    fn rates(&mut self, batch: u64, n_steps: u64) {
        if self.situation.pretrained.is_some() {
            self.pick("warmup_epochs", 0, "the frozen steps take its place");
            return self.offer_all(pretrained::settings(batch, n_steps));
        }
        let n_epochs = n_steps / (self.situation.n_samples / batch).max(1);
        let warmup = (n_epochs / 10).max(1).min(n_epochs / 3);
        self.pick("warmup_epochs", warmup, "a tenth of the run");
        self.offer_all(from_scratch::rates(batch, n_steps));
    }

    fn evaluation(&mut self, batch: u64, n_steps: u64) {
        match self.situation.held_out {
            HeldOut::None => return,
            HeldOut::Apart(_) => {}
            HeldOut::WithinData => {
                self.pick("run.evaluate_on", ".".to_owned(), "there are no held-out images");
            }
        }
        self.pick("run.evaluate", "light".to_owned(), "the images have labels");
        let per_epoch = (self.situation.n_samples / batch).max(1);
        let an_epoch = PASSES_AN_IMAGE * (per_epoch * batch) as f64;
        let cheap = (10.0 * passes_an_evaluation(self.situation) as f64 / an_epoch).ceil() as u64;
        let every = cheap.max(n_steps / per_epoch / 20).clamp(1, 1_000_000);
        self.pick(
            "run.evaluate_every",
            every,
            "so that evaluations take about a tenth of the time",
        );
    }

    /// Gives `key` this value unless it has one, and returns the value that it has.
    fn pick<T: Serialize + DeserializeOwned>(&mut self, key: &str, value: T, reason: &str) -> T {
        self.offer(Choice::new(key, &value, reason));
        self.known(key).unwrap_or(value)
    }

    fn offer(&mut self, choice: Choice) {
        if !self.choices.iter().any(|made| made.key == choice.key) {
            self.choices.push(choice);
        }
    }

    fn offer_all(&mut self, choices: Vec<Choice>) {
        for choice in choices {
            self.offer(choice);
        }
    }

    fn known<T: DeserializeOwned>(&self, key: &str) -> Option<T> {
        let choice = self.choices.iter().find(|choice| choice.key == key)?;
        choice.value.clone().try_into().ok()
    }

    /// Resolves the choices so far.
    fn recipe(&self) -> Result<Recipe, RecipeError> {
        resolve(
            RecipeSource::Experiment {
                name: NAME,
                toml: &self.file(),
            },
            &[],
            None,
        )
    }

    fn file(&self) -> String {
        let mut text =
            "# What m2t train chose for this run. The same command reads it again, on any hardware.\n"
                .to_owned();
        for Choice { key, value, reason } in &self.choices {
            let line = format!("{key} = {value}");
            writeln!(text, "{line:<38} # {reason}").expect("a String takes what is written");
        }
        text
    }
}

#[cfg(test)]
mod tests;
