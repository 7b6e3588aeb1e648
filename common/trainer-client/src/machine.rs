//! Questions about the trainer itself, its libtorch, and the machine's devices.

use m2t_common::Recipe;
use m2t_common::protocol::gpu::{GpuInfo, GpuName, hides_all_gpus};
use m2t_common::protocol::torch_info::{self, TorchInfo};
use m2t_program::describe::ASK;
use serde::Deserialize;
use serde_json::json;

use crate::call::{Trainer, TrainerError};

/// Multiply-adds of a forward pass from which a CPU's speed no longer depends on the batch.
const CPU_WORK: f64 = 8e9;

/// NCCL tells its choice only in its log, at the level INFO.
const NETWORK_CHOICE: &str = "NCCL INFO Using network ";

#[derive(Deserialize)]
struct Speed {
    images_per_second: f64,
}

impl Trainer {
    /// Returns the trainer's commands and options, as `m2t_program::describe` writes them.
    pub fn outline(&self) -> Result<String, TrainerError> {
        self.text(&mut self.command([ASK, "outline"]))
    }

    pub fn torch_info(&self) -> Result<TorchInfo, TrainerError> {
        self.json(&mut self.command([torch_info::COMMAND]))
    }

    /// Returns all GPUs, which are none on a machine without a driver. Fails if there are some that it cannot use.
    pub fn all_gpus(&self) -> Result<Vec<GpuInfo>, TrainerError> {
        // Whoever hides the GPUs need not wait for libtorch and the driver.
        if std::env::var("CUDA_VISIBLE_DEVICES").is_ok_and(|visible| hides_all_gpus(&visible)) {
            return Ok(Vec::new());
        }
        self.json(&mut self.command(["gpus", "--if-any"]))
    }

    /// Returns these GPUs in their order. Fails if it cannot train on one of them.
    pub fn gpus(&self, names: &[GpuName]) -> Result<Vec<GpuInfo>, TrainerError> {
        let said = self.text(self.command(["gpus"]).args(names.iter().map(ToString::to_string)))?;
        match serde_json::from_str::<Vec<GpuInfo>>(&said) {
            Ok(found) if found.len() == names.len() => Ok(found),
            _ => Err(self.unexpected(&said)),
        }
    }

    /// Forms groups of one GPU with these `variables`, and returns the network that NCCL chose for the last. `None` if NCCL
    /// does not get that far.
    pub fn nccl_network(&self, gpu: &GpuName, variables: &[(&str, &str)]) -> Option<String> {
        let mut command = self.command(["connect", "--gpu", &gpu.to_string()]);
        command.envs(variables.iter().copied());
        command.envs([
            ("NCCL_DEBUG", "INFO"),
            ("NCCL_DEBUG_SUBSYS", "INIT"),
            ("NCCL_DEBUG_FILE", "/dev/stdout"),
        ]);

        let output = command.output().ok()?;
        let log = String::from_utf8_lossy(&output.stdout);
        let (_, name) = log
            .lines()
            .rev()
            .find_map(|line| line.split_once(NETWORK_CHOICE))?;
        Some(name.trim().to_owned())
    }

    /// Returns the images per second of one rank on a GPU or the CPU, from two steps without a loader. A backbone needs
    /// `init`, its file.
    pub fn images_per_second(
        &self,
        recipe: &Recipe,
        init: Option<&str>,
        gpu: Option<&GpuName>,
    ) -> Result<f64, TrainerError> {
        let training = &recipe.training;
        let mut command = self.command(["measure", "--steps=2"]);

        // A few large images keep a CPU as busy as a whole batch, and the user waits for this.
        let dropped = training.mean_dropped_share();
        let enough = (CPU_WORK / (recipe.model.work(training.pixels) * (1.0 - dropped))).max(4.0) as u32;
        let n_images = gpu.map_or(enough, |_| u32::MAX).min(training.batch_per_rank());
        command.arg(format!("--batch={n_images}"));
        command.args(gpu.map(|gpu| format!("--gpu={gpu}")));

        let others = json!({
            "pixels": training.pixels,
            "dtype": training.dtype,
            "optimizer": training.optimizer,
            "frozen_share": training.warm_start.frozen_share,
            "drop_path": training.drop_path,
            "drop_tokens": [dropped, dropped],
            "cpu_kernels": training.cpu_kernels,
            "loss": training.loss.built_in(),
            "reduction": training.reduction,
            "threads_per_device": training.threads_per_device,
            "run.deterministic": recipe.run.deterministic,
            "run.tf32": recipe.run.tf32,
            "run.fused_norms": recipe.run.fused_norms,
        });
        let mut model = recipe.model.clone();
        if model.backbone.take().is_some() {
            command.args(init.map(|file| format!("--init={file}")));
        }
        for (table, keys) in [
            ("", json!(model)),
            ("", others),
            ("views.", json!(training.views)),
        ] {
            let keys = keys.as_object().into_iter().flatten();
            command.args(keys.map(|(key, value)| format!("--set={table}{key}={value}")));
        }
        if let Some(distill) = &training.distill {
            command.arg(format!("--set=distill.pixels={}", distill.pixels));
            command.arg(format!("--set=distill.patch_share={:?}", distill.patch_share));
        }

        let speed: Speed = self.json(&mut command)?;
        // In the run, more images share the cost of Muon.
        let mut timed = recipe.clone();
        timed.training.batch = n_images;
        Ok(speed.images_per_second * timed.work() / recipe.work())
    }
}
