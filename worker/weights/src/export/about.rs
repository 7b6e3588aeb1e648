//! Metadata of an exported file, and warnings about files that no class of the library can load.

use std::collections::BTreeMap;

use m2t_common::network::{Arch, Model, PUBLISHED_CHANNELS, Stem};
use m2t_common::protocol::manifest::Manifest;
use m2t_common::recipe::Framing;

use super::{Export, ExportFormat, ExportScope, NamingScheme};

/// The key by which an export is recognised.
pub(super) const VERSION_KEY: &str = "m2t_version";

/// Texts by key.
pub(super) type About = BTreeMap<&'static str, String>;

/// Returns the first lines of a card.
pub(super) fn card_beginning(arch: Arch) -> String {
    format!(
        "---\ntags: [self-supervised, {}, momentum2-teacher]\n---\n",
        arch.traits().tag
    )
}

/// Returns `None` for a file that begins otherwise. It is no card, and is not replaced.
pub(super) fn card_body(text: &str) -> Option<&str> {
    Arch::ALL
        .iter()
        .find_map(|arch| text.strip_prefix(&card_beginning(*arch)))
}

/// Returns the metadata. Numbers and lists are JSON.
pub(super) fn metadata(manifest: &Manifest, export: &Export, format: ExportFormat) -> About {
    let recipe = &manifest.recipe;
    let json = serde_json::to_string(recipe).expect("a recipe is plain data");
    let names = match format {
        _ if format.is_folder() => format.to_string(),
        ExportFormat::Onnx if recipe.model.arch.resnet().is_none() => NamingScheme::Timm.to_string(),
        _ => export.names().to_string(),
    };
    let of = match export.what {
        ExportScope::Encoder => vec![
            ("what", "encoder".to_owned()),
            ("side", export.side().name().to_owned()),
            ("names", names),
        ],
        // Everything that `m2t import` needs to continue the run elsewhere.
        ExportScope::All => vec![
            ("what", "all".to_owned()),
            ("n_samples", manifest.n_samples.to_string()),
            ("recipe_json", json),
        ],
    };
    let common = [
        // `transformers` and other libraries check this key before they load a file.
        ("format", "pt".to_owned()),
        (VERSION_KEY, env!("CARGO_PKG_VERSION").to_owned()),
        ("arch", recipe.model.arch.to_string()),
        ("channels", recipe.model.channels.to_string()),
        ("stem", recipe.model.stem.to_string()),
        ("step", manifest.step.to_string()),
        ("recipe", recipe.name.clone()),
        ("recipe_digest", manifest.recipe_digest.to_string()),
        ("state_digest", manifest.state_digest.clone()),
        ("pixels", recipe.training.pixels.to_string()),
        (
            "resize",
            Framing::USUAL.resized_side(recipe.training.pixels).to_string(),
        ),
        ("interpolation", "bilinear".to_owned()),
        ("mean", format!("{:?}", recipe.augment.mean)),
        ("std", format!("{:?}", recipe.augment.std)),
        ("background", format!("{:?}", recipe.images.background)),
    ];
    let ranges = recipe
        .value_ranges()
        .by_key()
        .map(|(key, range)| (key, range.to_string()));
    let bands = Some(recipe.images.bands).filter(|bands| !bands.is_empty());
    let bands = bands.map(|bands| ("bands", bands.to_string()));
    let projector = export
        .projector
        .then(|| ("projector", recipe.model.low_dim.to_string()));
    common
        .into_iter()
        .chain(ranges)
        .chain(bands)
        .chain(projector)
        .chain(of)
        .collect()
}

/// Returns the reason, if no class of the library can load the file as it is.
pub(super) fn misfit(model: &Model, library: NamingScheme) -> Option<String> {
    let arch = model.arch;
    if model.channels != PUBLISHED_CHANNELS {
        return Some(format!(
            "{library}'s {arch} cannot take this file: the recipe has channels = {}, and that class has {PUBLISHED_CHANNELS}; \
             load it with m2t.load_encoder in Python",
            model.channels
        ));
    }
    match model.stem {
        Stem::Imagenet => None,
        Stem::Small => Some(format!(
            "{library}'s {arch} cannot take this file as it is: the recipe has stem = \"small\"; load it with m2t.load_encoder \
             in Python, or give that class the same first layer, as `m2t export --help` shows"
        )),
    }
}

#[cfg(test)]
mod tests {
    use m2t_common::recipe::resolve::{RecipeSource, resolve};

    use super::*;

    #[test]
    fn a_network_that_the_library_lacks_is_written_and_it_says_so() {
        let experiment = RecipeSource::Experiment {
            name: "narrow",
            toml: "arch = \"resnet18\"\nchannels = 8\nstem = \"small\"",
        };
        let mut other = resolve(experiment, &[], None).unwrap().model;
        let narrow = misfit(&other, NamingScheme::Timm).unwrap();
        assert!(
            narrow.contains("timm's resnet18 cannot take this file: the recipe has channels = 8"),
            "{narrow}"
        );
        other.channels = 64;
        let small = misfit(&other, NamingScheme::Torchvision).unwrap();
        assert!(
            small.contains("cannot take this file as it is: the recipe has stem = \"small\""),
            "{small}"
        );
        other.stem = Stem::Imagenet;
        assert_eq!(misfit(&other, NamingScheme::Torchvision), None);
    }
}
