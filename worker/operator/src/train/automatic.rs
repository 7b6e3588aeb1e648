//! `m2t train DATA`: looks at data and devices, lets `m2t-common` choose the recipe, and records it in the output folder.
//!
//! A run that has begun reads its record instead, so it continues unchanged on other hardware and with later releases.

mod overview;

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use m2t_common::recipe::automatic::{HeldOut, NAME, Processor, Situation, choose};
use m2t_common::recipe::pretrained::Pretrained;
use m2t_common::recipe::resolve::RecipeSource;
use m2t_common::recipe::{EvaluationMode, Recipe, resolve};
use m2t_common::{UsageError, refuse, usage};
use m2t_data::held_out::{self, HeldOutError};
use m2t_data::{Cache, Index, IndexError, survey};
use m2t_program::log::write_stderr;
use m2t_worker::devices::Devices;
use m2t_worker::gpus;

use super::{MachinePosition, TrainOptions, data};

/// More threads than these gain little within one device.
const CORES_A_DEVICE: u32 = 8;

/// Gives `options` their devices, their output folder, and the file of their recipe.
pub(super) fn settle(
    options: &mut TrainOptions,
    position: MachinePosition,
    trainer: &Path,
) -> anyhow::Result<()> {
    let output = match (&options.output, &options.shared.experiment_name) {
        (None, None) => super::output(&usual_name(&options.shared.data[0], options.init.as_deref()))?,
        _ => options.output(NAME)?,
    };
    let file = output.join(format!("{NAME}.toml"));
    let Some(experiment) = file.to_str() else {
        refuse!("--output {} is not UTF-8; choose another path", output.display());
    };
    options.experiment = experiment.to_owned();
    options.output = Some(output.clone());
    if let Some(mirror) = options
        .shared
        .run
        .mirror
        .as_ref()
        .filter(|_| position.machine == 0)
    {
        restore(mirror, &output)?;
    }
    let begun = m2t_run_files::begun_recipe(&output);
    if options.shared.devices.is_none() {
        options.shared.devices = Some(usual_devices(trainer, begun.as_ref()));
    }
    if position.machine > 0 {
        return Ok(());
    }
    match begun {
        None => choose_and_record(options, position, &file),
        Some(_) if file.is_file() => {
            write_stderr(&format!(
                "m2t: the run has begun, so it keeps the recipe in {experiment}"
            ));
            Ok(())
        }
        Some(Recipe { name, .. }) => refuse!(
            "{} holds a run of the recipe {name}; continue it with its own -f, or name another folder with --output",
            output.display()
        ),
    }
}

/// Fills an empty output folder from the mirror, because the run there has chosen its recipe already.
fn restore(mirror: &str, output: &Path) -> anyhow::Result<()> {
    let program = crate::sibling_program("m2t-coordinator")?;
    let mut restore = Command::new(&program);
    restore
        .args(["restore", "--if-any", "--output"])
        .arg(output)
        .args(["--", mirror])
        // It is not the child of the process that this variable names.
        .env_remove(m2t_system::PARENT_ENV_VAR);
    let status = restore
        .status()
        .with_context(|| format!("cannot run {}", program.display()))?;
    if !status.success() {
        refuse!("cannot begin with this --mirror, for the reason above");
    }
    Ok(())
}

fn choose_and_record(options: &TrainOptions, position: MachinePosition, file: &Path) -> anyhow::Result<()> {
    options.shared.require_data()?;
    let (sets, world) = (options.sets(), options.shared.run.world);
    let recipe_of = |toml: &str, sets: &[String], world| {
        resolve(RecipeSource::Experiment { name: NAME, toml }, sets, world).map_err(|error| usage!("{error}"))
    };
    let wishes = recipe_of("", &sets, world)?;
    let index = data::open(
        &m2t_system::data_paths::absolute(&options.shared.data())?,
        &wishes,
        None,
    )?;
    let pretrained = options.init.as_deref().map(describe).transpose()?;
    let situation = Situation {
        n_samples: index.n_samples(),
        side: typical_side(&index)?,
        held_out: held_out_of(&index, wishes)?,
        n_devices: position.n_devices(options.devices()),
        n_cores: (n_cores() / u32::try_from(options.devices().count())?).max(1),
        processor: processor(options.devices())?,
        pretrained: pretrained.map(|pretrained| pretrained.sets),
    };
    let toml = choose(&situation, &sets, world).map_err(|error| usage!("{error}"))?;
    let recipe = recipe_of(&toml, &[], None)?;
    let plan = recipe.plan(index.n_samples()).map_err(UsageError::of)?;
    let written = std::fs::create_dir_all(file.with_file_name(""))
        .and_then(|()| crate::report::replace(file, toml.as_bytes()));
    written.map_err(|error| {
        usage!(
            "could not write {}: {error}; choose another folder with --output",
            file.display()
        )
    })?;
    write_stderr(&overview::text(options, &situation, &recipe, &plan));
    Ok(())
}

