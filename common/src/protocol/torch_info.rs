//! Output of `m2t-trainer doctor`, one line of JSON for `m2t doctor`: what only a program with libtorch can
//! find out about a machine.
//!
//! It contains facts, and texts with cause and remedy. `m2t doctor` decides which facts are problems.

use serde::{Deserialize, Serialize};

/// The trainer's subcommand that prints a [`TorchInfo`].
pub const COMMAND: &str = "doctor";

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TorchInfo {
    /// Version, such as "2.11.0".
    pub libtorch: String,
    /// CPU instruction set: "AVX2", "AVX512" or "DEFAULT". It affects rounding, and so the result.
    pub instruction_set: String,
    pub cuda: CudaStatus,
    pub nccl: NcclStatus,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CudaStatus {
    Absent(String),
    /// The driver or the CUDA part of libtorch does not work.
    Unusable(String),
    Usable {
        /// Newest CUDA version that the driver supports, such as "13.0".
        driver: String,
        gpus: Vec<GpuStatus>,
    },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct GpuStatus {
    pub number: u32,
    /// As nvidia-smi writes it.
    pub uuid: String,
    pub name: String,
    /// In bytes; 0 if unknown.
    pub memory: u64,
    /// Why the GPU cannot be used, and the remedy. For example, another process uses its memory.
    pub trouble: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NcclStatus {
    Absent(String),
    /// The version is known to be faulty, or the library does not respond.
    Refused(String),
    /// Version, such as "2.28.9".
    Usable(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn facts_go_through_json_unchanged() {
        let gpu = GpuStatus {
            number: 1,
            uuid: "GPU-8a1f".to_owned(),
            name: "NVIDIA H100 80GB HBM3".to_owned(),
            memory: 80 << 30,
            trouble: Some("in use".to_owned()),
        };
        for (cuda, nccl) in [
            (
                CudaStatus::Absent("no driver".to_owned()),
                NcclStatus::Absent("no NCCL".to_owned()),
            ),
            (
                CudaStatus::Unusable("too old".to_owned()),
                NcclStatus::Refused("2.28.3".to_owned()),
            ),
            (
                CudaStatus::Usable {
                    driver: "13.0".to_owned(),
                    gpus: vec![gpu],
                },
                NcclStatus::Usable("2.28.9".to_owned()),
            ),
        ] {
            let facts = TorchInfo {
                libtorch: "2.11.0".to_owned(),
                instruction_set: "AVX2".to_owned(),
                cuda,
                nccl,
            };
            let line = serde_json::to_string(&facts).unwrap();
            assert!(!line.contains('\n'));
            assert_eq!(serde_json::from_str::<TorchInfo>(&line).unwrap(), facts);
        }
    }
}
