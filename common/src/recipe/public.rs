//! A recipe as exports, cards and reports pass it on: without paths and file names.
//!
//! Only its inputs and some keys of `[run]` have these, so the digest stays the same.

use super::keys::Key;
use super::layers::Layers;
use super::{Inputs, Recipe, automatic, presets};

impl Recipe {
    /// Returns the name, unless it is that of a user's file.
    pub fn public_name(&self) -> &str {
        if self.name == automatic::NAME || presets::find(&self.name).is_some() {
            return &self.name;
        }
        "custom"
    }

    /// Returns the recipe with its [`Self::public_name`], and with the defaults of the private keys.
    pub fn public(&self) -> Self {
        let mut layers = Layers::of_stored(self);
        for key in Key::all().filter(|key| key.is_private) {
            // A dot stands for the training images.
            if layers.text(key.name) != "." {
                layers.remove(key.name);
            }
        }

        Self {
            name: self.public_name().to_owned(),
            inputs: Inputs {
                weights: self.inputs.weights,
                teacher_licence: self.inputs.teacher_licence.clone(),
                teacher_multiply_adds: self.inputs.teacher_multiply_adds,
                is_best_encoder: self.inputs.is_best_encoder,
                ..Inputs::default()
            },
            ..self.with_keys(layers).expect("every key has a default")
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::recipe::resolve::{RecipeSource, resolve};

    #[test]
    fn a_public_recipe_lacks_names_of_files_and_nothing_else() {
        let of = |name, toml: &str| resolve(RecipeSource::Experiment { name, toml }, &[], None).unwrap();
        let plain = "[run]\nledger = 'full'\npause_limit = '7m'\nignore_classes = ['sky/cloud']\n";
        let mut private = of(
            "acme",
            &format!("{plain}evaluate_on = 'acme'\nannotations = ['/acme/masks']"),
        );
        private.inputs.teacher = "acme.npz".to_owned();
        private.inputs.encoder = "acme".into();

        assert_eq!(private.public(), of("custom", plain));
        assert_eq!(private.public().digest(), private.digest());
    }

    #[test]
    fn every_key_that_takes_a_path_is_private() {
        for key in super::Key::all()
            .filter(|key| !key.is_kept() && !key.is_private && key.name != "run.ignore_classes")
        {
            for path in ["'/any/path'", "['/any/path']"] {
                let set = format!("{}={path}", key.name);
                let public =
                    resolve(RecipeSource::Preset("demo"), &[set], None).map(|recipe| recipe.public());
                assert!(
                    !format!("{:?}", public.ok()).contains("/any/path"),
                    "{}",
                    key.name
                );
            }
        }
    }
}
