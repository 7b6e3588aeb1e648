//! Names the data set and the protocol of a result. Equal protocols get equal names, whichever command has followed them.

use std::path::Path;

use m2t_bucket::data_paths;
use m2t_common::quality::evaluation::{EvaluationLine, Method};
use m2t_common::recipe::facts::{DataFacts, HeldOut};
use m2t_common::recipe::{Base, EncoderKind, Facts, KnnSettings, Recipe, Request, decide};

/// The keys that decide how a head is trained.
const HEAD_KEYS: [&str; 16] = [
    "epochs",
    "steps",
    "batch",
    "world",
    "kept_out",
    "optimizer",
    "lr256",
    "lr_schedule",
    "milestones",
    "momentum",
    "weight_decay",
    "augment.crop_area",
    "augment.flip_p",
    "augment.jitter_p",
    "linear.draws",
    "linear.rates",
];
/// Folders whose parent names the data set.
const SPLITS: [&str; 5] = ["train", "val", "valid", "validation", "test"];

/// Returns a name such as `imagenet`, or `imagenet → imagenet-r`. The `test` set is `None` if it lies beside the training images.
pub fn data_name(train: Option<&Path>, test: Option<&Path>) -> String {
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
    let name = |path: &Path| {
        path.file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned()
    };
    let of_path = |path: &Path| match (path.parent().map(name), name(path)) {
        (Some(parent), split) if SPLITS.contains(&&*split) && !parent.is_empty() => {
            format!("{parent}/{split}")
        }
        (_, own) => own,
    };
    Vec::from_iter(data_paths::split(joined).iter().map(|path| of_path(path))).join(" + ")
}

/// Names the method of `line` and all that is unusual about it. `encoder` is the recipe that trained the encoder. The `words`
/// are what only the command knows; those of a linear head begin with its name.
pub fn protocol_of(line: &EvaluationLine, encoder: &Recipe, mut words: Vec<String>) -> String {
    if line.method != Method::Linear {
        words.insert(0, line.method.label().to_owned());
    }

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

/// Names the preset of a linear head, and the keys that differ from those that it has on `n_samples` images.
pub fn protocol_of_head(head: &Recipe, n_samples: u64) -> String {
    let preset = head
        .base
        .as_deref()
        .filter(|base| !base.is_empty())
        .unwrap_or(head.public_name());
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

    let usual = decide(&request, &facts)
        .map(|resolved| resolved.recipe.keys())
        .unwrap_or_default();
    let own = head.keys();
    let mut words = vec![preset.to_owned()];
    for key in HEAD_KEYS {
        if let Some(value) = own.get(key).filter(|value| usual.get(key) != Some(value)) {
            words.push(format!("{key} {}", value.to_string().replace('"', "")));
        }
    }
    words.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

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
