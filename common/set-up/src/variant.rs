//! The builds of libtorch, and which of them suits a machine.

use std::fmt;
use std::path::Path;
use std::process::Command;
use std::str::FromStr;

use crate::SetUpError;

const TORCH: &str = include_str!("../../../deploy/requirements/torch.txt");
const FOR_CPUS: &str = include_str!("../../../deploy/requirements/libtorch.txt");
const FOR_CUDA_13: &str = include_str!("../../../deploy/requirements/libtorch-cuda.txt");
const FOR_CUDA_126: &str = include_str!("../../../deploy/requirements/libtorch-cu126.txt");

/// The oldest drivers of CUDA 13 and of CUDA 12.
const DRIVER_OF_13: u32 = 580;
const DRIVER_OF_12: u32 = 525;
/// Compute capabilities. The build for CUDA 13 begins with Turing, and that for 12.6 spans Maxwell to Hopper.
const MAXWELL: u32 = 50;
const TURING: u32 = 75;
const BLACKWELL: u32 = 100;
/// Exists wherever a process may use NVIDIA's driver.
const DRIVER_DEVICE: &str = "/dev/nvidiactl";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Variant {
    /// The files of [`Self::Cuda13`] that CPUs need, so both compute the same bits.
    Cpu,
    Cuda13,
    Cuda126,
}

impl Variant {
    pub const ALL: [Self; 3] = [Self::Cpu, Self::Cuda13, Self::Cuda126];

    /// Chooses by the driver and the cards that `nvidia-smi` lists. Fails rather than overlook a GPU.
    pub fn of_machine() -> Result<Self, SetUpError> {
        let listed = Command::new("nvidia-smi")
            .args(["--query-gpu=driver_version,compute_cap", "--format=csv,noheader"])
            .output();

        match listed {
            Ok(listed) if listed.status.success() => Self::of_cards(&String::from_utf8_lossy(&listed.stdout)),
            _ if Path::new(DRIVER_DEVICE).exists() => Err(SetUpError::Choice(
                "the machine has an NVIDIA driver, but nvidia-smi lists no GPU".to_owned(),
            )),
            _ => Ok(Self::Cpu),
        }
    }

    /// Returns the build for this machine's GPUs, or that for CUDA 13 on a machine without any.
    pub fn for_gpus() -> Result<Self, SetUpError> {
        Ok(match Self::of_machine()? {
            Self::Cpu => Self::Cuda13,
            found => found,
        })
    }

    /// Returns the newest build with kernels for a compute capability, such as 70 for a V100.
    pub fn for_card(capability: u32) -> Self {
        if capability < TURING {
            Self::Cuda126
        } else {
            Self::Cuda13
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Cpu => "cpu",
            Self::Cuda13 => "cu130",
            Self::Cuda126 => "cu126",
        }
    }

    /// Returns its packages with their versions, one per line.
    pub fn packages(self) -> String {
        let file = match self {
            Self::Cpu => FOR_CPUS,
            Self::Cuda13 => FOR_CUDA_13,
            Self::Cuda126 => FOR_CUDA_126,
        };

        let text = file.replace("-r torch.txt\n", TORCH);
        let lines = text.lines().filter(|line| !line.starts_with('#'));
        lines.flat_map(|line| [line, "\n"]).collect()
    }

    /// Returns the approximate size of its wheels.
    pub fn download_mb(self) -> u64 {
        match self {
            Self::Cpu => 550,
            Self::Cuda13 => 2500,
            Self::Cuda126 => 3400,
        }
    }

    /// Returns the space that the wheels and their unpacked files take together.
    pub(crate) fn peak_mb(self) -> u64 {
        match self {
            Self::Cpu => 1900,
            Self::Cuda13 => 6700,
            Self::Cuda126 => 9000,
        }
    }

    pub(crate) fn require_build_for(self, architecture: &str) -> Result<(), SetUpError> {
        match architecture {
            "x86_64" => Ok(()),
            "aarch64" if self != Self::Cuda126 => Ok(()),
            _ => Err(SetUpError::Platform {
                variant: self,
                architecture: architecture.to_owned(),
            }),
        }
    }

    /// `listed` has a line such as `580.65.06, 8.9` for each card.
    fn of_cards(listed: &str) -> Result<Self, SetUpError> {
        let mut driver = u32::MAX;
        let mut capabilities = Vec::new();
        for line in listed.lines().filter(|line| !line.trim().is_empty()) {
            let card = parse_card(line);
            let (own_driver, capability) =
                card.ok_or_else(|| SetUpError::Choice(format!("nvidia-smi printed {line:?}")))?;
            driver = driver.min(own_driver);
            capabilities.push(capability);
        }

        let all_within = |range: std::ops::Range<u32>| capabilities.iter().all(|own| range.contains(own));
        if capabilities.is_empty() {
            Ok(Self::Cpu)
        } else if driver >= DRIVER_OF_13 && all_within(TURING..u32::MAX) {
            Ok(Self::Cuda13)
        } else if driver >= DRIVER_OF_12 && all_within(MAXWELL..BLACKWELL) {
            Ok(Self::Cuda126)
        } else if all_within(TURING..u32::MAX) || all_within(MAXWELL..BLACKWELL) {
            let needed = if all_within(MAXWELL..BLACKWELL) {
                DRIVER_OF_12
            } else {
                DRIVER_OF_13
            };
            Err(SetUpError::Choice(format!(
                "these GPUs need NVIDIA's driver {needed} or newer, and the machine has {driver}"
            )))
        } else {
            Err(SetUpError::Choice(
                "none has kernels for all GPUs of this machine".to_owned(),
            ))
        }
    }
}

impl fmt::Display for Variant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Variant {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        let found = Self::ALL.into_iter().find(|variant| variant.name() == name);
        found.ok_or("the builds are cpu, cu130 (CUDA 13) and cu126 (CUDA 12.6)")
    }
}

/// Returns the version of torch, such as `2.11.0`.
pub(crate) fn torch_version() -> &'static str {
    let version = TORCH.lines().find_map(|line| line.strip_prefix("torch=="));
    version.expect("torch.txt pins a version of torch")
}

/// Returns the driver's major version and the compute capability, as in 89 for 8.9.
fn parse_card(line: &str) -> Option<(u32, u32)> {
    let (driver, capability) = line.split_once(',')?;
    let major = driver.trim().split('.').next()?;
    Some((
        major.parse().ok()?,
        capability.trim().replace('.', "").parse().ok()?,
    ))
}

#[cfg(test)]
mod tests;
