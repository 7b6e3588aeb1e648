//! The published accuracies, and how a recipe differs from the run that reached one of them.

use itertools::Itertools;

use super::keys::{Effect, Key};
use super::presets::IMAGENET_IMAGES;
use super::resolve::{RecipeSource, resolve};
use super::{EncoderKind, Method, Recipe, automatic};

/// Top-1 accuracies on ImageNet in %, by linear evaluation, after 100, 200 and 300 epochs (arXiv 2101.07525).
const ACCURACIES: [(&str, [f64; 3]); 4] = [
    ("8x_v100", [70.7, 72.7, 73.8]),
    ("8x_2080ti", [70.4, 72.3, 72.9]),
    ("32x_v100", [70.3, 72.5, 73.7]),
    ("128x_2080ti", [69.0, 71.5, 72.3]),
];
const EPOCHS: [u32; 3] = [100, 200, 300];
/// The linear evaluation of all these figures.
const HEAD: &str = "linear_byol";
/// The same for other methods, each by the linear evaluation of the source that `published_methods.toml` names.
const OF_METHODS: [(&str, f64); 9] = [
    ("byol_resnet50", 62.5),
    ("simclr_resnet50", 64.5),
    ("moco_v3_resnet50", 68.9),
    ("swav_resnet50", 72.1),
    ("barlow_twins_resnet50", 62.9),
    ("vicreg_resnet50", 63.0),
    ("dino_resnet50", 68.2),
    ("dino_vit_small", 74.0),
    ("lejepa_vit_small", 64.0),
];
const IMAGENET_CLASSES: u32 = 1000;
const IMAGENET_HELD_OUT: u64 = 50_000;

/// An experiment file that differs from every published run in more keys is another experiment.
const MOST_DIFFERENCES: usize = 3;

/// The published run that is nearest to a recipe.
#[derive(Clone, Debug, PartialEq)]
pub struct PublishedRun {
    preset: String,
    top1: f64,
    differences: Vec<Difference>,
}

#[derive(Clone, Debug, PartialEq)]
struct Difference {
    key: String,
    own: String,
    published: String,
}

/// A finished linear evaluation of the last checkpoint of a run.
#[derive(Clone, Copy, Debug)]
pub struct LinearResult<'a> {
    pub pretraining: &'a Recipe,
    pub head: &'a Recipe,
    /// The training images of the encoder and of the head.
    pub n_samples: [u64; 2],
    pub n_held_out: u64,
    /// 0 to 1.
    pub top1: f64,
}

impl PublishedRun {
    /// Returns `None` for a recipe that neither has the name of a published run nor is close to one.
    pub fn of(recipe: &Recipe) -> Option<Self> {
        if recipe.name == automatic::NAME || recipe.training.linear.is_some() {
            return None;
        }

        let mut figures = Vec::from(OF_METHODS.map(|(preset, top1)| (preset.to_owned(), top1)));
        for (machines, accuracies) in ACCURACIES {
            let presets = EPOCHS.map(|n_epochs| format!("{machines}_{n_epochs}e"));
            figures.extend(presets.into_iter().zip(accuracies));
        }
        let mut runs = Vec::from_iter(figures.into_iter().map(|(preset, top1)| Self {
            differences: differences(recipe, &preset),
            preset,
            top1,
        }));

        // `--set epochs=200` turns one published run into another.
        runs.retain(|run| run.preset == recipe.name || run.differences.len() <= MOST_DIFFERENCES);
        let rank = |run: &Self| {
            (
                !run.is_same_method(),
                run.preset != recipe.name,
                run.differences.len(),
            )
        };
        runs.into_iter().min_by_key(rank)
    }

    fn is_same_method(&self) -> bool {
        self.differences.iter().all(Difference::keeps_method)
    }
}

impl Difference {
    /// Whether a result may still stand beside the published one.
    fn keeps_method(&self) -> bool {
        Key::find(&self.key).is_some_and(|key| key.effect == Effect::Arithmetic)
    }
}

impl std::fmt::Display for PublishedRun {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { preset, top1, .. } = self;
        write!(f, "{top1:.1} % top-1 on ImageNet for {preset}; ")?;
        if self.differences.is_empty() {
            f.write_str("this run has the same recipe")
        } else {
            write!(f, "this run has {}", self.differences.iter().format(", "))
        }
    }
}

impl std::fmt::Display for Difference {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { key, own, published } = self;
        if published == "unset" {
            write!(f, "{key} {own}")
        } else {
            write!(f, "{key} {own} instead of {published}")
        }
    }
}

