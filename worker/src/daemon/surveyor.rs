//! Answers a coordinator that has yet to decide its recipe.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use m2t_common::protocol::survey::{MachineFacts, SurveyAnswer, SurveyTopic, Trial};
use m2t_common::{Recipe, error_chain};
use m2t_data::{Cache, Opener, SharedListings, survey};
use m2t_machine::survey::{Hardware, Images};
use parking_lot::Mutex;

use super::local_copy::LocalCopy;
use crate::supervisor::RunFolders;

pub(super) struct Surveyor {
    hardware: Hardware,
    copy: Option<Arc<LocalCopy>>,
    /// Those of the last facts, until the trial. The lock also keeps a repeated question from listing them at the same time.
    images: Mutex<Option<Images>>,
}

impl Surveyor {
    pub(super) fn new(hardware: Hardware, copy: Option<Arc<LocalCopy>>) -> Self {
        Self {
            hardware,
            copy,
            images: Mutex::default(),
        }
    }

    /// Blocks for as long as it takes to list the images, or to time two steps.
    pub(super) fn answer(&self, topic: SurveyTopic, run: &RunFolders) -> SurveyAnswer {
        let answer = match topic {
            SurveyTopic::Facts => self.facts(run).map(SurveyAnswer::Facts),
            SurveyTopic::Trial => self.trial(&run.recipe).map(SurveyAnswer::Trial),
        };
        answer.unwrap_or_else(|error| SurveyAnswer::Failed {
            reason: error_chain(&*error),
        })
    }

    fn facts(&self, run: &RunFolders) -> anyhow::Result<MachineFacts> {
        let mut kept = self.images.lock();
        let _listings = SharedListings::begin();
        let cache = Cache::usual();
        let read = |path: &Path| Ok(Opener::new(&cache).open_for_run(path, &run.recipe, None)?);
        let (copy, index) = match &self.copy {
            Some(copy) => copy.choose(run, &cache, read)?,
            None => (None, read(&run.data)?),
        };

        let images = kept.insert(Images::new(index, run.data_at(copy.as_ref()).to_owned()));
        let data = images.survey(&run.recipe)?;
        tracing::info!(
            "found {} images; waiting for the coordinator's recipe",
            data.n_samples
        );
        Ok(MachineFacts {
            data,
            fingerprint: images.index().facts().fingerprint,
            labels: images.place_of_labels(),
            processor: self.hardware.processor,
            gpu_memory: self.hardware.gpu_memory,
            n_cores: m2t_system::n_cores(),
            core_pool: m2t_system::core_pool().unwrap_or_default(),
        })
    }

    fn trial(&self, recipe: &Recipe) -> anyhow::Result<Trial> {
        let images = self.images.lock().take();
        let images = images.context("the images have not been listed")?;
        // Only an automatic recipe prints a plan.
        if recipe.name != m2t_common::recipe::automatic::NAME {
            return Ok(Trial::default());
        }

        let measured = Recipe {
            measured: survey::measure_ranges(images.index(), &recipe.images)?,
            ..recipe.clone()
        };

        let pace = self.hardware.pace_before_run(recipe, None, images.index());
        let mut notes = images.notes(&measured);
        notes.caveats.extend(self.hardware.warning.clone());
        notes.caveats.extend(pace.warning);
        Ok(Trial {
            images_per_second: pace.images_per_second,
            notes,
        })
    }
}