fn describe(init: &str) -> anyhow::Result<Pretrained> {
    let described = m2t_system::describe_weights(init)?;
    serde_json::from_str(&described).context("m2t-trainer is of another version")
}

fn typical_side(index: &Index) -> Result<u32, UsageError> {
    let root = index.root().display();
    if index.n_samples() < 2 {
        refuse!("{root} has one image, and training needs at least two; name a folder with more");
    }
    survey::typical_side(index)
        .map_err(UsageError::of)?
        .ok_or_else(|| {
            usage!("none of a sample of the images in {root} can be decoded; m2t data check says why")
        })
}

/// Finds the images that `wishes` would evaluate on. If those beside the data do not fit, the training images serve.
fn held_out_of(index: &Index, mut wishes: Recipe) -> Result<HeldOut, UsageError> {
    wishes.run.evaluate = EvaluationMode::Light;
    Ok(match held_out::of_run(&wishes, index, &Cache::usual()) {
        Ok(None) => HeldOut::None,
        Ok(Some(_)) if wishes.run.evaluates_within_data() => HeldOut::WithinData,
        Ok(Some(held_out)) => HeldOut::Apart(held_out.n_samples()),
        Err(HeldOutError::Missing(_) | HeldOutError::TrainedOn(_)) => HeldOut::WithinData,
        Err(HeldOutError::Index(error @ (IndexError::Store(_) | IndexError::Bucket(_)))) => {
            return Err(UsageError::of(error));
        }
        Err(error) => {
            write_stderr(&format!(
                "m2t: the held-out images are not used: {}",
                m2t_common::error_chain(&error)
            ));
            HeldOut::WithinData
        }
    })
}

/// Returns all GPUs or, without any, as many shares of the processor as keep it busy.
fn usual_devices(trainer: &Path, begun: Option<&Recipe>) -> Devices {
    match (gpus::default_devices(trainer), begun) {
        (Devices::Cpu(_), None) => Devices::Cpu(n_cores().div_ceil(CORES_A_DEVICE)),
        (Devices::Cpu(_), Some(Recipe { training, .. })) => Devices::Cpu(
            (n_cores() / training.threads_per_device.max(1))
                .min(training.world)
                .max(1),
        ),
        (gpus, _) => gpus,
    }
}

/// Counts the cores that this process may use.
fn n_cores() -> u32 {
    std::thread::available_parallelism().map_or(1, |n| u32::try_from(n.get()).unwrap_or(u32::MAX))
}

fn processor(devices: &Devices) -> anyhow::Result<Processor> {
    let present = gpus::probe_devices(devices, &crate::sibling_program("m2t-trainer")?);
    let present = present.map_err(|error| usage!("{error}"))?;
    Ok(match devices {
        Devices::Gpus(_) if present.least_capability.has_bfloat16() => Processor::GpuWithBfloat16,
        Devices::Gpus(_) => Processor::Gpu,
        Devices::Cpu(_) if m2t_system::instruction_set().contains('+') => Processor::CpuWithBfloat16,
        Devices::Cpu(_) => Processor::Cpu,
    })
}

/// Names a run after its data and its weights: `photos-resnet50.a1_in1k`.
fn usual_name(data: &Path, init: Option<&str>) -> String {
    let data: PathBuf = data.canonicalize().unwrap_or_else(|_| data.to_owned());
    let mut parts = data.iter().rev().map(|part| part.to_string_lossy());
    let mut name = parts
        .find(|part| part != "train")
        .unwrap_or_default()
        .into_owned();
    if let Some(weights) = init.and_then(|init| Path::new(init).file_name()) {
        name = format!("{name}-{}", weights.to_string_lossy());
    }
    let name = name.replace(
        |c: char| !c.is_alphanumeric() && !matches!(c, '.' | '_' | '-'),
        "_",
    );
    match name.trim_start_matches(['.', '-']) {
        "" => NAME.to_owned(),
        name => name.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_is_named_after_its_data_and_its_weights() {
        for (data, init, name) in [
            ("no/photos/", None, "photos"),
            (
                "no/clothing/train",
                Some("timm/resnet50.a1_in1k"),
                "clothing-resnet50.a1_in1k",
            ),
            ("no/.my photos", Some("outputs/first/"), "my_photos-first"),
            ("no/shard-{0..9}.tar", None, "shard-_0..9_.tar"),
        ] {
            assert_eq!(usual_name(Path::new(data), init), name);
            assert!(crate::train::output(name).is_ok());
        }
    }
}
