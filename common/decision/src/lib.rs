//! The one place where a start gets its recipe: a new run decides it, and any other takes the one that it has stored.
//!
//! ```text
//!  RunRequest ───────────► Undecided ── decide ──► Decided ──► automatic.toml, Overview, RunSetup
//!  output folder, --init ──┘               ▲
//!  and --distill                    data and devices
//! ```
//! A coordinator learns of data and devices from its workers. `m2t train` surveys its own machine before it starts
//! anything, so that it refuses bad input without writing a file, and hands its coordinator the [`RunSetup`].

mod advice;
mod branch;
mod history;
mod linear;
mod overview;
pub mod request;
mod sources;
mod start;
mod stored;

use std::collections::BTreeSet;
use std::io::Write;
use std::path::Path;

use m2t_common::recipe::facts::{DataFacts, DeviceFacts, Weights};
use m2t_common::recipe::{
    Base, Dtype, EncoderStatistics, Facts, Inputs, Length, Request, ResolvedRecipe, TeacherFacts,
    ValueOrigin, WeightsOrigin, automatic, key, suits_self_distillation,
};
use m2t_common::{Recipe, UsageError, refuse, usage};
use m2t_run_files::{InitRecord, WeightsSource};
use m2t_trainer_client::Trainer;
use serde::{Deserialize, Serialize};

pub use advice::{advice_for_other_recipe, continuation_command};
pub use branch::NewBranch;
pub use linear::{EncoderCheckpoint, Fit, LinearEvaluation};
pub use overview::{Observations, Overview, checkpoints, module_rows, optimizer};
pub use request::RunRequest;
pub use sources::Sources;
use start::Given;
pub use start::{OtherData, Start, Way};
pub use stored::{StoredRun, automatic_file};

/// A request whose keys are valid, with all that is known of its run apart from data and devices.
pub struct Undecided {
    /// The recipe without data, devices and new models. It has the rules by which images are listed, and the timeouts.
    pub provisional: Recipe,
    request: Request,
    facts: Facts,
    init: Option<InitRecord>,
    stored: StoredRun,
    start: Start,
    /// Present for a linear evaluation whose keys m2t fills in.
    linear: Option<Fit>,
    /// The recipe of that evaluation's encoder.
    encoder: Option<Recipe>,
    /// The keys that the user sets.
    given: BTreeSet<String>,
    /// The seconds of `--time`.
    budget: Option<u64>,
    extends: bool,
}

pub struct Decided {
    pub resolved: ResolvedRecipe,
    pub facts: Facts,
    /// Whether the recipe is the one that the run has stored.
    pub is_resumed: bool,
    pub branch: Option<NewBranch>,
    init: Option<InitRecord>,
    start: Start,
    owns_encoder: bool,
}

/// What a coordinator needs of a decision.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RunSetup {
    pub recipe: Recipe,
    pub start: Start,
    pub init: Option<InitRecord>,
    pub branch: Option<NewBranch>,
    /// The model of `--distill`, if it was read.
    pub teacher: Option<TeacherFacts>,
    /// Whether the run is a linear evaluation that keeps a copy of `inputs.encoder`.
    #[serde(default)]
    pub owns_encoder: bool,
}

impl Undecided {
    /// Refuses a wrong key before the slow work begins.
    pub fn new(request: Request, stored: &StoredRun) -> Result<Self, UsageError> {
        let init = stored.init.clone();
        let facts = Facts {
            weights: init.as_ref().map(|init| Weights::Recorded(init.sets.clone())),
            ..Facts::default()
        };

        Ok(Self {
            provisional: stored.resolve(&request, &facts)?.recipe,
            given: request.given_keys(),
            request,
            facts,
            init,
            stored: stored.clone(),
            start: Start::default(),
            linear: None,
            encoder: None,
            budget: None,
            extends: false,
        })
    }

