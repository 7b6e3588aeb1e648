//! What the recipe of a linear evaluation takes from its frozen encoder and its images. Its ranks never follow the devices,
//! because the head's BatchNorm loses accuracy with fewer images per rank.
//!
//! An evaluation is one encoder on one data set. Once it has begun, a command that gives another of either is refused, because it
//! would print the accuracy of the first.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use m2t_common::protocol::manifest::Manifest;
use m2t_common::recipe::keys::InHead;
use m2t_common::recipe::{Base, Facts, Inputs, LinearHead, Request, key};
use m2t_common::{Recipe, UsageError, refuse, usage};
use m2t_run_files::{DataLocation, WeightsSource, checkpoints, health, linear, quality};
use m2t_trainer_client::Trainer;
use tempfile::TempDir;

use crate::{RunRequest, Sources, StoredRun, Undecided};

#[derive(Clone, Debug)]
pub struct LinearEvaluation {
    /// Whatever `--init` takes.
    pub source: WeightsSource,
    /// What [`Self::open`] found there.
    encoder: Option<Result<EncoderCheckpoint, String>>,
    fit: Fit,
}

/// The key of a preset that gives way in a new evaluation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fit {
    Nothing,
    /// The batch shrinks to a data set with fewer images.
    Batch,
}

#[derive(Clone, Debug)]
pub struct EncoderCheckpoint {
    pub folder: PathBuf,
    pub manifest: Box<Manifest>,
    /// See [`Inputs::encoder`]: the folder, or the weights that were imported into it.
    source: PathBuf,
    /// Holds the folder of an import.
    _scratch: Option<Arc<TempDir>>,
}

impl LinearEvaluation {
    /// Returns the evaluation of a run's newest checkpoint, or of a checkpoint. It may be gone if the evaluation has begun.
    pub fn of_run(run: &Path, fit: Fit) -> Self {
        Self::of_checkpoint(run, EncoderCheckpoint::find(run), fit)
    }

    /// Returns the evaluation of weights that no run has: whatever `--init` takes.
    pub fn of_weights(source: WeightsSource, fit: Fit) -> Self {
        let encoder = EncoderCheckpoint::open(&source).map_err(|error| error.to_string());
        Self {
            source,
            encoder: Some(encoder),
            fit,
        }
    }

    /// Like [`Self::of_run`], for the run's best checkpoint.
    pub fn of_best(run: &Path, fit: Fit) -> Self {
        let best = quality::best_folder(run).map_err(UsageError::of);
        Self::of_checkpoint(run, best.and_then(|best| EncoderCheckpoint::find(&best)), fit)
    }

    fn of_checkpoint(run: &Path, found: Result<EncoderCheckpoint, UsageError>, fit: Fit) -> Self {
        Self {
            source: WeightsSource::parse(&run.to_string_lossy()),
            encoder: Some(found.map_err(|error| error.to_string())),
            fit,
        }
    }

    /// Returns the evaluation that `--init` asks for with the recipe of a linear head, or that has begun with this recipe. Returns
    /// `None` for a recipe that names its encoder itself.
    pub(crate) fn of_request(run: &RunRequest, recipe: &Recipe, stored: &StoredRun) -> Option<Self> {
        let head = recipe.training.linear.as_ref()?;
        let source = match &run.init {
            Some(init) => init.encoder_only(),
            None if !head.digest.is_empty() && !run.is_automatic() => return None,
            None => begun(stored)?.inputs.encoder.display().to_string(),
        };
        Some(Self {
            source: WeightsSource::parse(&source),
            encoder: None,
            fit: Fit::Nothing,
        })
    }

    /// Returns the checkpoint that a new evaluation takes.
    pub fn open(&self) -> Result<EncoderCheckpoint, UsageError> {
        match &self.encoder {
            Some(found) => found.clone().map_err(UsageError::new),
            None => EncoderCheckpoint::open(&self.source),
        }
    }

