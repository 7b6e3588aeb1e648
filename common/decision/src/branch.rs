//! `--init CHECKPOINT#branch`: a new run that begins in the middle of another.
//!
//! The decision treats the parent as the stored run, so a branch gets its recipe and its images as a resumed run does.

use std::path::{Path, PathBuf};

use itertools::Itertools;
use m2t_common::protocol::machine::DatasetInfo;
use m2t_common::protocol::manifest::{CheckpointName, Manifest};
use m2t_common::quality::MeasureLog;
use m2t_common::recipe::keys::Key;
use m2t_common::recipe::schedule::Stretch;
use m2t_common::records::branch::{BranchPoint, FORMAT, Inheritance};
use m2t_common::{Recipe, Step, UsageError, refuse, usage};
use m2t_run_files::checkpoints::{self, CheckpointFolder, read_manifest, run_of};
use m2t_run_files::imported::model_name;
use m2t_run_files::{DataLocation, Warnings, WeightsSource, begun_recipe};
use m2t_system::shell_word;
use serde::{Deserialize, Serialize};

/// The checkpoint from which a run is to branch.
#[derive(Clone)]
pub(crate) struct Parent {
    source: WeightsSource,
    checkpoint: PathBuf,
    pub(crate) manifest: Manifest,
    pub(crate) inherited: Inheritance,
}

/// What a coordinator needs to begin a branch.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NewBranch {
    pub checkpoint: PathBuf,
    pub point: BranchPoint,
}

impl Parent {
    pub(crate) fn open(source: &WeightsSource) -> Result<Self, UsageError> {
        let source = source.absolute();
        let shown = source.location().display();
        if source.options().count() > 1 {
            refuse!("a branch takes the checkpoint as it is; write {shown}#branch without other options");
        }

        let checkpoint = checkpoints::find(source.location());
        if !checkpoints::is_checkpoint(&checkpoint) {
            let kept = run_of(&checkpoint).and_then(|run| CheckpointFolder::of(run).list().ok());
            let kept = kept.unwrap_or_default().own_and_undone();
            if !kept.is_empty() {
                let steps = kept.iter().map(CheckpointName::step).join(", ");
                refuse!("there is no checkpoint {shown}; its run has those of the steps {steps}");
            }
            refuse!(
                "{shown} is no checkpoint and holds none; #branch needs a run of m2t, or one of its checkpoints"
            );
        }
        let checkpoint = checkpoint.canonicalize().map_err(UsageError::of)?;
        let manifest = read_manifest(&checkpoint)
            .map_err(|damage| usage!("cannot branch from {}: {damage}", checkpoint.display()))?;
        if manifest.recipe.training.linear.is_some() {
            refuse!("{shown} is a linear evaluation, which cannot be branched; start another with m2t eval");
        }

        Ok(Self {
            inherited: inheritance(&checkpoint, &manifest)?,
            source,
            checkpoint,
            manifest,
        })
    }

    /// Returns the parent's output folder, or the checkpoint if it was copied away from that.
    pub(crate) fn folder(&self) -> &Path {
        run_of(&self.checkpoint).unwrap_or(&self.checkpoint)
    }

    /// Returns the checkpoint's recipe, with the keys of `[run]` that the parent has now.
    pub(crate) fn recipe(&self) -> Recipe {
        let own = &self.manifest.recipe;
        let newest = begun_recipe(self.folder()).filter(|newest| newest.differences(own).is_empty());
        newest.unwrap_or_else(|| own.clone())
    }

    pub(crate) fn data_location(&self) -> Option<DataLocation> {
        DataLocation::of(self.folder())
    }

