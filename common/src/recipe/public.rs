//! A recipe as exports, cards and reports pass it on: without paths and file names.
//!
//! Only `[run]` has these, so the digest stays the same. A key is private if it takes any text, so a new key needs no entry here.

use serde_json::{Value, json};

use super::{Recipe, RunConfig, automatic, presets};

/// Texts that never name a file.
const PUBLIC_TEXTS: [&str; 2] = ["distill_licence", "ignore_classes"];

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
        let mut run = json!(self.run);
        let all = run.clone();
        let keys = run.as_object_mut().expect("it is a struct");
        keys.retain(|key, _| !is_private(&all, key));
        for (key, default) in presets::defaults()["run"].as_table().into_iter().flatten() {
            if is_private(&all, key) {
                keys.insert(key.clone(), json!(default));
            }
        }

        Self {
            name: self.public_name().to_owned(),
            run: serde_json::from_value(run).expect("every key has a default"),
            ..self.clone()
        }
    }
}

fn is_private(run: &Value, key: &str) -> bool {
    // A dot stands for the training images.
    if PUBLIC_TEXTS.contains(&key) || run[key] == "." {
        return false;
    }

    let mut probe = run.clone();
    replace_texts(&mut probe[key]);
    run[key].to_string().contains('/')
        || (probe[key] != run[key] && serde_json::from_value::<RunConfig>(probe).is_ok())
}

fn replace_texts(value: &mut Value) {
    match value {
        Value::String(text) => "/any/path".clone_into(text),
        Value::Array(values) => values.iter_mut().for_each(replace_texts),
        Value::Object(fields) => fields.values_mut().for_each(replace_texts),
        _ => {}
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
        private.run.distill_source = "acme.npz".to_owned();
        private.run.encoder = "acme".into();

        assert_eq!(private.public(), of("custom", plain));
        assert_eq!(private.public().digest(), private.digest());
    }
}
