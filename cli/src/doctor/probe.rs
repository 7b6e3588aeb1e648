//! Collects facts about the machine, without judging them. Writes only a temporary file in the output folder.
//!
//! Sizes are in bytes.

pub(super) mod folders;
pub(super) mod link;
pub(super) mod machine;
pub(super) mod programs;

use std::path::Path;

use anyhow::Result;
use m2t_machine::survey::{Residence, loader_speed, step_speed};
use m2t_trainer_client::Trainer;

use crate::doctor::Requirements;

/// Returns the value of the first line "name: value" in a text of the kernel.
fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let mut fields = text.lines().filter_map(|line| line.split_once(':'));
    fields.find_map(|(key, value)| (key.trim() == name).then(|| value.trim()))
}

// Measures how many images a machine's cores can load, and how many its GPUs will ask for.

/// Images per second of the whole machine.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct LoadingProbe {
    pub(crate) loaded: f64,
    pub(crate) asked: f64,
    pub(crate) residence: Option<Residence>,
}

pub(crate) fn loading(folder: &Path, wanted: &Requirements, gpu_memory: Option<u64>) -> Result<LoadingProbe> {
    let n_gpus = wanted.devices.count() as u32;
    let of_one_gpu = step_speed(&Trainer::installed()?, &wanted.recipe, None, &wanted.devices)?;
    let index = folders::open(folder, &wanted.recipe)?;
    let loader = loader_speed(&index, &wanted.recipe, n_gpus, gpu_memory)?;
    Ok(LoadingProbe {
        loaded: loader.later_epochs,
        residence: loader.residence,
        asked: f64::from(n_gpus) * of_one_gpu,
    })
}

#[cfg(test)]
mod tests;
