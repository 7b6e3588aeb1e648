//! Finds out what an automatic recipe needs to know of this machine: its images, its devices and their speed.
//!
//! A daemon does so when its coordinator asks, and `m2t train` before it starts either.

mod images;
mod loader_speed;

use std::path::Path;

use m2t_common::Recipe;
use m2t_common::recipe::facts::Processor;
use m2t_data::Index;
use m2t_system::n_cores;
use m2t_trainer_client::{Trainer, TrainerError};

pub use images::Images;
pub use loader_speed::loader_speed;

use crate::devices::Devices;
use crate::gpus::AvailableDevices;

/// The devices of this machine, and the program that trains on them.
#[derive(Clone, Debug)]
pub struct Hardware {
    pub devices: Devices,
    pub processor: Processor,
    /// Bytes of the smallest GPU, if that is known.
    pub gpu_memory: Option<u64>,
    pub trainer: Trainer,
}

impl Hardware {
    pub fn new(devices: Devices, present: &AvailableDevices, trainer: &Path) -> Self {
        let processor = match devices {
            Devices::Gpus(_) if present.least_capability.has_bfloat16() => Processor::GpuWithBfloat16,
            Devices::Gpus(_) if present.have_tensor_cores => Processor::GpuWithFloat16,
            Devices::Gpus(_) => Processor::Gpu,
            Devices::Cpu(_) if m2t_system::has_bfloat16() => Processor::CpuWithBfloat16,
            Devices::Cpu(_) => Processor::Cpu,
        };

        Self {
            devices,
            processor,
            gpu_memory: present.least_memory,
            trainer: Trainer::at(trainer),
        }
    }

    /// Measures the images per second of one device: those of two steps, or of the loader if that is slower. Returns
    /// `None` if the trainer cannot time a step.
    pub fn images_per_second(&self, recipe: &Recipe, init: Option<&str>, index: &Index) -> Option<f64> {
        let of_step = step_speed(&self.trainer, recipe, init, &self.devices).ok()?;
        Some(of_step.min(self.loaded_per_device(recipe, index).unwrap_or(f64::INFINITY)))
    }

    /// Returns `None` for a bucket, whose speed before its images are cached says little about a run.
    fn loaded_per_device(&self, recipe: &Recipe, index: &Index) -> Option<f64> {
        if index.is_in_bucket() {
            return None;
        }

        let mut recipe = recipe.clone();
        if let Devices::Gpus(gpus) = &self.devices {
            recipe.run.fit_to_gpus(gpus.len(), n_cores() as usize);
        }
        let n_devices = recipe.training.world.min(self.devices.count() as u32);
        Some(loader_speed(index, &recipe, n_devices).ok()? / f64::from(n_devices))
    }
}

/// Returns the images per second of one rank on the first of `devices`.
pub fn step_speed(
    trainer: &Trainer,
    recipe: &Recipe,
    init: Option<&str>,
    devices: &Devices,
) -> Result<f64, TrainerError> {
    let gpu = match devices {
        Devices::Gpus(gpus) => gpus.first(),
        Devices::Cpu(_) => None,
    };
    trainer.images_per_second(recipe, init, gpu)
}
