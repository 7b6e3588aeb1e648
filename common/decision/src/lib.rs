//! The one place where the recipe of a run is decided, once per start.
//!
//! ```text
//!  command line ─────────► Undecided ── decide ──► Decided ──► automatic.toml, Overview, RunSetup
//!  output folder, --init ──┘               ▲
//!  and --distill                    data and devices
//! ```
//! A coordinator learns of data and devices from its workers. `m2t train` surveys its own machine before it starts
//! anything, so that it refuses bad input without writing a file, and hands its coordinator the [`RunSetup`].

mod deadline_args;
mod key_args;
mod overview;
mod stored;

use std::io::Write;
use std::path::{Path, PathBuf};

use m2t_common::recipe::facts::{DataFacts, DeviceFacts, Pretrained, Weights};
use m2t_common::recipe::{
    Base, Facts, Request, ResolvedRecipe, TeacherFacts, automatic, decide, suits_self_distillation,
};
use m2t_common::{Recipe, UsageError, refuse, usage};
use m2t_run_files::InitRecord;
use m2t_run_files::imported::{ImportRecord, model_name};
use m2t_system::TimeBudget;
use m2t_trainer_client::{Trainer, given_teacher, weights_source};
use serde::{Deserialize, Serialize};

pub use deadline_args::DeadlineArgs;
pub use key_args::KeyArgs;
pub use overview::{Observations, Overview, checkpoints, module_rows, optimizer};
pub use stored::{StoredRun, automatic_file, usual_name};

/// A request whose keys are valid, with all that is known of its run apart from data and devices.
pub struct Undecided {
    /// The recipe without data, devices and new models. It has the rules by which images are listed, and the timeouts.
    pub provisional: Recipe,
    request: Request,
    facts: Facts,
    init: Option<InitRecord>,
    folder: PathBuf,
}

pub struct Decided {
    pub resolved: ResolvedRecipe,
    pub facts: Facts,
    init: Option<InitRecord>,
}

/// What a coordinator needs of a decision.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RunSetup {
    pub recipe: Recipe,
    pub init: Option<InitRecord>,
    /// The model of `--distill`, if it was read.
    pub teacher: Option<TeacherFacts>,
}

impl Undecided {
    /// Refuses a wrong key before the slow work begins.
    pub fn new(request: Request, stored: &StoredRun) -> Result<Self, UsageError> {
        let init = stored.init.clone();
        let facts = Facts {
            begun: stored.begun.clone(),
            weights: init.as_ref().map(|init| Weights::Recorded(init.sets.clone())),
            ..Facts::default()
        };

        Ok(Self {
            provisional: resolve(&request, &facts)?.recipe,
            request,
            facts,
            init,
            folder: stored.folder.clone(),
        })
    }

    /// Lets an automatic recipe expect the length that `--time` or `--until` leads to.
    pub fn expect_time(&mut self, budget: Option<&TimeBudget>) {
        self.facts.time = budget.map(|budget| budget.deadline.given());
    }

    /// Reads the models of `--init` and `--distill`, unless the run began with them. A file of features is compared with `data`.
    pub fn read_models(
        &mut self,
        init: Option<&str>,
        distill: Option<&str>,
        data: Option<&Path>,
    ) -> Result<(), UsageError> {
        if let Some(init) = init {
            self.read_weights(init)?;
        }

        let earlier_teacher = self.facts.earlier().and_then(|earlier| earlier.teacher.clone());
        let is_open = self.request.base == Base::Automatic && init.is_some() && distill.is_none();
        let teacher = if is_open && suits_self_distillation(&resolve(&self.request, &self.facts)?) {
            init
        } else {
            distill.or(earlier_teacher.as_deref())
        };
        let Some(teacher) = teacher else {
            return Ok(());
        };

        let begun = self.facts.begun.as_ref();
        self.facts.teacher = given_teacher(teacher, begun, &self.folder, data)?;
        if init.map(weights_source) == Some(weights_source(teacher)) {
            self.note_own_teacher();
        }
        Ok(())
    }

    /// Only the recipes of backbones tell their own model from another teacher.
    fn note_own_teacher(&mut self) {
        if let (Some(Weights::New(weights)), Some(teacher)) =
            (&mut self.facts.weights, &mut self.facts.teacher)
            && weights.sets.iter().any(|set| set == "arch=backbone")
        {
            weights.sets.push(Pretrained::OWN_TEACHER.to_owned());
            teacher.pixels = weights.pixels.unwrap_or(teacher.pixels);
            // The import has the same warnings.
            teacher.warnings.clear();
        }
    }

