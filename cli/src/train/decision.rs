//! Surveys this machine, and has the recipe decided for it. Writes nothing to the output folder, so `m2t recipe` and
//! `m2t doctor` can ask what `m2t train` would do.

use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::Duration;

use indicatif::BinaryBytes;
use m2t_common::protocol::machine::ListingProgress;
use m2t_common::recipe::facts::{DeviceFacts, Processor};
use m2t_common::recipe::{Base, ResolvedRecipe, TrainingPlan};
use m2t_common::{Recipe, UsageError, refuse, usage};
use m2t_data::held_out;
use m2t_data::{Cache, Index, Opener};
use m2t_decision::{Decided, Observations, OtherData, Overview, RunRequest, Sources, StoredRun, Undecided};
use m2t_machine::devices::Devices;
use m2t_machine::gpus::{self, DriverNotReady};
use m2t_machine::survey::{Hardware, Images, difference};
use m2t_program::log::write_stderr;
use m2t_program::rows::Row;
use m2t_run_files::{DataLocation, WeightsSource};
use m2t_system::n_cores;
use m2t_trainer_client::Trainer;

use super::invocation::Invocation;
use crate::data::{open_images_of, with_archive_bar};
use crate::read::LinkedReader;

pub(crate) struct Decision {
    pub(crate) decided: Decided,
    pub(super) hardware: Hardware,
    pub(super) images: Images,
    purpose: Purpose,
}

#[derive(Clone, Copy)]
enum Purpose {
    Training,
    Preview,
}

impl Decision {
    pub(crate) fn make(invocation: &Invocation<'_>, stored: &StoredRun) -> anyhow::Result<Self> {
        Self::for_purpose(invocation, stored, Purpose::Training)
    }

    /// Decides for a run that may be meant for other machines than this one.
    pub(crate) fn preview(invocation: &Invocation<'_>, stored: &StoredRun) -> anyhow::Result<Self> {
        Self::for_purpose(invocation, stored, Purpose::Preview)
    }

    fn for_purpose(
        invocation: &Invocation<'_>,
        stored: &StoredRun,
        purpose: Purpose,
    ) -> anyhow::Result<Self> {
        let request = &invocation.request;
        let mut undecided = invocation.undecided(stored)?;
        let (mut images, other_data) = open_images(&request.data(), &undecided.provisional, stored)?;
        undecided.choose_start(&Sources {
            request,
            reader: &LinkedReader,
            is_listed: true,
            other_data,
        })?;

        if undecided.is_evaluation() {
            images.require_labels(&undecided.provisional)?;
        }
        let data = if undecided.is_open() && !undecided.is_evaluation() {
            images.survey(&undecided.provisional)?
        } else {
            images.count(&undecided.provisional)?
        };

        let devices = invocation.devices(stored.begun.as_ref());
        let mut hardware = match purpose {
            Purpose::Training => probe(devices)?,
            Purpose::Preview => probe_or_assume(devices)?,
        };
        hardware.warning.clone_from(&invocation.warning);
        let devices = DeviceFacts {
            n_machines: invocation.position.of,
            n_devices: invocation.position.n_devices(&hardware.devices),
            n_cores: (n_cores() / u32::try_from(hardware.devices.count())?).max(1),
            processor: hardware.processor,
            gpu_memory: hardware.gpu_memory,
        };
        Ok(Self {
            decided: undecided.decide(Some(data), Some(devices))?,
            hardware,
            images,
            purpose,
        })
    }

    pub(crate) fn recipe(&self) -> &Recipe {
        &self.decided.resolved.recipe
    }

    /// Refuses a recipe that cannot train on the images, or cannot be evaluated as it asks.
    pub(crate) fn check(&self, stored: &StoredRun) -> Result<TrainingPlan, UsageError> {
        let plan = self.images.plan(self.recipe())?;
        let begun = stored.data.is_some().then_some(stored.folder.as_path());
        self.images.check_held_out(self.recipe(), begun)?;
        Ok(plan)
    }

    /// Refuses a network that this machine cannot hold. Each CPU device with a rank has the state, and a checkpoint is one more copy.
    pub(super) fn require_memory(&self) -> Result<(), UsageError> {
        let Devices::Cpu(n_devices) = self.hardware.devices else {
            return Ok(());
        };

        let memory = m2t_system::most_memory();
        let n_copies = u64::from(n_devices.min(self.recipe().training.world)) + 1;
        let needed = self.recipe().most_state_bytes().saturating_mul(n_copies);
        if needed > memory {
            refuse!(
                "the weights and the optimizer's buffers would take {}, and this machine has {}; use fewer --devices, or a smaller network",
                BinaryBytes(needed),
                BinaryBytes(memory)
            );
        }
        Ok(())
    }

    /// Returns `None` unless m2t has just chosen the recipe. May time two steps on the first device, and the loader.
    pub(crate) fn overview(&self, invocation: &Invocation<'_>, plan: &TrainingPlan) -> Option<Overview> {
        self.decided.facts.situation()?;
        let init = invocation.request.init.as_ref();
        let source = init.map(WeightsSource::as_str);
        let index = self.images.index();
        let pace = match self.purpose {
            Purpose::Training => self.hardware.pace_before_run(self.recipe(), source, index),
            Purpose::Preview => self.hardware.pace(self.recipe(), source, index),
        };
        let seen = Observations {
            init,
            labels: &self.images.place_of_labels(),
            images_per_second: pace.images_per_second,
            warning: pace.warning,
            copies: pace.copies,
        };
        Overview::of(&self.decided.resolved, &self.decided.facts, plan, &seen)
    }

