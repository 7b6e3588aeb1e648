//! Finds out what an automatic recipe needs to know of this machine: its images, its devices and their speed.
//!
//! A daemon does so when its coordinator asks, and `m2t train` before it starts either.

mod images;
mod loader_speed;

use std::path::{Path, PathBuf};

use m2t_common::Recipe;
use m2t_common::recipe::facts::Processor;
use m2t_data::Index;
use m2t_system::n_cores;
use m2t_trainer_client::{Trainer, TrainerError};

pub use images::{Images, difference};
pub use loader_speed::{LoaderSpeed, Residence, loader_speed};

use crate::devices::Devices;
use crate::gpus::AvailableDevices;

/// On CPUs, a loader with more images per second and thread is not worth a warning, however small the network is.
pub const SLOW_LOADER: f64 = 30.0;

/// A run of so few steps tells its own speed about as soon as a trainer that is started to time it.
const MOST_UNTIMED_STEPS: u64 = 20;

#[derive(Clone, Debug, Default)]
pub struct Pace {
    /// Of one device, over the whole run; `None` if no step was timed.
    pub images_per_second: Option<f64>,
    /// Present if the loader is slower than the steps.
    pub warning: Option<String>,
    /// The folder of the cache and the bytes of the reduced copies, if the loader stores any.
    pub copies: Option<(PathBuf, u64)>,
}

/// The devices of this machine, and the program that trains on them.
#[derive(Clone, Debug)]
pub struct Hardware {
    pub devices: Devices,
    pub processor: Processor,
    /// Bytes of the smallest GPU, if that is known.
    pub gpu_memory: Option<u64>,
    pub trainer: Trainer,
    /// Says why the machine's GPUs are not among the devices.
    pub warning: Option<String>,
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
            warning: None,
        }
    }

    /// Times two steps, and the loader.
    pub fn pace(&self, recipe: &Recipe, init: Option<&str>, index: &Index) -> Pace {
        let Ok(of_step) = step_speed(&self.trainer, recipe, init, &self.devices) else {
            return Pace::default();
        };
        self.pace_with_loader(recipe, index, of_step).unwrap_or(Pace {
            images_per_second: Some(of_step),
            ..Pace::default()
        })
    }

    /// Like [`Self::pace`], for a run that is about to begin. A short one begins without that delay.
    pub fn pace_before_run(&self, recipe: &Recipe, init: Option<&str>, index: &Index) -> Pace {
        match recipe.plan(index.n_samples()) {
            Ok(plan) if plan.schedule.total_steps <= MOST_UNTIMED_STEPS => Pace::default(),
            _ => self.pace(recipe, init, index),
        }
    }

    /// Returns `None` for a bucket, whose speed before its images are cached says little about a run.
    fn pace_with_loader(&self, recipe: &Recipe, index: &Index, of_step: f64) -> Option<Pace> {
        if index.is_in_bucket() {
            return None;
        }

        let mut recipe = recipe.clone();
        if let Devices::Gpus(gpus) = &self.devices {
            recipe.run.fit_to_gpus(gpus.len(), n_cores() as usize);
        }
        let n_devices = recipe.training.world.min(self.devices.count() as u32);
        let gpu_memory = self.gpu_memory.filter(|_| self.processor.is_gpu());
        let loader = loader_speed(index, &recipe, n_devices, gpu_memory).ok()?;
        let [first, later] =
            [loader.first_epoch, loader.later_epochs].map(|speed| of_step.min(speed / f64::from(n_devices)));

        let plan = recipe.plan(index.n_samples()).ok()?;
        let share_of_first =
            (plan.sampler.steps_per_epoch() as f64 / plan.schedule.total_steps as f64).min(1.0);
        let is_notable =
            self.processor.is_gpu() || later < SLOW_LOADER * f64::from(recipe.run.n_loader_threads());
        let hint = loader.hint(&recipe);
        Some(Pace {
            copies: loader.need.and_then(|need| Some((need.folder?, need.n_bytes))),
            images_per_second: Some((share_of_first / first + (1.0 - share_of_first) / later).recip()),
            warning: (later < of_step && is_notable).then(|| {
                format!(
                    "the loader sets the pace, with {later:.0} images/s \
                     where a device can take {of_step:.0}; {hint}"
                )
            }),
        })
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