impl LinearResult<'_> {
    /// Sets the result beside the published one. Returns `None` unless both recipes are the published ones, and the data have
    /// ImageNet's size.
    pub fn comparison(&self) -> Option<String> {
        let published = PublishedRun::of(self.pretraining).filter(PublishedRun::is_same_method)?;
        let linear = self.head.training.linear.as_ref()?;
        let is_imagenet = self.n_samples == [IMAGENET_IMAGES; 2]
            && self.n_held_out == IMAGENET_HELD_OUT
            && linear.classes == IMAGENET_CLASSES;
        let has_same_head = self.pretraining.method() == Method::Momentum2Teacher;
        if !is_imagenet || !has_same_head || linear.side != EncoderKind::Teacher {
            return None;
        }

        let of_head = differences(self.head, HEAD);
        if !of_head.iter().all(Difference::keeps_method) {
            return None;
        }

        let own = 100.0 * self.top1;
        let PublishedRun { preset, top1, .. } = &published;
        let mut text = format!(
            "{own:.2} % top-1 against the published {top1:.1} % for {preset} ({:+.2})",
            own - top1
        );
        for difference in &published.differences {
            text += &format!("; pretrained with {difference}");
        }
        for difference in of_head {
            text += &format!("; the head has {difference}");
        }
        Some(text)
    }
}

fn differences(recipe: &Recipe, preset: &str) -> Vec<Difference> {
    let difference = |key: &str, own: &str, published: &str| Difference {
        key: key.to_owned(),
        own: own.replace('"', ""),
        published: published.replace('"', ""),
    };
    let published = resolve(RecipeSource::Preset(preset), &[], None).expect("presets are valid");

    let mut all = Vec::new();
    for (key, own, theirs) in recipe.differences(&published) {
        // The published runs had local statistics and the presets have global ones, so either counts.
        let is_free =
            key == "teacher_statistics" || ["linear.digest", "linear.classes"].contains(&key.as_str());
        if Key::find(&key).is_some_and(Key::is_of_protocol) && !is_free {
            all.push(difference(&key, &own, &theirs));
        }
    }

    if recipe.run.elastic {
        all.push(difference("run.elastic", "true", "false"));
    }
    if recipe.is_from_weights() && recipe.training.linear.is_none() {
        all.push(difference("weights", "from --init", "random ones"));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recipe::presets;

    fn recipe(preset: &str, sets: &[&str]) -> Recipe {
        let sets = Vec::from_iter(sets.iter().map(ToString::to_string));
        resolve(RecipeSource::Preset(preset), &sets, None).unwrap()
    }

    fn described(recipe: &Recipe) -> String {
        PublishedRun::of(recipe).map_or_else(String::new, |run| run.to_string())
    }

    #[test]
    fn every_published_preset_is_its_own_row() {
        for name in [presets::names(), presets::of_methods()].concat() {
            let statistics = if name.ends_with('e') { "local" } else { "global" };
            let text = described(&recipe(
                &name,
                &["seed=3", &format!("teacher_statistics={statistics}")],
            ));
            assert!(
                text.ends_with(&format!("for {name}; this run has the same recipe")),
                "{text}"
            );
        }
    }

    #[test]
    fn the_start_lists_what_differs_from_the_row() {
        assert_eq!(
            described(&recipe(
                "128x_2080ti_100e",
                &["dtype=bfloat16", "epochs=50", "run.elastic=true"]
            )),
            "69.0 % top-1 on ImageNet for 128x_2080ti_100e; this run has dtype bfloat16 instead of float32, \
             epochs 50 instead of 100, run.elastic true instead of false"
        );
        assert!(described(&recipe("32x_v100_100e", &["epochs=200"])).starts_with("72.5 %"));

        let of_file = |toml| resolve(RecipeSource::Experiment { name: "mine", toml }, &[], None).unwrap();
        assert!(described(&of_file("base = \"32x_v100_100e\"\nlr256 = 0.4")).starts_with("70.3 %"));
        assert_eq!(
            described(&of_file(
                "arch = \"resnet18\"\npixels = 32\nepochs = 20\nworld = 1"
            )),
            ""
        );
    }

    #[test]
    fn only_the_published_recipes_on_imagenet_are_compared() {
        let compare = |pretraining: &[&str], head: &[&str], n_samples, n_held_out| {
            let result = LinearResult {
                pretraining: &recipe("32x_v100_100e", pretraining),
                head: &recipe(HEAD, &[&["linear.classes=1000"], head].concat()),
                n_samples,
                n_held_out,
                top1: 0.7012,
            };
            result.comparison()
        };
        let all = [IMAGENET_IMAGES; 2];
        let plain = "70.12 % top-1 against the published 70.3 % for 32x_v100_100e (-0.18)";

        assert_eq!(compare(&[], &[], all, 50_000).unwrap(), plain);
        assert_eq!(
            compare(&["dtype=bfloat16"], &[], all, 50_000).unwrap(),
            format!("{plain}; pretrained with dtype bfloat16 instead of float32")
        );
        assert_eq!(compare(&[], &["world=32"], all, 50_000), None);
        assert_eq!(compare(&["lr256=0.4"], &[], all, 50_000), None);
        assert_eq!(compare(&["channels=4"], &["channels=4"], all, 50_000), None);
        assert_eq!(compare(&[], &["epochs=10"], all, 50_000), None);
        assert_eq!(compare(&[], &["batch=512"], all, 50_000), None);
        assert_eq!(compare(&[], &["linear.side=student"], all, 50_000), None);
        assert_eq!(compare(&[], &[], [IMAGENET_IMAGES, 12_811], 50_000), None);
        assert_eq!(compare(&[], &[], [126_689, IMAGENET_IMAGES], 50_000), None);
        assert_eq!(compare(&[], &[], all, 10_000), None);
    }
}
