//! Finds the GPUs of a machine.

use std::ffi::CStr;

use itertools::Itertools;
use m2t_common::gpu::{GpuInfo, GpuName};

use super::{CudaError, Driver};

pub fn gpus(driver: &Driver) -> Result<Vec<GpuInfo>, CudaError> {
    (0..driver.n_gpus()?).map(|number| gpu(driver, number)).collect()
}

/// Ignores upper and lower case in a UUID.
pub fn find(gpus: &[GpuInfo], name: &GpuName) -> Result<GpuInfo, CudaError> {
    let found = gpus.iter().find(|gpu| match name {
        GpuName::Number(number) => gpu.number == *number,
        GpuName::Uuid(uuid) => gpu.uuid.eq_ignore_ascii_case(uuid),
    });
    let describe = |gpu: &GpuInfo| format!("{} ({}, {})", gpu.number, gpu.name, gpu.uuid);
    found.cloned().ok_or_else(|| CudaError::UnknownGpu {
        wanted: name.to_string(),
        present: gpus.iter().map(describe).join(", "),
    })
}

pub(super) fn gpu(driver: &Driver, number: u32) -> Result<GpuInfo, CudaError> {
    let device = driver.device(number)?;
    let (mut uuid, mut name) = ([0; 16], [0; 128]);
    // SAFETY: both arrays are live locals. The driver writes at most 127 bytes of the name, so the last one stays NUL.
    let name = unsafe {
        driver.device_uuid(&raw mut uuid, device)?;
        driver.device_name(name.as_mut_ptr(), 127, device)?;
        CStr::from_ptr(name.as_ptr()).to_string_lossy().into_owned()
    };
    let digits = format!("{:032x}", u128::from_be_bytes(uuid));
    let groups = [0..8, 8..12, 12..16, 16..20, 20..32].map(|group| &digits[group]);
    let uuid = format!("GPU-{}", groups.join("-"));
    Ok(GpuInfo { number, uuid, name })
}
