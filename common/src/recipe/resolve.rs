//! Short forms of [`decide()`] for callers that know nothing about data, devices, weights or an earlier run.

use std::path::Path;

use super::Recipe;
use super::decide::decide;
use super::error::RecipeError;
use super::facts::Facts;
use super::request::{Base, Request};
use super::resolved::ResolvedRecipe;

#[derive(Clone, Copy, Debug)]
pub enum RecipeSource<'a> {
    Preset(&'a str),
    Experiment {
        /// Stem of the file's name.
        name: &'a str,
        toml: &'a str,
    },
}

pub fn resolve(source: RecipeSource<'_>, sets: &[String], world: Option<u32>) -> Result<Recipe, RecipeError> {
    resolve_with_origins(source, sets, world).map(|resolved| resolved.recipe)
}

/// Like [`resolve()`], with the origin of each value.
pub fn resolve_with_origins(
    source: RecipeSource<'_>,
    sets: &[String],
    world: Option<u32>,
) -> Result<ResolvedRecipe, RecipeError> {
    let base = match source {
        RecipeSource::Preset(name) => Base::Preset(name.to_owned()),
        RecipeSource::Experiment { name, toml } => Base::Experiment {
            name: name.to_owned(),
            toml: toml.to_owned(),
        },
    };
    without_facts(base, sets, world)
}

/// Resolves the recipe that a command line names ([`Base::named`]).
pub fn load(
    named: &str,
    sets: &[String],
    world: Option<u32>,
    read: impl FnOnce(&Path) -> std::io::Result<String>,
) -> Result<ResolvedRecipe, RecipeError> {
    without_facts(Base::named(named, world, read)?, sets, world)
}

fn without_facts(base: Base, sets: &[String], world: Option<u32>) -> Result<ResolvedRecipe, RecipeError> {
    let sets = sets.to_vec();
    decide(&Request { base, sets, world }, &Facts::default())
}
