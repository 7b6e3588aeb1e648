//! Replaces `m2t-trainer gpus` on machines without a GPU.

use anyhow::Context;
use m2t_common::GpuName;
use m2t_common::protocol::gpu::{Capability, GpuInfo};

use super::Control;

/// Returns the GPUs with these names, or all, as a line of JSON. Errors have the wording of the real trainer.
pub fn gpus(names: &[GpuName]) -> anyhow::Result<String> {
    let n_gpus = Control::from_environment()?.n_gpus();
    let n_gpus = n_gpus.context("no NVIDIA driver on this machine (the test gave it no GPU)")?;
    let all: Vec<GpuInfo> = (0..n_gpus).map(gpu).collect();
    if names.is_empty() {
        return Ok(serde_json::to_string(&all)?);
    }
    let found: Vec<&GpuInfo> = names
        .iter()
        .map(|name| {
            let is_it = |gpu: &&GpuInfo| match name {
                GpuName::Number(number) => gpu.number == *number,
                GpuName::Uuid(uuid) => gpu.uuid == *uuid,
            };
            let found = all.iter().find(is_it);
            found.with_context(|| format!("there is no GPU {name} here; this machine has {n_gpus}"))
        })
        .collect::<anyhow::Result<_>>()?;
    Ok(serde_json::to_string(&found)?)
}

/// Returns all GPUs as a line of JSON, also if there are none.
pub fn gpus_if_any() -> anyhow::Result<String> {
    match Control::from_environment()?.n_gpus() {
        Some(_) => gpus(&[]),
        None => Ok("[]".to_owned()),
    }
}

fn gpu(number: u32) -> GpuInfo {
    GpuInfo {
        number,
        uuid: format!("GPU-8a1fb2c3-0011-2233-4455-6677889900{number:02x}"),
        name: "Fake GPU".to_owned(),
        capability: Capability(80),
        memory: None,
    }
}