    /// Like [`Self::new`]. With the recipe of a linear head, the weights of `--init` are the encoder to evaluate.
    pub fn of(run: &RunRequest, request: Request, stored: &StoredRun) -> Result<Self, UsageError> {
        if run.branch().is_some() {
            return Self::new(request, stored);
        }

        let evaluation = |of: &StoredRun| {
            let plain = Self::new(request.clone(), of).ok()?;
            LinearEvaluation::of_request(run, &plain.provisional, stored)
        };
        match evaluation(&StoredRun::default()).or_else(|| evaluation(stored)) {
            Some(linear) => linear.undecided(request, stored),
            None => Self::new(request, stored),
        }
    }

    /// Whether this is a linear evaluation whose encoder the command has given.
    pub fn is_evaluation(&self) -> bool {
        self.linear.is_some()
    }

    /// Whether the recipe is that of a linear head, and nothing has named its encoder.
    pub fn lacks_encoder(&self) -> bool {
        let head = self.provisional.training.linear.as_ref();
        head.is_some_and(|head| head.digest.is_empty())
    }

    /// Whether m2t has yet to choose the recipe or the classes of a linear head, from the data and the devices.
    pub fn is_open(&self) -> bool {
        self.stored.resumed().is_none() && (self.request.base == Base::Automatic || self.is_evaluation())
    }

    /// Whether the rates for new pretrained weights depend on the number of steps, and so on the number of images.
    pub fn needs_image_count(&self) -> bool {
        let has_epochs = matches!(self.provisional.training.length, Length::Epochs(_));
        has_epochs && matches!(self.facts.weights, Some(Weights::New(_)))
    }

    /// Chooses the way to start. A new run takes its weights and its teacher from `sources`, and any other compares them with its own.
    pub fn choose_start(&mut self, sources: &Sources<'_>) -> Result<(), UsageError> {
        let run = sources.request;
        self.facts.time = run.deadline.budget().map(|budget| budget.deadline.given());
        self.budget = run
            .deadline
            .time
            .as_ref()
            .map(|time| time.deadline.given().as_secs());
        self.extends = run.extend;
        if self.lacks_encoder() && run.branch().is_some() {
            refuse!("a linear evaluation trains no encoder, so it cannot branch; leave out #branch");
        }
        if self.lacks_encoder() {
            refuse!(
                "the recipe {} trains a linear head on a frozen encoder; name that with --init RUN, or use m2t eval",
                self.provisional.name
            );
        }
        if self.is_evaluation() {
            if run.distill.is_some() {
                refuse!("a linear evaluation has no teacher; leave out --distill");
            }
            linear::require_same_data(sources, &self.stored)?;
        }

        // The state of a linear evaluation is its head, so the weights of `--init` are no part of it.
        let without_weights = RunRequest {
            init: run.init.clone().filter(|_| !self.is_evaluation()),
            ..run.clone()
        };
        let sources = &Sources {
            request: &without_weights,
            other_data: sources.other_data.clone(),
            ..*sources
        };
        let request = sources.read(&self.stored)?;
        let chosen = start::choose(&request, &self.stored);
        self.start = chosen.map_err(|refusal| UsageError::new(advice::explain(&refusal, &self.stored)))?;
        if !matches!(self.start.way, Way::Begin(_)) {
            self.refuse_missing_keys(run)?;
            self.facts.teacher = request.teacher.and_then(|given| given.facts);
            if let Some(teacher) = &self.facts.teacher {
                let source = Inputs::sets(|inputs| inputs.teacher.clone_from(&teacher.source))?;
                self.request.sets.extend(source);
            }
            return Ok(());
        }

        if let Some(Given {
            source,
            facts: Some(weights),
        }) = request.weights
        {
            self.init = Some(InitRecord {
                source,
                blake3: weights.blake3.clone(),
                sets: Vec::new(),
            });
            self.facts.weights = Some(Weights::New(weights));
        }
        self.read_teacher(sources)
    }

