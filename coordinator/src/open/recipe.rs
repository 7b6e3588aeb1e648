//! Turns the arguments into the request for a recipe, and has it decided unless that needs the workers' reports.

use std::path::{Path, PathBuf};

use m2t_common::protocol::survey::DataNotes;
use m2t_common::recipe::{Base, presets};
use m2t_common::{Recipe, UsageError, usage};
use m2t_decision::{RunRequest, RunSetup, Sources, StoredRun, Undecided, automatic_file};
use m2t_run_files::RECIPE;
use m2t_trainer_client::Trainer;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::Args;
use crate::output::replace;

/// Where the recipe comes from, as far as that is known before the output folder is read.
pub(super) enum RecipeOrigin {
    /// `m2t train` has decided it.
    Inherited(Box<RunSetup>),
    Requested {
        base: Base,
        provisional: Box<Recipe>,
    },
}

pub(super) enum Decision {
    Made(Box<RunSetup>),
    /// A new automatic recipe, a new linear evaluation, or a new run from pretrained weights.
    AwaitsWorkers(Box<Undecided>),
}

impl RecipeOrigin {
    /// Reads the experiment file, if the arguments name one.
    pub(super) fn of(args: &Args) -> Result<Self, UsageError> {
        if let Some(setup) = RunSetup::inherited()? {
            return Ok(Self::Inherited(Box::new(setup)));
        }

        let run = &args.run;
        if let Some(assumption) =
            (run.experiment.as_ref()).and_then(|named| presets::assumption(named, run.world))
        {
            tracing::info!("{assumption}");
        }
        let base = run.base()?;
        if run.experiment.is_none() && run.world.is_none() && run.mirror.is_none() {
            return Err(no_recipe());
        }

        // A mirror may bring the run only later.
        let output = run.named_output()?;
        let stored =
            output.and_then(|output| StoredRun::with_journal_in(&args.state_of(&output), &output).ok());
        let stored = stored.unwrap_or_default();
        // The mirror may hold the branch, whose parent is gone.
        let stored = match stored.clone().or_parent(run.branch()) {
            Err(_) if run.mirror.is_some() => stored,
            found => found?,
        };
        let provisional = Box::new(Undecided::new(run.keys_on(base.clone(), &stored)?, &stored)?.provisional);
        Ok(Self::Requested { base, provisional })
    }

    pub(super) fn provisional(&self) -> &Recipe {
        match self {
            Self::Inherited(setup) => &setup.recipe,
            Self::Requested { provisional, .. } => provisional,
        }
    }

    pub(super) fn output(&self, run: &RunRequest) -> Result<PathBuf, UsageError> {
        let name = if run.is_automatic() {
            &run.automatic_name()
        } else {
            &self.provisional().name
        };
        Ok(run
            .named_output()?
            .unwrap_or_else(|| Path::new("outputs").join(name)))
    }

    /// Reads the run in `folder`, and the pretrained weights and the teacher of a new one.
    pub(super) fn decide(self, args: &Args, folder: &Path) -> anyhow::Result<Decision> {
        let mut base = match self {
            Self::Inherited(setup) => return Ok(Decision::Made(setup)),
            Self::Requested { base, .. } => base,
        };

        let stored =
            StoredRun::with_journal_in(&args.state_of(folder), folder)?.or_parent(args.run.branch())?;
        if stored.begun.is_none() {
            if args.run.experiment.is_none() && args.run.world.is_none() {
                return Err(no_recipe().into());
            }
            // Before its first step, other options correct a run.
            if args.run.is_automatic()
                && SurveyNote::read(args, folder).is_some_and(|note| note.has_options_of(args))
            {
                base = stored.recorded_base()?;
            }
        }

        let mut undecided = Undecided::of(&args.run, args.run.keys_on(base, &stored)?, &stored)?;
        undecided.choose_start(&Sources {
            request: &args.run,
            reader: &Trainer::installed()?,
            is_listed: false,
            other_data: None,
        })?;
        if undecided.is_open() || undecided.needs_image_count() {
            return Ok(Decision::AwaitsWorkers(Box::new(undecided)));
        }

        let decided = undecided.decide(None, None)?;
        if args.run.is_automatic() && decided.branch.is_none() {
            tracing::info!("the run keeps the recipe in {}", folder.join(RECIPE).display());
        }
        for line in decided.adjustments() {
            tracing::info!("{line}");
        }
        Ok(Decision::Made(Box::new(decided.setup())))
    }
}

fn no_recipe() -> UsageError {
    usage!(
        "the output folder holds no run to continue; name the recipe of a new one with --experiment, or give --world"
    )
}

const SURVEY_NOTE: &str = "survey.json";

/// `survey.json`, beside the journal: what a restarted coordinator remembers of the survey behind `automatic.toml`.
///
/// A run that has begun does not need it. Without it, its summary lacks the rows on the data.
#[derive(Serialize, Deserialize)]
pub(crate) struct SurveyNote {
    /// The options for which the recipe was decided.
    options: Value,
    /// BLAKE3 of `automatic.toml`, which `m2t train` may replace before the first step.
    recipe: String,
    pub(super) n_devices: u32,
    pub(super) data: DataNotes,
}

impl SurveyNote {
    /// Records the survey of the recipe that `output` has now.
    pub(crate) fn write(args: &Args, output: &Path, n_devices: u32, data: DataNotes) -> anyhow::Result<()> {
        let note = Self {
            options: deciding_options(args),
            recipe: digest_of_recipe(output)?,
            n_devices,
            data,
        };

        let state = args.state_of(output);
        std::fs::create_dir_all(&state)?;
        Ok(replace(
            &state.join(SURVEY_NOTE),
            &serde_json::to_vec_pretty(&note)?,
        )?)
    }

    /// Returns `None` unless there is a note on the recipe that `output` has now.
    pub(super) fn read(args: &Args, output: &Path) -> Option<Self> {
        let json = std::fs::read(args.state_of(output).join(SURVEY_NOTE)).ok()?;
        let note: Self = serde_json::from_slice(&json).ok()?;
        (note.recipe == digest_of_recipe(output).ok()?).then_some(note)
    }

    pub(super) fn has_options_of(&self, args: &Args) -> bool {
        self.options == deciding_options(args)
    }
}

fn deciding_options(args: &Args) -> Value {
    json!({"run": args.run.options(), "machines": args.machines})
}

fn digest_of_recipe(output: &Path) -> std::io::Result<String> {
    // A linear evaluation has a survey too, but no such file.
    let toml = m2t_run_files::if_found(std::fs::read(automatic_file(output)))?.unwrap_or_default();
    Ok(blake3::hash(&toml).to_hex().to_string())
}
