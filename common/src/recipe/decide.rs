//! Decides the recipe of a new run. No other function applies a rule, and this one does no I/O.

use super::draft::Draft;
use super::error::RecipeError;
use super::facts::Facts;
use super::layers::Layers;
use super::request::Request;
use super::resolved::ResolvedRecipe;
use super::rules;

/// Stacks the defaults, the base, `--set` and `--world`, of which later ones win. The pretrained weights and the rules
/// then fill in the keys that the user left open. Fails with the first key or value that is wrong.
pub fn decide(request: &Request, facts: &Facts) -> Result<ResolvedRecipe, RecipeError> {
    let mut layers = Layers::of_defaults();
    layers.request(request)?;

    let mut draft = Draft::new(layers, &request.base, facts)?;
    rules::apply(&mut draft);
    rules::check(&mut draft)?;
    draft.finish()
}

#[cfg(test)]
mod tests;
