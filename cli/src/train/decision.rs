//! Gathers the facts about data, weights and devices, once each, and has the recipe decided. Writes nothing to the
//! output folder, so `m2t recipe` and `m2t doctor` can ask what `m2t train` would do.

use std::path::Path;

use m2t_common::recipe::facts::{DeviceFacts, Processor, Weights};
use m2t_common::recipe::{Base, Facts, ResolvedRecipe, TrainingPlan, decide};
use m2t_common::{UsageError, usage};
use m2t_system::n_cores;
use m2t_trainer_client::Trainer;
use m2t_worker::devices::Devices;
use m2t_worker::gpus;

use super::data::Images;
use super::invocation::Invocation;
use super::position::MachinePosition;
use super::stored::StoredRun;
use crate::loader_speed::loader_speed;
use crate::rows::Row;

pub(crate) struct Decision {
    pub(crate) resolved: ResolvedRecipe,
    pub(super) facts: Facts,
    pub(super) devices: Devices,
    pub(super) images: Images,
}

impl Decision {
    pub(crate) fn make(invocation: &Invocation<'_>, stored: &StoredRun) -> anyhow::Result<Self> {
        let request = invocation.request(stored)?;
        let mut facts = stored.facts();
        // It has the rules by which the images are listed, and refuses a wrong key before the slow work begins.
        let provisional = decide(&request, &facts)
            .map_err(|error| usage!("{error}"))?
            .recipe;

        let mut images = Images::open(
            &invocation.options.data(),
            &provisional,
            stored,
            &invocation.output,
        )?;
        facts.data = Some(match request.base {
            Base::Automatic => images.survey(&provisional)?,
            _ => images.count(&provisional)?,
        });

        if let Some(init) = &invocation.options.init
            && stored.begun.is_none()
        {
            facts.weights = Some(Weights::New(Trainer::installed()?.describe_weights(init)?));
        }
        if let Some(typed) = &invocation.options.distill {
            let begun = stored.begun.as_ref();
            let data = invocation.options.data();
            facts.teacher = m2t_trainer_client::given_teacher(typed, begun, &invocation.output, Some(&data))?;
        }

        let devices = invocation.devices(stored.begun.as_ref());
        facts.devices = Some(probe(&devices, invocation.position)?);
        Ok(Self {
            resolved: decide(&request, &facts).map_err(|error| usage!("{error}"))?,
            facts,
            devices,
            images,
        })
    }

    /// Refuses a recipe that cannot train on the images, or cannot be evaluated as it asks.
    pub(crate) fn check(
        &self,
        invocation: &Invocation<'_>,
        stored: &StoredRun,
    ) -> Result<TrainingPlan, UsageError> {
        let recipe = &self.resolved.recipe;
        let plan = self.images.plan(recipe)?;
        self.images.check_held_out(recipe, stored, &invocation.output)?;
        Ok(plan)
    }

    /// Measures the images per second that this machine loads for each of its devices. Returns `None` for a bucket,
    /// whose speed before its images are cached says little about a run.
    pub(super) fn loader_speed(&self) -> Option<f64> {
        let index = Some(self.images.index()).filter(|index| !index.is_in_bucket())?;
        let mut recipe = self.resolved.recipe.clone();
        if let Devices::Gpus(gpus) = &self.devices {
            recipe.run.fit_to_gpus(gpus.len(), n_cores() as usize);
        }
        let n_devices = recipe.training.world.min(self.devices.count() as u32);
        Some(loader_speed(index, &recipe, n_devices).ok()? / f64::from(n_devices))
    }

    pub(super) fn doubt_about_classes(&self) -> Option<String> {
        self.images.doubt_about_classes(&self.resolved.recipe)
    }

    /// Returns the lines on the data with which the ending of the run in `output` begins.
    pub(super) fn rows_on_data(&self, output: &Path) -> Vec<Row> {
        let mut recipe = self.resolved.recipe.clone();
        if let Some(stored) = m2t_run_files::checkpoint_recipe(output) {
            recipe.measured = stored.measured;
        }
        self.images.rows(&recipe)
    }
}

/// The daemon checks the devices too, but only after the coordinator has started.
fn probe(devices: &Devices, position: MachinePosition) -> anyhow::Result<DeviceFacts> {
    let present = gpus::probe_devices(devices, &crate::sibling_program("m2t-trainer")?);
    let present = present.map_err(|error| usage!("{error}"))?;
    let processor = match devices {
        Devices::Gpus(_) if present.least_capability.has_bfloat16() => Processor::GpuWithBfloat16,
        Devices::Gpus(_) if present.have_tensor_cores => Processor::GpuWithFloat16,
        Devices::Gpus(_) => Processor::Gpu,
        Devices::Cpu(_) if m2t_system::has_bfloat16() => Processor::CpuWithBfloat16,
        Devices::Cpu(_) => Processor::Cpu,
    };

    Ok(DeviceFacts {
        n_machines: position.of,
        n_devices: position.n_devices(devices),
        n_cores: (n_cores() / u32::try_from(devices.count())?).max(1),
        processor,
    })
}
