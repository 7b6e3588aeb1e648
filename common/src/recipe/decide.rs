//! Decides a recipe. No other function stacks layers or applies a rule, and this one does no I/O.

use super::draft::Draft;
use super::error::RecipeError;
use super::facts::{Facts, Weights};
use super::layers::Layers;
use super::request::{Base, Request};
use super::resolved::ResolvedRecipe;
use super::{Framing, rules};

/// Stacks the defaults, the base, `--set` and `--world`, of which later ones win. The pretrained weights and the rules
/// then fill in the keys that the user left open. Fails with the first key or value that is wrong.
pub fn decide(request: &Request, facts: &Facts) -> Result<ResolvedRecipe, RecipeError> {
    let mut draft = Draft::new(stack(request)?, &request.base, facts);
    match &facts.weights {
        Some(Weights::New(pretrained)) => {
            let mut sets = pretrained.sets.clone();
            sets.extend(pretrained.framing.into_iter().flat_map(Framing::sets));
            draft.adopt(&sets, "of the pretrained weights")?;
        }
        Some(Weights::Recorded(sets)) => draft.adopt(sets, "recorded in init.json")?,
        None => {
            let begun = facts
                .begun
                .as_ref()
                .and_then(|begun| begun.model.backbone.as_ref());
            draft.adopt(
                &begun.map(|backbone| backbone.sets()).unwrap_or_default(),
                "as the run began",
            )?;
        }
    }

    rules::apply(&mut draft);
    if let Some(problem) = rules::batch::lack_of_memory(&draft) {
        draft.refuse("batch", problem)?;
    }
    draft.finish()
}

fn stack(request: &Request) -> Result<Layers, RecipeError> {
    let mut layers = Layers::of_defaults();
    match &request.base {
        Base::Preset(name) => layers.preset(name)?,
        Base::Experiment { name, toml } => layers.experiment(name, toml)?,
        Base::ByWorld(choice) => layers.preset(choice.preset)?,
        Base::Automatic => {}
    }

    for set in &request.sets {
        layers.set(set)?;
    }
    if let Some(world) = request.world {
        layers.world(world);
    }
    Ok(layers)
}

#[cfg(test)]
mod tests;
