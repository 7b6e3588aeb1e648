//! Opens and checks the images of a run before anything starts.

use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::Duration;

use m2t_common::recipe::facts::{DataFacts, HeldOut};
use m2t_common::recipe::{EvaluationMode, TrainingPlan};
use m2t_common::{Recipe, UsageError, error_chain, refuse, usage};
use m2t_data::held_out::{self, HeldOutError};
use m2t_data::{Cache, Index, IndexError, Note, Opener, Versions, survey};
use m2t_program::log::write_stderr;
use m2t_worker::daemon::preflight;

use super::stored::StoredRun;
use crate::data::with_archive_bar;

pub(super) struct Images {
    index: Index,
    /// The images to evaluate on, once they have been found.
    held_out: Option<Index>,
}

impl Images {
    /// Lists the images as a run with `recipe` does. Refuses others than those of the run that `output` holds.
    pub(super) fn open(
        data: &Path,
        recipe: &Recipe,
        stored: &StoredRun,
        output: &Path,
    ) -> Result<Self, UsageError> {
        let data = m2t_data::data_paths::absolute(data)?;
        let cache = Cache::usual();
        let listing = announce_if_slow(data.display().to_string());
        let index = with_archive_bar(|progress| {
            let opener = Opener::new(&cache).with_progress(progress);
            opener.open_for_run(&data, recipe, stored.data.as_ref())
        });
        drop(listing);
        let index = index.map_err(UsageError::of)?;
        if let Some(bound) = stored.data.as_ref().filter(|bound| **bound != index.facts()) {
            refuse!(
                "{} differs from the data of the run in {}: {}; restore the data, or begin another run with --experiment-name",
                data.display(),
                output.display(),
                preflight::difference(&index, output, bound)
            );
        }
        Ok(Self {
            index,
            held_out: None,
        })
    }

    /// Returns the facts that a named recipe needs.
    pub(super) fn count(&mut self, recipe: &Recipe) -> Result<DataFacts, UsageError> {
        Ok(DataFacts {
            n_samples: self.index.n_samples(),
            side: None,
            held_out: self.find_held_out(recipe).map_err(UsageError::of)?,
        })
    }

    /// Returns the facts that an automatic recipe needs. If the images beside the data do not fit, the training images
    /// serve for evaluations.
    pub(super) fn survey(&mut self, mut recipe: Recipe) -> Result<DataFacts, UsageError> {
        let side = self.typical_side()?;
        recipe.run.evaluate = EvaluationMode::Light;
        let held_out = match self.find_held_out(&recipe) {
            Ok(held_out) => held_out,
            Err(HeldOutError::Index(error @ (IndexError::Store(_) | IndexError::Bucket(_)))) => {
                return Err(UsageError::of(error));
            }
            Err(error) => {
                write_stderr(&format!(
                    "m2t: the held-out images are not used: {}",
                    error_chain(&error)
                ));
                HeldOut::WithinData
            }
        };
        Ok(DataFacts {
            n_samples: self.index.n_samples(),
            side: Some(side),
            held_out,
        })
    }

    pub(super) fn plan(&self, recipe: &Recipe) -> Result<TrainingPlan, UsageError> {
        recipe.plan(self.index.n_samples()).map_err(|error| {
            // What was left out may be the reason.
            let warnings = self
                .index
                .notes()
                .iter()
                .filter(|note| matches!(note, Note::Warning(_)));
            let warnings: String = warnings.map(|warning| format!("; {warning}")).collect();
            usage!("{error}{warnings}")
        })
    }

    /// Refuses a recipe whose held-out images are missing, and objects in buckets that have changed since the run began.
    pub(super) fn check_held_out(
        &self,
        recipe: &Recipe,
        stored: &StoredRun,
        output: &Path,
    ) -> Result<(), UsageError> {
        let instead = match self.held_out {
            Some(_) => None,
            None => held_out::of_run(recipe, &self.index, &Cache::usual()).map_err(UsageError::of)?,
        };
        if stored.data.is_none() {
            return Ok(());
        }
        let held_out = self.held_out.as_ref().or(instead.as_ref());
        Versions::of(&self.index, held_out, output)
            .verify()
            .map_err(UsageError::of)
    }

    fn find_held_out(&mut self, recipe: &Recipe) -> Result<HeldOut, HeldOutError> {
        self.held_out = match held_out::of_run(recipe, &self.index, &Cache::usual()) {
            Err(HeldOutError::Missing(_) | HeldOutError::TrainedOn(_)) => return Ok(HeldOut::WithinData),
            found => found?,
        };
        Ok(match &self.held_out {
            None => HeldOut::None,
            Some(_) if recipe.run.evaluates_within_data() => HeldOut::WithinData,
            Some(held_out) => HeldOut::Apart(held_out.n_samples()),
        })
    }

    fn typical_side(&self) -> Result<u32, UsageError> {
        let root = self.index.root().display();
        if self.index.n_samples() < 2 {
            refuse!("{root} has one image, and training needs at least two; name a folder with more");
        }
        let side = survey::typical_side(&self.index).map_err(UsageError::of)?;
        side.ok_or_else(|| {
            usage!("none of a sample of the images in {root} can be decoded; m2t data check says why")
        })
    }
}

/// Reading a folder of many files takes minutes on a file server. Says so after a while, until the value is dropped.
fn announce_if_slow(folder: String) -> Sender<()> {
    let (until_dropped, dropped) = channel();
    std::thread::spawn(move || {
        if dropped.recv_timeout(Duration::from_secs(2)) == Err(RecvTimeoutError::Timeout) {
            write_stderr(&format!("reading the list of images in {folder}"));
        }
    });
    until_dropped
}
