//! Has the recipe decided from the arguments, the output folder, and the facts that `m2t train` has gathered.
//!
//! A coordinator that was started by hand or by `m2t launch` knows neither data nor devices.

use std::path::Path;

use m2t_common::recipe::facts::{ENV_VAR, Weights};
use m2t_common::recipe::{Base, Facts, Request, ResolvedRecipe, TeacherFacts, decide, presets};
use m2t_common::{Recipe, UsageError, usage};
use m2t_run_files::InitRecord;
use m2t_trainer_client::Trainer;

use crate::Args;
use crate::init::{self, InitSource};

pub(super) struct Decision {
    pub(super) recipe: Recipe,
    pub(super) init: Option<InitRecord>,
    /// The model of `--distill`, if it was read.
    pub(super) teacher: Option<TeacherFacts>,
}

impl Decision {
    /// Reads the pretrained weights and the teacher of a new run, unless `m2t train` has done so.
    pub(super) fn make(
        args: &Args,
        request: &Request,
        provisional: &Recipe,
        folder: &Path,
    ) -> anyhow::Result<Self> {
        let mut facts = given_facts()?;
        facts.begun = m2t_run_files::begun_recipe(folder);
        if let (Some(typed), None) = (&args.distill, &facts.teacher) {
            facts.teacher = m2t_trainer_client::given_teacher(typed, facts.begun.as_ref(), folder, None)?;
        }

        let init = match init::source(args, provisional, folder)? {
            None => None,
            Some(InitSource::Recorded(record)) => {
                facts.weights = Some(Weights::Recorded(record.sets.clone()));
                Some(record)
            }
            Some(InitSource::New(source)) => {
                let pretrained = match facts.weights {
                    Some(Weights::New(pretrained)) => pretrained,
                    _ => Trainer::installed()?.describe_weights(&source)?,
                };
                facts.weights = Some(Weights::New(pretrained.clone()));
                Some(InitRecord {
                    source,
                    blake3: pretrained.blake3,
                    sets: pretrained.sets,
                })
            }
        };

        let resolved = decide(request, &facts).map_err(|error| usage!("{error}"))?;
        if facts.begun.is_none() {
            log_choices(&resolved);
        }

        let sets = resolved.for_weights;
        Ok(Self {
            recipe: resolved.recipe,
            teacher: facts.teacher,
            init: init.map(|record| InitRecord { sets, ..record }),
        })
    }
}

/// Reads the experiment file, if the arguments name one.
pub(super) fn request(args: &Args) -> Result<Request, UsageError> {
    let base = match &args.experiment {
        Some(named) => {
            if let Some(assumption) = presets::assumption(named, args.world) {
                tracing::info!("{assumption}");
            }
            let base = Base::named(named, args.world, |path| std::fs::read_to_string(path));
            base.map_err(|error| usage!("{error}"))?
        }
        None => Base::ByWorld(presets::for_world(args.world.unwrap_or_default())),
    };

    let mut sets = args.set.clone();
    if args.elastic {
        sets.push("run.elastic=true".to_owned());
    }

    Ok(Request {
        base,
        sets,
        world: args.world,
    })
}

/// Returns the recipe as far as it is known before the output folder is read.
pub(super) fn provisional(request: &Request) -> Result<Recipe, UsageError> {
    let resolved = decide(request, &Facts::default());
    Ok(resolved.map_err(|error| usage!("{error}"))?.recipe)
}

/// Whether `m2t train` started this coordinator, and speaks to the user itself.
pub(super) fn is_brief() -> bool {
    std::env::var_os(ENV_VAR).is_some()
}

fn given_facts() -> Result<Facts, UsageError> {
    let Some(json) = std::env::var_os(ENV_VAR) else {
        return Ok(Facts::default());
    };
    serde_json::from_slice(json.as_encoded_bytes())
        .map_err(|error| usage!("{ENV_VAR} is not from this version of m2t train ({error}); unset it"))
}

fn log_choices(resolved: &ResolvedRecipe) {
    let chosen: Vec<String> = resolved.chosen().map(|choice| choice.as_set()).collect();
    if !chosen.is_empty() {
        tracing::info!("for the pretrained weights: {}", chosen.join(", "));
    }

    if !is_brief() {
        resolved.followed().for_each(|choice| tracing::info!("{choice}"));
    }
}