    /// Like [`Undecided::new`], with the encoder's keys, which those of the `request` override. An evaluation that has begun keeps its
    /// classes, and refuses another encoder or other held-out images.
    pub fn undecided(&self, mut request: Request, stored: &StoredRun) -> Result<Undecided, UsageError> {
        // The other keys of a request may be valid only with those of its encoder.
        let named = Undecided::new(request.clone(), &StoredRun::default());
        let is_stored = request.base == Base::Automatic && begun(stored).is_some();
        if !is_stored && named.is_ok_and(|own| own.provisional.training.linear.is_none()) {
            refuse!(
                "the recipe {} is for an encoder, not for a linear head; add base = \"linear_byol\" or \"linear_moco\" to it, or use m2t train",
                request.base.name()
            );
        }
        if stored
            .begun
            .as_ref()
            .is_some_and(|run| run.training.linear.is_none())
        {
            return Err(holds(stored, "a run that is no linear evaluation"));
        }

        let encoder = self.encoder_for(stored)?;
        let sets = match begun(stored) {
            Some(_) => encoder.input()?,
            None => encoder.sets()?,
        };
        let given = request.given_keys();
        request.sets.splice(..0, sets);
        let mut undecided = Undecided::new(request, stored)?;
        undecided.given = given;
        undecided.encoder = Some(encoder.manifest.recipe.clone());
        undecided.linear = Some(self.fit);
        let Some(before) = begun(stored) else {
            return Ok(undecided);
        };

        if before.training.linear != undecided.provisional.training.linear {
            return Err(holds(stored, "an evaluation with other keys in [linear]"));
        }
        if before.run.evaluate_on != undecided.provisional.run.evaluate_on {
            return Err(holds(stored, "an evaluation on other held-out images"));
        }
        Ok(undecided)
    }

    /// An evaluation that has begun keeps its encoder if the source is gone, or is a run that has trained on meanwhile.
    fn encoder_for(&self, stored: &StoredRun) -> Result<EncoderCheckpoint, UsageError> {
        let Some((recipe, head)) = begun(stored).and_then(|run| Some((run, run.training.linear.as_ref()?)))
        else {
            return self.open();
        };

        let recorded = &recipe.inputs.encoder;
        let is_named = recorded == Path::new(self.source.as_str())
            || std::path::absolute(self.source.as_str()).is_ok_and(|path| recorded.starts_with(path));
        let own = EncoderCheckpoint::read(&linear::encoder(&stored.folder, recipe)).ok();
        let own = own.filter(|own| own.manifest.state_digest == head.digest);
        let own = own.map(|own| EncoderCheckpoint {
            source: recorded.clone(),
            ..own
        });

        // A model on the hub is not fetched again.
        if let Some(own) = own
            .as_ref()
            .filter(|_| is_named && !self.source.location().exists())
        {
            return Ok(own.clone());
        }
        match (self.open(), own) {
            (Ok(given), _) if given.manifest.state_digest == head.digest => Ok(given),
            (Err(_), Some(own)) if is_named => Ok(own),
            (Err(error), _) => Err(error),
            (Ok(given), Some(own))
                if is_named
                    && !stored.is_finished()
                    && given.manifest.is_of_same_run(&own.manifest)
                    && given.manifest.step > own.manifest.step =>
            {
                Ok(own)
            }
            (Ok(_), _) => Err(holds(
                stored,
                &format!(
                    "an evaluation of another state of the encoder, {}",
                    recorded.display()
                ),
            )),
        }
    }
}

impl Fit {
    /// Returns the keys that follow from the images.
    pub(crate) fn sets(self, undecided: &Undecided, facts: &Facts) -> Result<Vec<String>, UsageError> {
        let Some((n_classes, n_images)) = facts.data.map(|data| (data.n_classes, data.n_samples)) else {
            return Ok(Vec::new());
        };

        let resolved = undecided.stored.resolve(&undecided.request, &undecided.facts)?;
        let batch = resolved.recipe.global_batch();
        let world = u64::from(resolved.recipe.training.world);

        let mut sets = vec![key::linear::classes.to(&n_classes)];
        // The learning rate follows the batch.
        if self == Self::Batch && n_images < batch {
            sets.push(key::batch.to(&(((n_images / world).max(2) * world) as u32)));
        }
        Ok(sets)
    }
}

/// Refuses a grid that could not keep its images out of training without losing a class.
pub(crate) fn require_spare_images(recipe: &Recipe, facts: &Facts) -> Result<(), UsageError> {
    let is_grid = recipe.training.linear.as_ref().is_some_and(LinearHead::is_grid);
    let Some(data) = facts.data.filter(|_| is_grid) else {
        return Ok(());
    };

    let n_spare = data.n_samples.saturating_sub(data.n_classes.into());
    if n_spare < recipe.training.kept_out {
        refuse!(
            "a grid chooses its head on {} of the {} training images, which leaves too few for the {} classes; hint: m2t probe \
             learns from all of them",
            recipe.training.kept_out,
            data.n_samples,
            data.n_classes
        );
    }
    Ok(())
}

