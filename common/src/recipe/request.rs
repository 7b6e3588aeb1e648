//! What the user asked for: a recipe to begin with, and the keys of the command line.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::Path;

use super::error::RecipeError;
use super::keys::Key;
use super::layers::{Layers, lookup};
use super::{LossFunction, Recipe, ValueOrigin, automatic, loss_function, presets};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    pub base: Base,
    /// Values of `--set`. Later ones win.
    pub sets: Vec<String>,
    /// The value of `--world`.
    pub world: Option<u32>,
}

impl Request {
    /// Returns the path that the user gives for `loss_function`, and the layer that has it.
    pub fn loss_file(&self) -> Option<(String, ValueOrigin)> {
        let mut layers = Layers::of_defaults();
        layers.request(self).ok()?;
        let path = layers.value(loss_function::KEY)?.as_str()?;
        let is_path = !path.is_empty() && !loss_function::is_text(path);
        is_path.then(|| (path.to_owned(), layers.origin(loss_function::KEY)))
    }

    /// Returns the keys that the user sets.
    pub fn given_keys(&self) -> BTreeSet<String> {
        let mut layers = Layers::of_defaults();
        match layers.request(self) {
            Ok(()) => layers
                .users_keys()
                .filter(|key| Key::find(key).is_some())
                .cloned()
                .collect(),
            Err(_) => BTreeSet::new(),
        }
    }

    /// Whether the defaults, the base and the user's keys give `key` the value that it has in `recipe`.
    pub fn agrees_on(&self, key: &str, recipe: &Recipe) -> bool {
        let mut layers = Layers::of_defaults();
        layers.request(self).is_ok() && layers.value(key) == lookup(&recipe.table(), key)
    }

    /// Replaces the path of a loss by the `content` of its file. The error is a clause about the file.
    pub fn include_loss(&mut self, content: &[u8]) -> Result<(), String> {
        let line = toml::Value::from(LossFunction::text_of_file(content)?);
        self.sets.push(format!("{}={line}", loss_function::KEY));
        Ok(())
    }
}

/// What lies between the defaults and the keys of the command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Base {
    Preset(String),
    Experiment {
        /// Stem of the file's name.
        name: String,
        toml: String,
    },
    /// The published run that is nearest to the world.
    ByWorld(presets::WorldChoice),
    /// m2t chooses from the data and the devices.
    Automatic,
}

impl Base {
    /// Returns what a command line names: a file ending in `.toml`, a preset, or the path of a published experiment
    /// file, among whose runs `world` may choose. Calls `read` for the text of a file.
    pub fn named(
        named: &str,
        world: Option<u32>,
        read: impl FnOnce(&Path) -> std::io::Result<String>,
    ) -> Result<Self, RecipeError> {
        let Some(name) = Self::name_of_file(named) else {
            return presets::choose(named, presets::if_published(named, world)).map(Self::Preset);
        };

        let toml = read(Path::new(named)).map_err(|source| RecipeError::Unreadable {
            path: named.into(),
            source,
        })?;
        Ok(Self::Experiment {
            name: name.to_owned(),
            toml,
        })
    }

    /// Returns an experiment file with all keys of `recipe`.
    pub fn of_recipe(recipe: &Recipe) -> Self {
        let mut repeated = recipe.clone();
        repeated.training.warm_start.stores_frozen_state = false;
        Self::Experiment {
            name: recipe.name.clone(),
            toml: repeated.table().to_string(),
        }
    }

    /// Returns the name of the recipe in an experiment file, or `None` if `named` is not the path of one.
    pub fn name_of_file(named: &str) -> Option<&str> {
        let path = Path::new(named);
        let stem = path.file_stem().and_then(OsStr::to_str);
        stem.filter(|_| {
            path.extension()
                .is_some_and(|ending| ending.eq_ignore_ascii_case("toml"))
        })
    }

    /// Whether this is an experiment file with at most comments, as a command that failed leaves it.
    pub fn is_empty_file(&self) -> bool {
        let is_empty = |toml: &str| toml.parse::<toml::Table>().is_ok_and(|keys| keys.is_empty());
        matches!(self, Self::Experiment { toml, .. } if is_empty(toml))
    }

    /// Returns the name of the recipe.
    pub fn name(&self) -> &str {
        match self {
            Self::Preset(name) | Self::Experiment { name, .. } => name,
            Self::ByWorld(choice) => choice.preset,
            Self::Automatic => automatic::NAME,
        }
    }
}
