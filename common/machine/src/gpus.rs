//! Looks up a machine's devices before the daemon starts, so that an unusable GPU is refused at once and not
//! by one failing trainer after another.
//!
//! The daemon does not link libtorch. It runs `m2t-trainer gpus`, which has the same requirements as
//! training. After a reboot the driver may still be starting, so every question waits for it.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::bail;
use m2t_common::protocol::gpu::{Capability, DRIVER_NOT_READY, GpuInfo};
use m2t_common::protocol::machine::DeviceInfo;
use m2t_common::{DeviceIndex, GpuName};
use m2t_trainer_client::{Trainer, TrainerError};

use crate::devices::Devices;

/// Time for NVIDIA's Fabric Manager to set up the links between the GPUs.
const DRIVER_TIMEOUT: Duration = Duration::from_mins(5);
const DRIVER_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Prints a line for the user.
pub type Announce = fn(&str);

/// The machine has GPUs that may work later, so a program fails instead of refusing its input.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct DriverNotReady(String);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AvailableDevices {
    /// A GPU's index is its number on the machine.
    pub facts: Vec<DeviceInfo>,
    /// UUIDs of the GPUs. Their numbers change when one of them is lost.
    pub gpus: BTreeMap<DeviceIndex, GpuName>,
    /// Of the oldest GPU; 0 without any.
    pub least_capability: Capability,
    /// Bytes of the smallest GPU.
    pub least_memory: Option<u64>,
    /// Whether all GPUs have tensor cores.
    pub have_tensor_cores: bool,
}

/// Returns the machine's devices. Fails if a GPU is missing, or if the program `trainer` cannot train on it.
pub fn probe_devices(
    devices: &Devices,
    trainer: &Path,
    announce: Announce,
) -> anyhow::Result<AvailableDevices> {
    let mut kinds = BTreeMap::new();
    let mut gpus = BTreeMap::new();
    let mut capabilities = Vec::new();
    let mut memories = BTreeMap::new();
    let mut have_tensor_cores = true;
    match devices {
        Devices::Cpu(n_shares) => kinds.extend((0..*n_shares).map(|i| (DeviceIndex(i), "cpu".to_owned()))),
        Devices::Gpus(names) => {
            for gpu in query_trainer(devices, names, trainer, announce)? {
                have_tensor_cores &= gpu.has_tensor_cores();
                let index = DeviceIndex(gpu.number);
                if kinds.insert(index, gpu.name).is_some() {
                    bail!("--devices {devices} names GPU {index} twice; name each once");
                }
                gpus.insert(index, GpuName::Uuid(gpu.uuid));
                capabilities.push(gpu.capability);
                memories.extend(gpu.memory.map(|memory| (index, memory)));
            }
        }
    }

    let facts = kinds.into_iter().map(|(index, kind)| {
        let uuid = gpus.get(&index).map(ToString::to_string);
        let memory = memories.get(&index).copied();
        DeviceInfo {
            index,
            kind,
            uuid,
            memory,
        }
    });
    let facts = Vec::from_iter(facts);
    if facts.len() > 1 && facts.iter().any(DeviceInfo::is_mig) {
        bail!(
            "--devices {devices} includes a MIG instance, which NCCL cannot connect with other devices; select one, or use whole GPUs"
        );
    }

    Ok(AvailableDevices {
        facts,
        gpus,
        least_capability: capabilities.into_iter().min().unwrap_or_default(),
        least_memory: memories.into_values().min(),
        have_tensor_cores,
    })
}

/// The devices of a machine, as the user has named them or m2t has chosen them.
#[derive(Clone, Debug)]
pub struct ChosenDevices {
    pub devices: Devices,
    /// Present if m2t has chosen the CPU because the trainer cannot use the machine's GPUs.
    pub warning: Option<String>,
}

impl ChosenDevices {
    pub fn named(devices: Devices) -> Self {
        Self {
            devices,
            warning: None,
        }
    }