    /// Refuses a recipe that cannot go on from the checkpoint.
    pub(crate) fn branch(&self, recipe: &Recipe) -> Result<NewBranch, UsageError> {
        let Manifest { step, n_samples, .. } = self.manifest;
        let parents = &self.manifest.recipe;
        let progress = parents
            .plan(n_samples)
            .map_or(0.0, |plan| 1.0 - plan.schedule.share_after(step));
        let refusal = parents.forbids_branch(recipe, step);
        if let Some(reason) = refusal.or_else(|| parents.forbids_late_branch(recipe, progress)) {
            let anew = shell_word(format!("{}#continue", self.source.location().display()));
            refuse!("a branch {reason}; leave that as it was, or start a new schedule with --init {anew}");
        }

        let changed = recipe.differences(parents);
        let mut inherited = self.inherited.clone();
        if step > Step(0) {
            inherited.stretches = self.stretches_for(recipe, n_samples, &changed)?;
        } else if recipe.training.length != parents.training.length {
            inherited.stretches.clear();
        }

        let point = BranchPoint {
            format: FORMAT,
            source: self.source.to_string(),
            parent: model_name(&self.folder().to_string_lossy()),
            step,
            state_digest: self.manifest.state_digest.clone(),
            changed,
            earlier: Vec::new(),
            measures: MeasureLog::new(),
            inherited,
        };
        let checkpoint = self.checkpoint.clone();
        Ok(NewBranch { checkpoint, point })
    }

    /// Returns how the branch moves through its schedule. Refuses one that has no step left, or that only seems to change the rates.
    fn stretches_for(
        &self,
        recipe: &Recipe,
        n_samples: u64,
        changed: &[(String, String, String)],
    ) -> Result<Vec<Stretch>, UsageError> {
        let step = self.manifest.step;
        let mut stretches = self.inherited.stretches.clone();
        let parents = self
            .manifest
            .recipe
            .plan(n_samples)
            .map_err(UsageError::of)?
            .schedule
            .stretched(&stretches);
        let own = recipe.plan(n_samples).map_err(UsageError::of)?.schedule;
        if recipe.training.length != self.manifest.recipe.training.length {
            match parents.cooldown(&own, step) {
                Some(cooldown) => stretches.push(cooldown),
                None => stretches.clear(),
            }
        }

        let own = own.stretched(&stretches);
        if own.total_steps <= step.0 {
            refuse!(
                "{} is at step {step}, and the branch would end at step {}; name an earlier checkpoint, or give more --epochs",
                self.checkpoint.display(),
                own.total_steps
            );
        }
        let of_schedule = changed.iter().find(|(key, ..)| Key::is_of_schedule(key));
        if let Some((key, ..)) = of_schedule.filter(|_| own.is_same_after(&parents, step)) {
            refuse!(
                "a branch cannot change `{key}` so, because that has no effect after step {step}; leave it as it was"
            );
        }
        Ok(stretches)
    }
}

fn inheritance(checkpoint: &Path, manifest: &Manifest) -> Result<Inheritance, UsageError> {
    let origin = manifest.origin.as_ref();
    let ledger = run_of(checkpoint).and_then(|run| m2t_run_files::account(run, &mut Warnings::default()));
    let mut ledger = ledger.unwrap_or_default();
    ledger.stretches.retain(|stretch| stretch.from <= manifest.step);

    let is_timed = origin.is_some_and(|origin| origin.last_step.is_some());
    if is_timed && ledger.stretches.is_empty() && ledger.extended.is_empty() {
        refuse!(
            "{} is from a run with a deadline, and does not tell how far its schedule is; name the checkpoint in that run's output folder",
            checkpoint.display()
        );
    }

    let fingerprint = origin.map_or(ledger.fingerprint, |origin| origin.data.clone());
    let is_bound = manifest.step > Step(0) && !fingerprint.is_empty();
    Ok(Inheritance {
        data: is_bound.then_some(DatasetInfo {
            n_samples: manifest.n_samples,
            fingerprint,
        }),
        versions: ledger.versions,
        stretches: ledger.stretches,
    })
}

/// Names a branch after its parent, which need not exist any more: `first-branch`, or `first-400` from step 400.
pub(crate) fn usual_name(source: &WeightsSource) -> String {
    let path = std::path::absolute(source.location()).unwrap_or_default();
    let name = |path: &Path| {
        path.file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned()
    };
    match run_of(&path).zip(CheckpointName::parse(&name(&path))) {
        Some((run, checkpoint)) => format!("{}-{}", name(run), checkpoint.step()),
        None => format!("{}-branch", name(&path)),
    }
}