    pub(crate) fn caveats(&self) -> Vec<String> {
        let mut caveats = self.images.caveats(self.recipe());
        caveats.extend(self.hardware.warning.clone());
        caveats
    }

    /// Returns the lines on the data with which the ending of the run in `output` begins.
    pub(super) fn rows_on_data(&self, output: &Path) -> Vec<Row> {
        let mut recipe = self.recipe().clone();
        if let Some(stored) = m2t_run_files::checkpoint_recipe(output) {
            recipe.measured = stored.measured;
        }
        self.images.notes(&recipe).rows()
    }
}

/// Decides a named recipe as a coordinator does, which sees neither images nor devices.
pub(crate) fn decide_without_images(
    request: &RunRequest,
    base: Base,
    stored: &StoredRun,
) -> Result<ResolvedRecipe, UsageError> {
    if base == Base::Automatic && stored.begun.is_none() {
        refuse!("an automatic recipe depends on the training images; name them as DATA");
    }

    let mut undecided = Undecided::of(request, request.keys_on(base, stored)?, stored)?;
    if undecided.provisional.training.linear.is_none() {
        undecided.choose_start(&Sources {
            request,
            reader: &LinkedReader,
            is_listed: false,
            other_data: None,
        })?;
    }
    Ok(undecided.decide(None, None)?.resolved)
}

/// The daemon checks the devices too, but only after the coordinator has started.
fn probe(devices: Devices) -> anyhow::Result<Hardware> {
    let trainer = crate::sibling_program("m2t-trainer")?;
    let present = match gpus::probe_devices(&devices, &trainer, write_stderr) {
        Err(error) if !error.is::<DriverNotReady>() => return Err(usage!("{error}").into()),
        present => present?,
    };
    Ok(Hardware::new(devices, &present, &trainer))
}

/// A cluster's head node has none of the GPUs that the recipe is for.
fn probe_or_assume(devices: Devices) -> anyhow::Result<Hardware> {
    let trainer = Trainer::installed()?;
    if matches!(devices, Devices::Cpu(_)) || trainer.all_gpus().is_ok_and(|gpus| !gpus.is_empty()) {
        return probe(devices);
    }

    write_stderr("m2t: this machine has no GPU that m2t can use, so the recipe assumes GPUs with bfloat16");
    Ok(Hardware {
        devices,
        processor: Processor::GpuWithBfloat16,
        gpu_memory: None,
        trainer,
        warning: None,
    })
}

/// Lists the images as a run with `recipe` does. Also says how they differ from those of the `stored` run.
fn open_images(
    data: &Path,
    recipe: &Recipe,
    stored: &StoredRun,
) -> Result<(Images, Option<OtherData>), UsageError> {
    let data = m2t_data::data_paths::absolute(data)?;
    let cache = Cache::usual();
    let listing = announce_if_slow(data.display().to_string());
    let index = with_archive_bar(|progress| {
        let opener = Opener::new(&cache).with_progress(progress);
        open_images_of(stored, opener, &data, recipe)
    });
    drop(listing);
    let index = index.map_err(UsageError::of)?;

    let unmatched = stored.data.as_ref().filter(|bound| **bound != index.facts());
    let difference = unmatched.map(|bound| difference(&index, &stored.folder, bound));
    let difference = difference.or_else(|| surplus_of_evaluation(&index, &data, recipe, stored));
    let other = difference.map(|difference| OtherData {
        path: data.clone(),
        difference,
    });
    Ok((Images::new(index, data), other))
}

/// A run leaves out the files that it did not begin with, but more labels make another linear evaluation. Only one that was
/// interrupted continues while its own folder grows.
fn surplus_of_evaluation(index: &Index, data: &Path, recipe: &Recipe, stored: &StoredRun) -> Option<String> {
    recipe.training.linear.as_ref()?;
    let n_images = stored.data.as_ref()?.n_samples;
    let is_own_folder = DataLocation::of(&stored.folder).is_none_or(|own| own.path == data);
    if is_own_folder && !stored.is_finished() {
        return None;
    }

    if index.ignores_lists() {
        return Some(format!(
            "its lists do not select the {n_images} images that the head was trained on"
        ));
    }
    if index.notes_on_late_files().next().is_some() {
        return Some(format!(
            "it has more than the {n_images} images that the head was trained on"
        ));
    }
    let held_out = held_out::of_run(recipe, index, &Cache::usual()).ok()??;
    let has_more = held_out.notes_on_late_files().next().is_some();
    has_more.then(|| "it has more held-out images than the head was tested on".to_owned())
}

/// Reading a folder of many files takes minutes on a file server. Reports its progress after a while, until the value is dropped.
fn announce_if_slow(folder: String) -> Sender<()> {
    let (until_dropped, dropped) = channel();
    std::thread::spawn(move || {
        let mut wait = Duration::from_secs(2);
        while dropped.recv_timeout(wait) == Err(RecvTimeoutError::Timeout) {
            write_stderr(&ListingProgress::now().after(&format!("reading the list of images in {folder}")));
            wait = Duration::from_secs(15);
        }
    });
    until_dropped
}