    /// Chooses all GPUs that the program `trainer` can use or, without any, one CPU share.
    pub fn by_default(trainer: &Path, announce: Announce) -> Result<Self, DriverNotReady> {
        let answer = await_driver(DRIVER_TIMEOUT, announce, || Trainer::at(trainer).all_gpus())?;
        Ok(match answer {
            Ok(found) if found.is_empty() => Self::named(Devices::Cpu(1)),
            Ok(found) => {
                let numbers = found.iter().map(|gpu| GpuName::Number(gpu.number));
                Self::named(Devices::Gpus(numbers.collect()))
            }
            // Without the program, nothing trains, and its start says why.
            Err(TrainerError::Start { .. }) => Self::named(Devices::Cpu(1)),
            Err(error) => Self {
                devices: Devices::Cpu(1),
                warning: Some(format!(
                    "this machine trains on its CPU, because its GPUs cannot be used: {error}"
                )),
            },
        })
    }
}

/// Repeats a question until the driver is ready, and returns the first other answer.
fn await_driver<T>(
    within: Duration,
    announce: Announce,
    ask: impl Fn() -> Result<T, TrainerError>,
) -> Result<Result<T, TrainerError>, DriverNotReady> {
    let give_up_at = Instant::now() + within;
    let mut is_announced = false;
    loop {
        let reason = match ask() {
            Err(TrainerError::Failed(reason)) if reason.contains(DRIVER_NOT_READY) => reason,
            answer => return Ok(answer),
        };
        if Instant::now() >= give_up_at {
            return Err(DriverNotReady(reason));
        }

        if !std::mem::replace(&mut is_announced, true) {
            announce(&format!(
                "waiting for up to {}: {reason}",
                m2t_common::span(within)
            ));
        }
        std::thread::sleep(DRIVER_POLL_INTERVAL);
    }
}

