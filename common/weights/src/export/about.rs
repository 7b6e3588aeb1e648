//! Metadata of an exported file, and warnings about files that no class of the library can load.

use std::collections::BTreeMap;

use m2t_common::network::{Arch, Model, PUBLISHED_CHANNELS, Stem, family, module};
use m2t_common::protocol::manifest::Manifest;
use m2t_common::recipe::Method;

use super::{ExportFormat, ExportScope, Head, NamingScheme, Subject};
use crate::health;
use crate::import::pretrained::ModelView;
use crate::import::public_name;
use crate::source_form::FILES_KEY;

/// The key by which an export is recognised.
const VERSION_KEY: &str = "m2t_version";

/// Texts by key.
pub(super) type About = BTreeMap<&'static str, String>;

impl ModelView {
    /// Returns the metadata that exports share with files of features.
    pub fn about(&self) -> About {
        let mut about = About::from([
            // `transformers` and other libraries check this key before they load a file.
            ("format", "pt".to_owned()),
            (VERSION_KEY, env!("CARGO_PKG_VERSION").to_owned()),
            ("pixels", self.pixels.to_string()),
        ]);

        for (key, range) in self.value_ranges().by_key() {
            about.insert(key, range.to_string());
        }
        if !self.images.bands.is_empty() {
            about.insert("bands", self.images.bands.to_string());
        }
        about
    }
}

/// Returns the first lines of the card of a run with this network and method, or else of a pretrained model.
pub(super) fn card_beginning(run: Option<(Arch, Method)>) -> String {
    let Some((arch, method)) = run else {
        return "---\ntags: [exported-by-m2t]\n---\n".to_owned();
    };
    format!(
        "---\ntags: [self-supervised, {}, {}]\n---\n",
        arch.traits().tag,
        method.tag()
    )
}

pub(super) fn of_run(subject: Subject<'_>, manifest: &Manifest) -> About {
    let recipe = &manifest.recipe;
    let mut about = metadata(subject);
    about.extend([
        ("step", manifest.step.to_string()),
        ("recipe", recipe.public_name().to_owned()),
        ("recipe_digest", manifest.recipe_digest.to_string()),
        ("state_digest", manifest.state_digest.clone()),
    ]);

    if subject.source.is_some() {
        about.insert("trained_pixels", recipe.training.pixels.to_string());
    }
    if subject.export.projector {
        about.insert("projector", recipe.model.low_dim.to_string());
    }
    if subject.export.what == ExportScope::All {
        // Everything that `m2t import` needs to continue the run elsewhere.
        about.insert("n_samples", manifest.n_samples.to_string());
        let mut public = recipe.public();
        public.inputs.teacher = public_name(&recipe.inputs.teacher).unwrap_or_default();
        about.insert(
            "recipe_json",
            serde_json::to_string(&public).expect("a recipe is plain data"),
        );
    }
    about
}

pub(super) fn of_model(subject: Subject<'_>, name: Option<&str>, blake3: &str) -> About {
    let mut about = metadata(subject);
    about.extend(name.map(|name| ("model", name.to_owned())));
    about.insert("model_blake3", blake3.to_owned());
    about
}

/// Returns the metadata of every export. Numbers and lists are JSON.
fn metadata(subject: Subject<'_>) -> About {
    let Subject {
        export,
        format,
        view,
        model,
        head,
        ..
    } = subject;
    let [mean, std] = view.mean_and_std();
    let mut about = view.about();
    let defect = subject.defect.into_iter().flat_map(health::metadata);
    // m2t reads such a file as it read the source.
    if export.like_source && subject.in_source().is_some() {
        about.retain(|key, _| ["format", VERSION_KEY].contains(key));
        about.extend(defect);
        return about;
    }

    about.extend([
        (
            "arch",
            model.map_or("vit".to_owned(), |model| model.arch.to_string()),
        ),
        ("resize", view.framing.resized_side(view.pixels).to_string()),
        ("interpolation", "bilinear".to_owned()),
        ("mean", format!("{mean:?}")),
        ("std", format!("{std:?}")),
        ("background", format!("{:?}", view.images.background)),
    ]);
    about.extend(head.map(Head::about));
    about.extend(defect);

    for (key, is_set) in [
        ("squeezed", view.framing.is_squeezed),
        ("preprocess", export.preprocess),
        (Head::PATCHES_KEY, subject.has_patches()),
    ] {
        if is_set {
            about.insert(key, "true".to_owned());
        }
    }
    if let Some(model) = model {
        about.extend([
            ("channels", model.channels.to_string()),
            ("stem", model.stem.to_string()),
        ]);
    }
    if export.what == ExportScope::All {
        about.insert("what", "all".to_owned());
        return about;
    }

    // With its configuration or description, m2t can read the export again.
    let mut own_names = None;
    if let Some((library, config)) = subject.library_config() {
        about.extend([
            (family::CONFIG_KEY, config.to_string()),
            (
                Head::WIDTH_KEY,
                head.map_or(subject.width() as usize, Head::width).to_string(),
            ),
        ]);
        own_names = Some(library.to_string());
        if let Some(form) = subject.in_source() {
            let files = serde_json::to_string(&form.layout.files).expect("they are plain data");
            about.insert(FILES_KEY, files);
        }
    } else if let Some(own) = subject.module().filter(|_| format != ExportFormat::Onnx) {
        about.insert(module::KEY, own.description.clone());
        own_names = Some("module".to_owned());
    }

    let names = match format {
        _ if let Some(names) = own_names => names,
        _ if format.is_folder() => format.to_string(),
        ExportFormat::Onnx if model.is_none_or(|model| model.arch.resnet().is_none()) => {
            NamingScheme::Timm.to_string()
        }
        _ => export.names().to_string(),
    };
    about.extend([
        ("what", "encoder".to_owned()),
        ("side", export.side().to_string()),
        ("names", names),
    ]);
    about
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
