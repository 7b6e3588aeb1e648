//! Chooses the recipe of an imported run: the one that the options name, the source's own, or one with its network.

use std::path::Path;

use itertools::Itertools;
use m2t_common::Step;
use m2t_common::network::Arch;
use m2t_common::recipe::facts::{DataFacts, HeldOut, Pretrained, Weights};
use m2t_common::recipe::{self, Base, Facts, Framing, Recipe, decide, resolve};

use super::content::unreadable;
use super::selection::SourceKind;
use super::source::ImportSource;
use super::{Import, ImportError, Request};

/// Default preset of the recipe.
const USUAL: &str = "8x_v100_100e";

/// Returns the recipe, and the step to continue from. Both are the file's unless an option changes them.
pub(super) fn choose(
    options: &Import,
    request: &Request,
    source: &ImportSource,
    n_samples: Option<u64>,
) -> Result<(Recipe, Step), ImportError> {
    if let Some(file) = &options.recipe {
        return Ok((read_resolved(file)?, Step(0)));
    }

    if let Some(experiment) = &options.experiment {
        let read = |path: &Path| m2t_system::read_text_at_most(path, recipe::MAX_FILE);
        let of_input = request.input.map(|kind| kind.inputs().normalisation.sets());
        let mut sets = Vec::from_iter(
            source
                .backbone
                .iter()
                .flat_map(|backbone| backbone.model.encoder_sets()),
        );
        sets.extend(of_input.into_iter().flatten().chain(options.sets.clone()));
        return for_source(
            Base::named(experiment, options.world, read)?,
            sets,
            options,
            source,
            n_samples,
        );
    }

    if let Some(own) = &source.exported_run
        && options.sets.is_empty()
        && options.world.is_none()
        && request.input.is_none()
    {
        own.recipe.check_bounds().map_err(|problem| {
            request.refuse(&format!("has an invalid recipe: {problem}; name another with -f"))
        })?;
        return Ok((own.recipe.clone(), own.step));
    }

    let framing = source.framing.map(Framing::sets).unwrap_or_default();
    let sets = [stated_sets(request, source)?, framing, options.sets.clone()].concat();
    for_source(Base::Preset(USUAL.to_owned()), sets, options, source, n_samples)
}

/// An encoder without heads gets the keys that `--init` gives it, because the run continues with the recipe that it has stored.
fn for_source(
    base: Base,
    sets: Vec<String>,
    options: &Import,
    source: &ImportSource,
    n_samples: Option<u64>,
) -> Result<(Recipe, Step), ImportError> {
    let data = |n_samples| DataFacts {
        n_samples,
        n_classes: 0,
        side: None,
        n_tiles: None,
        held_out: HeldOut::None,
        n_annotated: 0,
        has_strips: false,
    };
    let weights = Pretrained {
        sets: source.sets().unwrap_or_default(),
        pixels: source.pixels,
        framing: source.framing,
        ..Pretrained::default()
    };
    let facts = Facts {
        weights: (source.kind == SourceKind::Encoder).then_some(Weights::New(weights)),
        data: n_samples.map(data),
        ..Facts::default()
    };

    let world = options.world;
    let resolved = decide(&recipe::Request { base, sets, world }, &facts)?;
    resolved.refuse_idle_keys()?;
    Ok((resolved.recipe, Step(0)))
}

/// Returns the source's network and normalisation as settings for `--set`.
pub(super) fn stated_sets(request: &Request, source: &ImportSource) -> Result<Vec<String>, ImportError> {
    source.sets().map_err(|problem| {
        let lack = format!(
            "has none of the networks {} with the names of torchvision, timm or transformers: {problem}",
            Arch::with_layers().format(", ")
        );
        request.refuse_network(
            &lack,
            "give the weights of one of them, or save any other module with m2t_backbone.save",
        )
    })
}

/// Returns the default recipe with the settings that the source states.
pub(super) fn of_sets(request: &Request, sets: &[String]) -> Result<Recipe, ImportError> {
    resolve(resolve::RecipeSource::Preset(USUAL), sets, None).map_err(|problem| {
        request.refuse(&format!(
            "states what no recipe can have: {problem}; correct that, or override its normalisation, as with {}",
            request.advice(&["input=imagenet".to_owned()])
        ))
    })
}

fn read_resolved(file: &Path) -> Result<Recipe, ImportError> {
    let bytes = m2t_system::read_at_most(file, recipe::MAX_FILE).map_err(unreadable(file))?;
    let invalid = |problem: String| ImportError::InvalidRecipe {
        file: file.to_owned(),
        problem,
    };
    let recipe: Recipe = serde_json::from_slice(&bytes).map_err(|error| invalid(error.to_string()))?;
    recipe.check_bounds().map_err(invalid)?;
    Ok(recipe)
}
