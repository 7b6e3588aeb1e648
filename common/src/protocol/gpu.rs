//! Names and descriptions of GPUs. This module does not access the hardware.

use std::str::FromStr;

use derive_more::Display;
use serde::{Deserialize, Serialize};

/// Begins the UUID of a whole GPU, and that of a Multi-Instance GPU's instance. `CUDA_VISIBLE_DEVICES` tells them apart.
pub const GPU_PREFIX: &str = "GPU-";
pub const MIG_PREFIX: &str = "MIG-";
/// Begins the trainer's message on a driver that may work after a wait.
pub const DRIVER_NOT_READY: &str = "the NVIDIA driver is not ready yet";

/// Whether this value of `CUDA_VISIBLE_DEVICES` is one with which users and Slurm hide all GPUs.
pub fn hides_all_gpus(visible: &str) -> bool {
    ["", "-1", "NoDevFiles"].contains(&visible.trim())
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Display)]
pub enum GpuName {
    /// Number among the GPUs that the process sees. Unlike the UUID, it may change.
    Number(u32),
    /// `GPU-` or `MIG-`, and 32 lower-case hexadecimal digits, in groups of 8, 4, 4, 4 and 12.
    Uuid(String),
}

/// A GPU as `m2t-trainer gpus` describes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuInfo {
    pub number: u32,
    /// In the form of [`GpuName::Uuid`].
    pub uuid: String,
    pub name: String,
    #[serde(default)]
    pub capability: Capability,
    /// In bytes.
    #[serde(default)]
    pub memory: Option<u64>,
}

/// A GPU's compute capability as in the names of architectures: 86 is sm_86.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Capability(pub u32);

impl Capability {
    /// Whether the GPU multiplies bfloat16 itself, as Ampere and its successors do.
    pub fn has_bfloat16(self) -> bool {
        self.0 >= 80
    }
}

impl GpuInfo {
    /// Whether the GPU has tensor cores, as Volta and its successors do. The small Turing chips have none, and users report
    /// NaNs from their float16 convolutions. Only the name tells them from the large ones.
    pub fn has_tensor_cores(&self) -> bool {
        const SMALL_TURING: [&str; 11] = [
            "GTX", "MX450", "MX550", "30HX", "T400", "T500", "T550", "T600", "T1000", "T1200", "T2000",
        ];
        self.capability.0 >= 70 && !self.name.split(' ').any(|word| SMALL_TURING.contains(&word))
    }
}

/// The network over which NCCL connects a machine's GPUs with those of other machines.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuNetwork {
    /// NCCL's name for it: "Socket" for TCP, "IB" for InfiniBand and RoCE, or the name of a plugin.
    pub name: String,
    /// The machine's RDMA devices that have an active port, such as "mlx5_0".
    pub rdma_devices: Vec<String>,
}

impl GpuNetwork {
    /// Returns cause and remedy if NCCL uses TCP although the machine has a faster network.
    pub fn warning(&self) -> Option<String> {
        if self.name != "Socket" || self.rdma_devices.is_empty() {
            return None;
        }
        Some(format!(
            "NCCL uses TCP between machines, although there is RDMA ({}); install libibverbs with its providers, or aws-ofi-nccl for EFA, and check that NCCL_IB_DISABLE is not set",
            crate::some_of(self.rdma_devices.iter())
        ))
    }
}

impl std::fmt::Display for GpuNetwork {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.warning() {
            Some(warning) => f.write_str(&warning),
            None if self.name == "Socket" => f.write_str("NCCL uses TCP between machines"),
            None => write!(f, "NCCL uses the network {} between machines", self.name),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not the name of a GPU; give its number, or its UUID as nvidia-smi -L shows it (GPU-8a1f…, 36 characters after GPU-)"
)]
pub struct InvalidGpuName(String);

impl FromStr for GpuName {
    type Err = InvalidGpuName;

    fn from_str(text: &str) -> Result<Self, InvalidGpuName> {
        let wrong = || InvalidGpuName(text.to_owned());
        if !text.is_empty() && text.bytes().all(|digit| digit.is_ascii_digit()) {
            return text.parse().map(Self::Number).map_err(|_| wrong());
        }

        let prefix = if text.starts_with(MIG_PREFIX) {
            MIG_PREFIX
        } else {
            GPU_PREFIX
        };
        let uuid = text.strip_prefix(prefix).ok_or_else(wrong)?;
        let is_hex = uuid.chars().all(|c| c == '-' || c.is_ascii_hexdigit());
        if !is_hex || uuid.split('-').map(str::len).ne([8, 4, 4, 4, 12]) {
            return Err(wrong());
        }
        Ok(Self::Uuid(format!("{prefix}{}", uuid.to_ascii_lowercase())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_turing_cards_have_no_tensor_cores() {
        for (name, capability, expected) in [
            ("Tesla P100-PCIE-16GB", 60, false),
            ("Tesla V100-SXM2-16GB", 70, true),
            ("Tesla T4", 75, true),
            ("NVIDIA T4G", 75, true),
            ("NVIDIA GeForce RTX 2080 Ti", 75, true),
            ("NVIDIA GeForce GTX 1660 SUPER", 75, false),
            ("NVIDIA T400 4GB", 75, false),
            ("Quadro T2000 with Max-Q Design", 75, false),
            ("NVIDIA RTX A2000", 86, true),
        ] {
            let gpu = GpuInfo {
                memory: None,
                number: 0,
                uuid: String::new(),
                name: name.to_owned(),
                capability: Capability(capability),
            };
            assert_eq!(gpu.has_tensor_cores(), expected, "{name}");
        }
    }

    #[test]
    fn only_tcp_beside_rdma_is_worth_a_warning() {
        let warning = |name: &str, devices: &[&str]| {
            let rdma_devices = devices.iter().map(|&device| device.to_owned()).collect();
            let name = name.to_owned();
            GpuNetwork { name, rdma_devices }.warning()
        };
        assert_eq!(warning("Socket", &[]), None);
        assert_eq!(warning("IB", &["mlx5_0"]), None);
        let said = warning("Socket", &["mlx5_0"]).unwrap();
        assert!(said.contains("(mlx5_0); install libibverbs"), "{said}");
    }

    #[test]
    fn gpus_are_named_by_number_or_uuid() {
        const UUID: &str = "GPU-8a1fB2c3-0011-2233-4455-66778899aabb";
        assert_eq!("7".parse(), Ok(GpuName::Number(7)));
        let named: GpuName = UUID.parse().unwrap();
        assert_eq!(
            named,
            GpuName::Uuid("GPU-8a1fb2c3-0011-2233-4455-66778899aabb".to_owned())
        );
        assert_eq!(named.to_string().parse(), Ok(named));
        for bad in [
            "",
            "-1",
            "+1",
            "4294967296",
            "GPU-",
            "gpu-8a1f",
            &UUID[4..],
            &UUID[..39],
            &UUID.replace('f', "g"),
        ] {
            let error = bad.parse::<GpuName>().unwrap_err().to_string();
            assert!(
                error.starts_with(&format!("{bad:?} is not the name of a GPU")),
                "{error}"
            );
        }
    }
}
