//! Names the data set and the protocol of a result. Equal protocols get equal names, whichever command has followed them.

use std::path::Path;

use m2t_bucket::data_paths;
use m2t_common::quality::evaluation::EvaluationLine;
use m2t_common::recipe::facts::{DataFacts, HeldOut};
use m2t_common::recipe::keys::{InHead, Key};
use m2t_common::recipe::{Bands, Base, EncoderKind, Facts, KnnSettings, LinearHead, Recipe, Request, decide};

use crate::names;

/// Returns a name such as `imagenet`, or `imagenet → imagenet-r`. The `test` set is `None` if it lies beside the training images.
pub(super) fn data_name(train: Option<&Path>, test: Option<&Path>) -> String {
    let train = train.map_or_else(|| "the run's images".to_owned(), title);
    let train = train.strip_suffix("/train").unwrap_or(&train);
    match test.map(title) {
        None => train.to_owned(),
        Some(test) => match test.strip_prefix(train).and_then(|rest| rest.strip_prefix('/')) {
            Some("val") => train.to_owned(),
            Some(split) => format!("{train} → {split}"),
            None => format!("{train} → {test}"),
        },
    }
}

fn title(joined: &Path) -> String {
    Vec::from_iter(data_paths::split(joined).iter().map(|path| names::title(path))).join(" + ")
}

/// What a result's protocol has beyond that which its line shows.
#[derive(Clone, Debug, Default)]
pub struct Conditions {
    /// The [name](protocol_of_head) of a linear head's training.
    pub head: Option<String>,
    /// Whether that training has steps left.
    pub is_unfinished: bool,
    /// A probe's regularisation, unless it has chosen that itself.
    pub ridge: Option<f64>,
    /// The channels of the images, unless they are the run's.
    pub bands: Option<Bands>,
    /// Whether black and white of the images are other than the run's.
    pub has_own_range: bool,
}

/// Names the method of `line` and all that is unusual about it. `encoder` is the recipe that trained the encoder.
pub(super) fn protocol_of(line: &EvaluationLine, encoder: &Recipe, conditions: &Conditions) -> String {
    let head = conditions.head.clone();
    let mut words = vec![head.unwrap_or_else(|| line.method.label().to_owned())];
    if conditions.is_unfinished {
        words.push(format!("unfinished after epoch {}", line.epoch));
    }
    words.extend(conditions.ridge.map(|ridge| format!("ridge {ridge}")));
    words.extend(conditions.bands.map(|bands| format!("bands {bands}")));
    words.extend(conditions.has_own_range.then(|| "its own range".to_owned()));

    if let Some(KnnSettings { k, temperature }) = line.settings.filter(|own| *own != KnnSettings::USUAL) {
        words.push(format!("k {k}, temperature {temperature}"));
    }
    if line
        .outcomes
        .as_ref()
        .is_some_and(|outcomes| outcomes.is_cross_validated)
    {
        words.push("cross-validated".to_owned());
    } else if line
        .context
        .is_some_and(|context| context.n_copies > context.n_left_out)
    {
        words.push("with duplicates".to_owned());
    }
    if let Some(n) = line.test.as_ref().and_then(|test| test.n_classes) {
        words.push(format!("among its {n} classes"));
    }

    let is_reference = line.encoder.is_reference();
    if line.encoder != EncoderKind::Teacher {
        words.push(line.encoder_name(encoder.result_name()));
    }
    if let Some(pixels) = line
        .pixels
        .filter(|pixels| *pixels != encoder.training.pixels && !is_reference)
    {
        words.push(format!("at {pixels} pixels"));
    }
    words.join(", ")
}

/// Names the preset of a linear head, and the keys that differ from those that it has for this `encoder` on `n_samples` images. A head
/// that has begun keeps its name, whatever becomes of the preset.
pub fn protocol_of_head(head: &Recipe, encoder: &Recipe, n_samples: u64) -> String {
    if let Some(recorded) = head.history.as_ref().and_then(|history| history.protocol.clone()) {
        return recorded;
    }

    let is_grid = head.training.linear.as_ref().is_some_and(LinearHead::is_grid);
    let preset = match head.base.as_deref().filter(|base| !base.is_empty()) {
        Some(base) => base,
        None if head.public_name() == head.name => &head.name,
        // A file without a base, such as `m2t recipe` prints.
        None if is_grid => "linear_grid",
        None => "linear_byol",
    };
    let request = Request {
        base: Base::Preset(preset.to_owned()),
        sets: Vec::new(),
        world: None,
    };
    let data = DataFacts {
        n_samples,
        n_classes: 2,
        side: None,
        n_tiles: None,
        n_annotated: 0,
        has_strips: false,
        held_out: HeldOut::None,
    };
    let facts = Facts {
        data: Some(data),
        ..Facts::default()
    };

    let mut usual = decide(&request, &facts)
        .map(|resolved| resolved.recipe.result_keys())
        .unwrap_or_default();
    usual.extend(encoder.keys_where(|key| key.in_head == InHead::Inherited));

    let mut own = head.result_keys();
    if let Some(linear) = &head.training.linear {
        let is_usual = is_grid && head.model.is_vit();
        usual.insert("linear.patches".to_owned(), is_usual.into());
        own.insert("linear.patches".to_owned(), linear.patches.into());
    }

    let mut words = vec![preset.to_owned()];
    for (key, value) in &own {
        let is_of_protocol =
            Key::find(key).is_some_and(|own| own.is_of_protocol() && own.in_head != InHead::Given);
        if is_of_protocol && usual.get(key) != Some(value) {
            words.push(format!("{key} {}", value.to_string().replace('"', "")));
        }
    }
    words.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn recipe(preset: &str, sets: &[&str]) -> Recipe {
        let request = Request {
            base: Base::Preset(preset.to_owned()),
            sets: Vec::from_iter(sets.iter().map(|&set| set.to_owned())),
            world: None,
        };
        decide(&request, &Facts::default()).unwrap().recipe
    }

    #[test]
    fn a_protocol_names_every_key_that_the_user_has_changed() {
        let encoder = recipe("demo", &["augment.evaluation_crop=0.9"]);
        for (set, words) in [
            ("seed=5", ""),
            ("channels=8", ""),
            ("augment.evaluation_crop=0.5", ", augment.evaluation_crop 0.5"),
            ("augment.quarter_turn_p=0.75", ", augment.quarter_turn_p 0.75"),
            ("dtype=bfloat16", ", dtype bfloat16"),
        ] {
            let mut head = recipe("linear_byol", &["augment.evaluation_crop=0.9", set]);
            let protocol = protocol_of_head(&head, &encoder, 100_000);
            assert_eq!(protocol, format!("linear_byol{words}"));

            head.name = "mine".to_owned();
            head.base = None;
            assert_eq!(protocol_of_head(&head, &encoder, 100_000), protocol);
        }
    }

    #[test]
    fn a_data_set_is_named_without_its_path() {
        for (train, test, name) in [
            ("/home/me/imagenet", None, "imagenet"),
            ("/data/imagenet/train", Some("/data/imagenet/val"), "imagenet"),
            ("/data/imagenet", Some("/data/imagenet/test"), "imagenet → test"),
            (
                "/data/imagenet/train",
                Some("/sets/imagenet-r"),
                "imagenet → imagenet-r",
            ),
            (
                "/data/imagenet/1percent.txt",
                Some("/data/imagenet/val"),
                "1percent.txt → imagenet/val",
            ),
        ] {
            assert_eq!(data_name(Some(train.as_ref()), test.map(Path::new)), name);
        }
    }
}
