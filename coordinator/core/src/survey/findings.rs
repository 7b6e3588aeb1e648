//! Combines the answers of unequal machines.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use m2t_common::MachineName;
use m2t_common::protocol::survey::{MachineFacts, Trial};
use m2t_common::recipe::facts::{DataFacts, DeviceFacts};

use super::{Answer, Respondent};

/// What an automatic recipe is decided from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Findings {
    /// Of the data set that most devices have. The core refuses the others, and reports how they differ.
    pub data: DataFacts,
    /// Location of the images on which the run is evaluated.
    pub labels: PathBuf,
    /// Of the machines with that data set. The number format and the threads suit the weakest machine.
    pub devices: DeviceFacts,
}

impl Findings {
    /// Returns `None` if no machine has reported facts.
    pub(super) fn of(machines: &BTreeMap<MachineName, Respondent>) -> Option<Self> {
        let mut able = Vec::from_iter(
            machines
                .values()
                .filter_map(|machine| Some((machine, machine.facts()?))),
        );

        let mut with_data: BTreeMap<&str, u32> = BTreeMap::new();
        for (machine, facts) in &able {
            *with_data.entry(&facts.fingerprint).or_default() += machine.n_devices();
        }
        let (_, usual) = *able
            .iter()
            .min_by_key(|(_, facts)| Reverse(with_data[facts.fingerprint.as_str()]))?;
        able.retain(|(_, facts)| facts.fingerprint == usual.fingerprint);

        let mut in_pool: BTreeMap<&str, u32> = BTreeMap::new();
        for (machine, facts) in &able {
            *in_pool.entry(pool(machine, facts)).or_default() += machine.n_devices();
        }
        let cores = able
            .iter()
            .map(|(machine, facts)| facts.n_cores / in_pool[pool(machine, facts)]);
        let addresses = BTreeSet::from_iter(able.iter().map(|(machine, _)| machine.hello.address));

        Some(Self {
            data: usual.data,
            labels: usual.labels.clone(),
            devices: DeviceFacts {
                n_machines: addresses.len() as u32,
                n_devices: in_pool.values().sum(),
                n_cores: cores.min()?.max(1),
                processor: able.iter().map(|(_, facts)| facts.processor).min()?,
                gpu_memory: able.iter().filter_map(|(_, facts)| facts.gpu_memory).min(),
            },
        })
    }
}

/// Names the cores of a machine, which several daemons may share.
fn pool<'a>(machine: &'a Respondent, facts: &'a MachineFacts) -> &'a str {
    match facts.core_pool.as_str() {
        "" => machine.hello.machine.as_str(),
        pool => pool,
    }
}

/// With fixed ranks, the slowest device sets the pace. Elastic batches use the speed of each.
pub(super) fn combined_trial(machines: &BTreeMap<MachineName, Respondent>, is_elastic: bool) -> Trial {
    let mut combined = Trial::default();
    let mut speeds = Vec::new();
    for machine in machines.values() {
        let Answer::Trial(trial) = &machine.answer else {
            continue;
        };
        if combined == Trial::default() {
            combined.notes.clone_from(&trial.notes);
        }
        speeds.extend(
            machine
                .hello
                .devices
                .iter()
                .filter_map(|_| trial.images_per_second),
        );
    }

    combined.images_per_second = if is_elastic && !speeds.is_empty() {
        Some(speeds.iter().sum::<f64>() / speeds.len() as f64)
    } else {
        speeds.into_iter().reduce(f64::min)
    };
    combined
}