fn query_trainer(
    devices: &Devices,
    names: &[GpuName],
    trainer: &Path,
    announce: Announce,
) -> anyhow::Result<Vec<GpuInfo>> {
    let program = trainer.display();
    match await_driver(DRIVER_TIMEOUT, announce, || Trainer::at(trainer).gpus(names))? {
        Ok(found) => Ok(found),
        Err(TrainerError::Start { cause, .. }) => {
            bail!("cannot ask {program} for this machine's GPUs: {cause}")
        }
        Err(TrainerError::Failed(reason)) => match devices.count_hint() {
            Some(hint) => bail!("--devices {devices}: {reason} ({hint})"),
            None => bail!("--devices {devices}: {reason}"),
        },
        Err(TrainerError::Answer { said, .. }) => {
            bail!(
                "{program} did not list this machine's GPUs (it printed {said:?}); rebuild it or correct --trainer"
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt;
    use std::path::PathBuf;

    use super::*;

    fn trainer(folder: &Path, script: &str) -> PathBuf {
        let path = folder.join("m2t-trainer");
        fs::write(&path, format!("#!/bin/sh\n{script}\n")).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o755)).unwrap();
        path
    }

    fn probe_devices(devices: &Devices, trainer: &Path) -> anyhow::Result<AvailableDevices> {
        super::probe_devices(devices, trainer, |_| ())
    }

    fn facts(number: u32) -> String {
        let uuid = format!("GPU-8a1fb2c3-0011-2233-4455-66778899aab{number}");
        let memory = 1000 * number;
        format!(r#"{{"number":{number},"uuid":"{uuid}","name":"NVIDIA H100","memory":{memory}}}"#)
    }

    #[test]
    fn without_a_choice_all_gpus_train_or_one_share_of_the_cpu() {
        let folder = tempfile::tempdir().unwrap();
        let two = format!("echo '[{},{}]'", facts(0), facts(1));
        for (script, expected) in [
            (two.as_str(), "gpu:2"),
            ("echo '[]'", "cpu:1"),
            ("exit 1", "cpu:1"),
        ] {
            let chosen = ChosenDevices::by_default(&trainer(folder.path(), script), |_| ()).unwrap();
            assert_eq!(Ok(chosen.devices), expected.parse(), "{script}");
            assert_eq!(chosen.warning.is_some(), script == "exit 1", "{script}");
        }
    }

    #[test]
    fn shares_of_the_cpu_are_there_without_asking() {
        let present = probe_devices(&Devices::Cpu(2), Path::new("/nowhere")).unwrap();
        let kinds: Vec<&str> = present.facts.iter().map(|facts| facts.kind.as_str()).collect();
        assert_eq!((kinds, present.gpus.len()), (vec!["cpu", "cpu"], 0));
        assert_eq!(present.facts[1].index, DeviceIndex(1));
    }

    #[test]
    fn gpus_have_their_own_numbers_and_names() {
        let folder = tempfile::tempdir().unwrap();
        let script = format!("test \"$*\" = 'gpus 1 3' && echo '[{},{}]'", facts(1), facts(3));
        let present = probe_devices(&"1,3".parse().unwrap(), &trainer(folder.path(), &script)).unwrap();
        let said: Vec<(u32, &str)> = present
            .facts
            .iter()
            .map(|facts| (facts.index.0, facts.kind.as_str()))
            .collect();
        assert_eq!(said, [(1, "NVIDIA H100"), (3, "NVIDIA H100")]);
        assert!(present.gpus[&DeviceIndex(3)].to_string().ends_with("aab3"));
        assert_eq!(
            (present.facts[1].memory, present.least_memory),
            (Some(3000), Some(1000))
        );
    }

    #[test]
    fn a_mig_instance_trains_alone() {
        let folder = tempfile::tempdir().unwrap();
        let instance = facts(1).replace("GPU-", "MIG-");
        let alone = trainer(folder.path(), &format!("echo '[{instance}]'"));
        let present = probe_devices(&"1".parse().unwrap(), &alone).unwrap();
        let name = present.gpus[&DeviceIndex(1)].to_string();
        assert_eq!(
            format!("gpu:{name}").parse::<Devices>().unwrap().to_string(),
            format!("gpu:{name}")
        );

        let both = trainer(folder.path(), &format!("echo '[{},{instance}]'", facts(0)));
        let error = probe_devices(&"0,1".parse().unwrap(), &both).unwrap_err();
        assert!(error.to_string().contains("includes a MIG instance"), "{error}");
    }

    #[test]
    fn a_driver_that_is_starting_is_awaited_and_then_shows_all_gpus() {
        let folder = tempfile::tempdir().unwrap();
        let script = format!(
            "mkdir \"$0.$2\" 2> /dev/null && {{ echo '{DRIVER_NOT_READY}' >&2; exit 1; }}; echo '[{},{}]'",
            facts(0),
            facts(1)
        );
        let program = trainer(folder.path(), &script);

        let chosen = ChosenDevices::by_default(&program, |_| ()).unwrap();
        assert_eq!(Ok(&chosen.devices), "gpu:2".parse().as_ref());
        assert_eq!(probe_devices(&chosen.devices, &program).unwrap().gpus.len(), 2);
    }

    #[test]
    fn the_wait_for_a_driver_has_a_limit() {
        let ask = || Err::<(), _>(TrainerError::Failed(DRIVER_NOT_READY.to_owned()));
        let error = await_driver(Duration::ZERO, |_| (), ask).unwrap_err();
        assert_eq!(error.to_string(), DRIVER_NOT_READY);
    }

    #[test]
    fn what_is_wrong_is_a_sentence() {
        let folder = tempfile::tempdir().unwrap();
        let same = format!("echo '[{},{}]'", facts(1), facts(1));
        for (script, expected) in [
            (
                "echo 'm2t-trainer: no NVIDIA driver on this machine' >&2; exit 1",
                "--devices 0,1: no NVIDIA driver on this machine",
            ),
            ("exit 1", "--devices 0,1: it exited without a message"),
            (
                "echo nonsense",
                "did not list this machine's GPUs (it printed \"nonsense\")",
            ),
            ("echo '[]'", "did not list this machine's GPUs"),
            (&same, "--devices 0,1 names GPU 1 twice"),
        ] {
            let program = trainer(folder.path(), script);
            let error = probe_devices(&"0-1".parse().unwrap(), &program)
                .unwrap_err()
                .to_string();
            assert!(error.contains(expected), "{script}: {error}");
        }
        let error = probe_devices(&"0".parse().unwrap(), Path::new("/nowhere/m2t-trainer")).unwrap_err();
        assert!(
            error.to_string().starts_with("cannot ask /nowhere/m2t-trainer"),
            "{error}"
        );
    }
}
