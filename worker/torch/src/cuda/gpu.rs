//! Finds the GPUs of a machine.

use super::{CudaError, Driver};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gpu {
    /// Number among the GPUs that this process sees.
    pub ordinal: u32,
    /// UUID as nvidia-smi prints it: `GPU-` and 32 hexadecimal digits in five groups.
    pub uuid: String,
    /// Model, such as "NVIDIA H100 80GB HBM3".
    pub name: String,
}

pub fn gpus(driver: &Driver) -> Result<Vec<Gpu>, CudaError> {
    (0..driver.n_gpus()?)
        .map(|ordinal| gpu(driver, ordinal))
        .collect()
}

pub(super) fn gpu(driver: &Driver, ordinal: u32) -> Result<Gpu, CudaError> {
    let device = driver.device(ordinal)?;
    Ok(Gpu {
        ordinal,
        uuid: text_of(driver.device_uuid(device)?),
        name: driver.device_name(device)?,
    })
}

pub fn by_index(gpus: &[Gpu], ordinal: u32) -> Result<&Gpu, CudaError> {
    let found = gpus.iter().find(|gpu| gpu.ordinal == ordinal);
    found.ok_or_else(|| unknown(&ordinal.to_string(), gpus))
}

/// Ignores upper and lower case.
pub fn by_uuid<'a>(gpus: &'a [Gpu], uuid: &str) -> Result<&'a Gpu, CudaError> {
    let found = gpus.iter().find(|gpu| gpu.uuid.eq_ignore_ascii_case(uuid));
    found.ok_or_else(|| unknown(uuid, gpus))
}

fn unknown(wanted: &str, gpus: &[Gpu]) -> CudaError {
    let present: Vec<String> = gpus
        .iter()
        .map(|gpu| format!("{} ({}, {})", gpu.ordinal, gpu.name, gpu.uuid))
        .collect();
    CudaError::UnknownGpu {
        wanted: wanted.to_owned(),
        present: present.join(", "),
    }
}

fn text_of(uuid: [u8; 16]) -> String {
    let mut text = "GPU".to_owned();
    for (i, byte) in uuid.iter().enumerate() {
        if [0, 4, 6, 8, 10].contains(&i) {
            text.push('-');
        }
        text.push_str(&format!("{byte:02x}"));
    }
    text
}
