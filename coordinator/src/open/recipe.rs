//! Turns the arguments into the request for a recipe, and has it decided unless that needs the workers' reports.

use std::path::{Path, PathBuf};

use m2t_bucket::data_paths;
use m2t_common::recipe::presets::{self, USUAL_DATA};
use m2t_common::recipe::{Base, Request};
use m2t_common::{Recipe, UsageError, usage};
use m2t_decision::{RunSetup, Sources, StoredRun, Undecided, automatic_file, usual_name};

use super::survey_note::SurveyNote;
use crate::Args;

/// Where the recipe comes from, as far as that is known before the output folder is read.
pub(super) enum RecipeOrigin {
    /// `m2t train` has decided it.
    Inherited(Box<RunSetup>),
    Requested {
        request: Request,
        provisional: Box<Recipe>,
    },
}

pub(super) enum Decision {
    Made(Box<RunSetup>),
    /// A new automatic recipe.
    AwaitsWorkers(Box<Undecided>),
}

impl RecipeOrigin {
    /// Reads the experiment file, if the arguments name one.
    pub(super) fn of(args: &Args) -> Result<Self, UsageError> {
        if let Some(setup) = RunSetup::inherited()? {
            return Ok(Self::Inherited(Box::new(setup)));
        }

        let request = request(args)?;
        let provisional = Box::new(Undecided::new(request.clone(), &StoredRun::default())?.provisional);
        Ok(Self::Requested { request, provisional })
    }

    pub(super) fn provisional(&self) -> &Recipe {
        match self {
            Self::Inherited(setup) => &setup.recipe,
            Self::Requested { provisional, .. } => provisional,
        }
    }

    /// Returns the output folder of a run without `--output`.
    pub(super) fn usual_output(&self, args: &Args) -> PathBuf {
        let outputs = Path::new("outputs");
        if !args.is_automatic() {
            return outputs.join(&self.provisional().name);
        }

        let data = args.data.first().map_or(Path::new(USUAL_DATA), PathBuf::as_path);
        let models = args.init.iter().chain(&args.distill).map(String::as_str);
        outputs.join(usual_name(data, models))
    }

    /// Reads the run in `folder`, and the pretrained weights and the teacher of a new one.
    pub(super) fn decide(self, args: &Args, folder: &Path) -> anyhow::Result<Decision> {
        let mut request = match self {
            Self::Inherited(setup) => return Ok(Decision::Made(setup)),
            Self::Requested { request, .. } => request,
        };

        let stored = StoredRun::with_journal_in(&args.state_of(folder), folder)?;
        if args.is_automatic() {
            request.base = match SurveyNote::read(args, folder) {
                // Before its first step, other options correct a run.
                Some(note) if stored.begun.is_none() && note.has_options_of(args) => {
                    stored.recorded_base()?
                }
                _ => stored.automatic_base()?,
            };
        }

        let is_open = request.base == Base::Automatic;
        let mut undecided = Undecided::new(request, &stored)?;
        undecided.expect_time(args.deadline.budget());
        undecided.choose_start(&Sources {
            init: args.init.as_deref(),
            distill: args.distill.as_deref(),
            data: &super::data_location(args)?,
            is_listed: false,
            other_data: None,
            extends: args.extend,
        })?;
        if is_open {
            return Ok(Decision::AwaitsWorkers(Box::new(undecided)));
        }

        let decided = undecided.decide(None, None)?;
        if args.is_automatic() {
            tracing::info!("the run keeps the recipe in {}", automatic_file(folder).display());
        }
        for line in decided.adjustments() {
            tracing::info!("{line}");
        }
        Ok(Decision::Made(Box::new(decided.setup())))
    }
}

fn request(args: &Args) -> Result<Request, UsageError> {
    if args.tensorboard.is_some() {
        return Err(usage!(
            "the coordinator writes no log for TensorBoard; leave out the option, and run m2t metrics RUN --tensorboard DIR --follow beside it"
        ));
    }

    let base = match &args.experiment {
        Some(_) if args.is_automatic() => Base::Automatic,
        Some(named) => {
            if let Some(assumption) = presets::assumption(named, args.world) {
                tracing::info!("{assumption}");
            }
            let base = Base::named(named, args.world, |path| std::fs::read_to_string(path));
            base.map_err(|error| usage!("{error}"))?
        }
        None => Base::ByWorld(presets::for_world(args.world.unwrap_or_default())),
    };

    let mut sets = args.sets();
    if args.elastic {
        sets.push("run.elastic=true".to_owned());
    }

    let mut request = Request {
        base,
        sets,
        world: args.world,
    };
    if let Some(val) = data_paths::join_any(&args.held_out.val) {
        m2t_decision::evaluate_on(&mut request, &data_paths::absolute(&val)?)?;
    }
    Ok(request)
}