    /// Reads the teacher of a new run: that of `--distill`, that of the run which it continues, or its own weights.
    fn read_teacher(&mut self, sources: &Sources<'_>) -> Result<(), UsageError> {
        let RunRequest { init, distill, .. } = sources.request;
        let earlier_teacher = self.facts.earlier().and_then(|earlier| earlier.teacher.clone());
        let is_open = self.is_open() && init.is_some() && distill.is_none();
        let teacher = if is_open && suits_self_distillation(&self.stored.resolve(&self.request, &self.facts)?)
        {
            init.clone()
        } else {
            distill.clone().or(earlier_teacher.map(WeightsSource::from))
        };
        let Some(source) = teacher.as_ref().map(WeightsSource::absolute) else {
            return Ok(());
        };

        self.facts.teacher = Some(sources.read_teacher(source.as_str(), self.facts.earlier())?);
        if init.as_ref().map(WeightsSource::absolute) == Some(source) {
            self.note_own_teacher();
        }
        Ok(())
    }

    /// Only the recipes of backbones tell their own model from another teacher.
    fn note_own_teacher(&mut self) {
        if let (Some(Weights::New(weights)), Some(teacher)) =
            (&mut self.facts.weights, &mut self.facts.teacher)
            && weights.backbone.is_some()
            && WeightsOrigin::of_sets(&weights.sets) == WeightsOrigin::Pretrained
        {
            weights.sets.push(WeightsOrigin::OwnTeacher.as_set());
            // The import has the same warnings.
            teacher.warnings.clear();
        }
    }

    /// Tries new weights in float16 if m2t has chosen that. Where the trial fails, the run itself reports an overflow.
    fn overflows_float16(&self, resolved: &ResolvedRecipe) -> bool {
        let (Some(init), Some(Weights::New(_))) = (&self.init, &self.facts.weights) else {
            return false;
        };
        let training = &resolved.recipe.training;
        if training.dtype != Dtype::Float16 || resolved.reason(key::dtype).is_none() {
            return false;
        }

        let source = &init.source.encoder_only();
        Trainer::installed()
            .is_ok_and(|trainer| matches!(trainer.fits_float16(source, training.pixels), Ok(false)))
    }

    /// The rules that need data or devices apply only if these are known.
    pub fn decide(
        &self,
        data: Option<DataFacts>,
        devices: Option<DeviceFacts>,
    ) -> Result<Decided, UsageError> {
        let mut facts = Facts {
            data,
            devices,
            ..self.facts.clone()
        };
        let mut request = self.request.clone();
        if let Some(fit) = self.linear.filter(|_| self.is_open()) {
            request.sets.splice(..0, fit.sets(self, &facts)?);
        }
        if request.base != Base::Automatic {
            // Without the size of the images, nothing takes the recipe for an automatic one.
            facts.data = data.map(|data| DataFacts { side: None, ..data });
        }

        let mut resolved = self.stored.resolve(&request, &facts)?;
        if self.overflows_float16(&resolved) {
            facts.overflows_float16 = true;
            resolved = self.stored.resolve(&request, &facts)?;
        }

        if let Some(earlier) = facts.earlier().map(|earlier| earlier.recipe.method())
            && earlier != resolved.recipe.method()
        {
            refuse!(
                "the earlier run uses {earlier}, and these options select another method; leave them out, or leave out #continue to take only its encoder"
            );
        }

        resolved.refuse_idle_keys().map_err(UsageError::of)?;
        resolved.recipe.check_size().map_err(UsageError::of)?;
        if self.stored.begun.is_none() {
            refuse_wasted_run(&resolved, &facts)?;
            linear::require_spare_images(&resolved.recipe, &facts)?;
        }
        let mut init = self.init.clone();
        if let (Some(record), Some(Weights::New(_))) = (&mut init, &facts.weights) {
            record.sets.clone_from(&resolved.for_weights);
        }
        resolved.recipe.history = Some(self.history(&resolved.recipe, &facts));
        let parent = self.stored.parent.as_ref();
        Ok(Decided {
            branch: parent.map(|parent| parent.branch(&resolved.recipe)).transpose()?,
            init,
            resolved,
            facts,
            is_resumed: self.stored.resumed().is_some(),
            start: self.start.clone(),
            owns_encoder: self.is_evaluation(),
        })
    }
}