    /// Reads the weights of `--init` for a new run. Refuses others than a run began with.
    fn read_weights(&mut self, typed: &str) -> Result<(), UsageError> {
        let source = weights_source(typed);
        if self.facts.begun.is_some() {
            return self.require_same_weights(typed, &source);
        }
        if self.provisional.training.linear.is_some() {
            refuse!("--init is for pretraining; evaluate weights with m2t import and m2t eval");
        }

        let trainer = Trainer::installed().map_err(UsageError::of)?;
        let pretrained = trainer.describe_weights(&source)?;
        self.init = Some(InitRecord {
            source,
            blake3: pretrained.blake3.clone(),
            sets: Vec::new(),
        });
        self.facts.weights = Some(Weights::New(pretrained));
        Ok(())
    }

    fn require_same_weights(&self, typed: &str, source: &str) -> Result<(), UsageError> {
        let shown = self.folder.display();
        let Some(InitRecord { source: stored, .. }) = &self.init else {
            refuse!("the run in {shown} began without --init; leave it out, or use another output folder");
        };

        // The file may be gone by now.
        let is_same_path =
            stored == source || std::path::absolute(typed).is_ok_and(|path| path == Path::new(stored));
        if !is_same_path && !self.is_same_backbone(source)? {
            // The file of a module may be a temporary one.
            let is_module = self.provisional.model.module().is_some();
            let stored = if is_module { &model_name(stored) } else { stored };
            refuse!(
                "the run in {shown} began with --init {stored}; give the same weights, or use another output folder"
            );
        }
        Ok(())
    }

    /// Python saves a module to a new file for each call, and a script draws new random weights each time.
    fn is_same_backbone(&self, source: &str) -> Result<bool, UsageError> {
        let Some((backbone, init)) = self.provisional.model.backbone.as_ref().zip(self.init.as_ref()) else {
            return Ok(false);
        };

        let given = Trainer::installed()
            .map_err(UsageError::of)?
            .describe_weights(source)?;
        let imported =
            ImportRecord::of(&self.folder).map_or_else(|| given.sets.clone(), |import| import.sets);
        let is_normalisation = |set: &&String| set.starts_with("augment.");
        if !given
            .sets
            .iter()
            .filter(is_normalisation)
            .eq(imported.iter().filter(is_normalisation))
        {
            return Ok(false);
        }

        let are_random =
            [&given.sets, &init.sets].map(|sets| sets.iter().any(|set| set == Pretrained::RANDOM));
        Ok(match are_random {
            [true, true] => given.sets.iter().any(|set| set.contains(&backbone.graph_digest)),
            [false, false] => given.blake3 == init.blake3,
            _ => false,
        })
    }

    /// The rules that need data or devices apply only if these are known.
    pub fn decide(
        &self,
        data: Option<DataFacts>,
        devices: Option<DeviceFacts>,
    ) -> Result<Decided, UsageError> {
        let facts = Facts {
            data,
            devices,
            ..self.facts.clone()
        };
        let resolved = resolve(&self.request, &facts)?;
        if let Some(earlier) = facts.earlier().map(|earlier| earlier.recipe.method())
            && earlier != resolved.recipe.method()
        {
            refuse!(
                "the earlier run uses {earlier}, and these options select another method; leave them out, or leave out #continue to take only its encoder"
            );
        }

        let sets = resolved.for_weights.clone();
        Ok(Decided {
            init: self.init.clone().map(|record| InitRecord { sets, ..record }),
            resolved,
            facts,
        })
    }
}

impl Decided {
    pub fn setup(&self) -> RunSetup {
        RunSetup {
            recipe: self.resolved.recipe.clone(),
            init: self.init.clone(),
            teacher: self.facts.teacher.clone(),
        }
    }

    /// Writes the choices for a new automatic run to the file from which all later starts read them.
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
        if self.facts.begun.is_some() {
            return Vec::new();
        }

        let mut chosen = Vec::from_iter(self.resolved.chosen().map(|choice| choice.as_set()));
        chosen.retain(|set| !set.starts_with("backbone."));
        let mut lines = Vec::from_iter(self.resolved.followed().map(|choice| choice.to_string()));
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

fn resolve(request: &Request, facts: &Facts) -> Result<ResolvedRecipe, UsageError> {
    decide(request, facts).map_err(|error| usage!("{error}"))
}