/// Refuses another path for the images of an evaluation that has begun, in a program that cannot compare the images themselves.
pub(crate) fn require_same_data(sources: &Sources<'_>, stored: &StoredRun) -> Result<(), UsageError> {
    let data = m2t_bucket::data_paths::absolute(&sources.request.data())?;
    match DataLocation::of(&stored.folder) {
        Some(own) if !sources.is_listed && begun(stored).is_some() && own.path != data => Err(holds(
            stored,
            &format!("an evaluation on the images in {}", own.path.display()),
        )),
        _ => Ok(()),
    }
}

/// Returns the recipe of a run that has taken a step.
fn begun(stored: &StoredRun) -> Option<&Recipe> {
    stored.data.as_ref().and(stored.begun.as_ref())
}

fn holds(stored: &StoredRun, what: &str) -> UsageError {
    usage!(
        "{} holds {what}; give this evaluation a folder of its own with --output or --experiment-name",
        stored.folder.display()
    )
}

impl EncoderCheckpoint {
    /// Opens a run or a checkpoint as it is, and imports any other weights into a temporary folder.
    pub fn open(source: &WeightsSource) -> Result<Self, UsageError> {
        let path = source.location();
        if source.options().next().is_none()
            && checkpoints::is_checkpoint(&checkpoints::find_unverified(path))
        {
            return Self::find(path);
        }

        let scratch = TempDir::new().map_err(|error| {
            usage!("cannot create a temporary folder: {error}; set TMPDIR to another place")
        })?;
        let run = scratch.path().join("run");
        let source = source.absolute();
        let imported =
            Trainer::installed().and_then(|trainer| trainer.import_as_it_is(source.as_str(), &run));
        imported.map_err(|error| usage!("--init: {error}"))?;
        Ok(Self {
            source: source.as_str().into(),
            _scratch: Some(Arc::new(scratch)),
            ..Self::find(&run)?
        })
    }

    /// Opens the newest checkpoint of a run, or `run` itself if it is a checkpoint.
    pub fn find(run: &Path) -> Result<Self, UsageError> {
        let folder = checkpoints::find(run);
        if folder == run && !checkpoints::is_checkpoint(run) {
            refuse!(
                "{} holds no checkpoint; give a run's output folder, or the folder of one of its checkpoints",
                folder.display()
            );
        }

        let found = Self::read(&folder)?;
        health::refuse_collapsed(run, &folder, &found.manifest)?;
        Ok(found)
    }

    fn read(folder: &Path) -> Result<Self, UsageError> {
        let shown = folder.display();
        let manifest = checkpoints::read_manifest(folder).map_err(|damage| {
            usage!("{shown} is not a valid checkpoint: {damage}; give another, or evaluate it with the version that wrote it")
        })?;
        if manifest.recipe.training.linear.is_some() {
            refuse!("{shown} holds a linear head, not an encoder; give the run that trained the encoder");
        }

        let folder = std::path::absolute(folder).map_err(UsageError::of)?;
        Ok(Self {
            source: folder.clone(),
            folder,
            manifest: Box::new(manifest),
            _scratch: None,
        })
    }

    fn input(&self) -> Result<Vec<String>, UsageError> {
        Inputs::sets(|inputs| inputs.encoder.clone_from(&self.source))
    }

    fn sets(&self) -> Result<Vec<String>, UsageError> {
        let recipe = &self.manifest.recipe;
        let mut sets = self.input()?;
        sets.push(key::pixels.to(&recipe.training.pixels));
        sets.push(key::linear::digest.to(&self.manifest.state_digest));
        let inherited = recipe.keys_where(|key| key.in_head == InHead::Inherited);
        sets.extend(inherited.iter().map(|(key, value)| format!("{key}={value}")));
        sets.extend(recipe.model.encoder_sets());

        let ranges = recipe.value_ranges().by_key();
        sets.extend(ranges.map(|(key, range)| format!("images.{key}={range}")));
        Ok(sets)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_without_a_checkpoint_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let refused = EncoderCheckpoint::find(folder.path()).unwrap_err();
        assert!(refused.to_string().contains("holds no checkpoint"), "{refused}");
        std::fs::write(folder.path().join("manifest.json"), "{}").unwrap();
        let refused = EncoderCheckpoint::find(folder.path()).unwrap_err();
        assert!(refused.to_string().contains("is not a manifest"), "{refused}");
    }
}