/// Refuses keys for pretrained weights that would keep a new run from learning.
fn refuse_wasted_run(resolved: &ResolvedRecipe, facts: &Facts) -> Result<(), UsageError> {
    let recipe = &resolved.recipe;
    let warm_start = &recipe.training.warm_start;
    let n_frozen = warm_start.frozen_steps;
    let n_images = facts.data.map_or(u64::MAX, |data| data.n_samples);
    if let Ok(plan) = recipe.plan(n_images)
        && let n_steps @ 1.. = plan.schedule.total_steps
        && n_frozen >= n_steps
        && facts.time.is_none()
    {
        refuse!(
            "the encoder is frozen for {n_frozen} steps, but the run has only {n_steps}; train longer, or lower frozen_steps"
        );
    }

    // An `automatic.toml` has the keys for its weights, but does not name them.
    let is_in_file = matches!(resolved.origin(key::encoder_statistics), ValueOrigin::File { .. });
    let has_weights = facts.weights.is_some() || recipe.model.backbone.is_some();
    if warm_start.encoder_statistics == EncoderStatistics::Fixed && is_in_file && !has_weights {
        refuse!(
            "the experiment file has encoder_statistics = \"fixed\", which is for pretrained weights; give them with --init, or remove the key"
        );
    }
    Ok(())
}

impl Decided {
    pub fn setup(&self) -> RunSetup {
        RunSetup {
            recipe: self.resolved.recipe.clone(),
            start: self.start.clone(),
            init: self.init.clone(),
            branch: self.branch.clone(),
            teacher: self.facts.teacher.clone(),
            owns_encoder: self.owns_encoder,
        }
    }

    /// Writes the choices for a new automatic run with their reasons, as an experiment file.
    pub fn record(&self, output: &Path) -> Result<(), UsageError> {
        // A named or a recorded recipe has no situation.
        if self.facts.situation().is_none() {
            return Ok(());
        }

        let file = automatic_file(output);
        let toml = automatic::record(&self.resolved);
        let written = std::fs::create_dir_all(output)
            .and_then(|()| m2t_system::replace_file(&file, |draft| draft.write_all(toml.as_bytes())));
        written.map_err(|error| {
            usage!(
                "could not write {}: {error}; choose another folder with --output",
                file.display()
            )
        })
    }

    /// Returns a line for each key of a new named recipe that gave way, and lines on its weights.
    pub fn adjustments(&self) -> Vec<String> {
        if self.is_resumed {
            return Vec::new();
        }

        let mut chosen = Vec::from_iter(self.resolved.chosen());
        chosen.retain(|set| !set.starts_with("backbone."));
        let mut lines = Vec::from_iter(self.resolved.followed());
        if !chosen.is_empty() {
            lines.push(format!("for the pretrained weights: {}", chosen.join(", ")));
        }
        for (name, text) in module_rows(&self.resolved.recipe) {
            lines.push(format!("{name}: {text}"));
        }
        lines
    }
}

impl RunSetup {
    const ENV_VAR: &str = "M2T_RUN_SETUP";

    /// Returns name and value of the variable by which `m2t train` hands the setup to its coordinator.
    pub fn variable(&self) -> (String, String) {
        let json = serde_json::to_string(self).expect("a setup is plain data");
        (Self::ENV_VAR.to_owned(), json)
    }

    /// Whether `m2t train` started this process, and speaks to the user itself.
    pub fn is_inherited() -> bool {
        std::env::var_os(Self::ENV_VAR).is_some()
    }

    pub fn inherited() -> Result<Option<Self>, UsageError> {
        let name = Self::ENV_VAR;
        let Some(json) = std::env::var_os(name) else {
            return Ok(None);
        };
        serde_json::from_slice(json.as_encoded_bytes())
            .map_err(|error| usage!("{name} is not from this version of m2t train ({error}); unset it"))
    }
}
