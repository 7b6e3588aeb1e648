//! Checks of the NVIDIA driver, the GPUs and NCCL. A machine that trains on its CPU gets only warnings about GPUs
//! that it cannot use.

use indicatif::BinaryBytes;
use itertools::Itertools;
use m2t_common::protocol::gpu::GpuNetwork;
use m2t_common::protocol::torch_info::{CudaStatus, GpuStatus, NcclStatus, TorchInfo};
use m2t_common::recipe::gpu_memory::GpuStep;
use m2t_common::{GpuName, counted};
use m2t_machine::devices::Devices;
use m2t_machine::survey::Residence;

use crate::doctor::Requirements;
use crate::doctor::finding::{CheckStatus, Finding};
use crate::doctor::probe::LoadingProbe;

pub(crate) fn all(tensor: &anyhow::Result<TorchInfo>, devices: &Devices) -> [Finding; 3] {
    let Ok(tensor) = tensor else {
        return ["driver", "gpus", "nccl"].map(|check| Finding::skip(check, "libtorch cannot be queried"));
    };
    let Devices::Gpus(asked) = devices else {
        return for_cpu(tensor);
    };

    let nccl = nccl(&tensor.nccl, asked);
    match &tensor.cuda {
        CudaStatus::Usable { driver, gpus } => {
            let found = format!("supports CUDA {driver}, which is new enough for libtorch");
            [Finding::ok("driver", found), availability(gpus, asked), nccl]
        }
        CudaStatus::Absent(error) | CudaStatus::Unusable(error) => {
            let gpus = Finding::skip("gpus", "there is no usable driver");
            [Finding::error("driver", error), gpus, nccl]
        }
    }
}

/// Returns the bytes of the smallest usable GPU.
pub(crate) fn least_memory(tensor: &anyhow::Result<TorchInfo>, wanted: &Requirements) -> Option<u64> {
    let (CudaStatus::Usable { gpus, .. }, Devices::Gpus(asked)) =
        (&tensor.as_ref().ok()?.cuda, &wanted.devices)
    else {
        return None;
    };
    let usable = asked
        .iter()
        .filter_map(|name| named(gpus, name))
        .filter(|gpu| gpu.trouble.is_none());
    usable.map(|gpu| gpu.memory).min()
}

/// Compares the smallest GPU with the estimate for one rank. Returns `None` without a usable GPU.
pub(crate) fn memory(tensor: &anyhow::Result<TorchInfo>, wanted: &Requirements) -> Option<Finding> {
    let smallest = least_memory(tensor, wanted)?;
    let n_images = wanted.recipe.training.batch_per_rank();
    let needed = GpuStep::of(&wanted.recipe).bytes(n_images.into());
    let found = format!(
        "{} per GPU; estimated need of {} with {n_images} images per rank: {}",
        BinaryBytes(smallest),
        wanted.recipe.name,
        BinaryBytes(needed)
    );
    let hint = "use more ranks (--world) with fewer images each, or a dtype of 16 bits";
    Some(Finding::ok("gpu-memory", found).or_warn((needed > smallest).then_some(hint)))
}

pub(crate) fn network(chosen: Option<&GpuNetwork>) -> Finding {
    let Some(chosen) = chosen else {
        return Finding::skip("nccl-network", "NCCL formed no group on a GPU of --devices");
    };
    match chosen.warning() {
        Some(warning) => Finding::error("nccl-network", &warning).at_most(CheckStatus::Warn),
        None => Finding::ok("nccl-network", chosen),
    }
}

/// Compares what the cores can load with what the GPUs will ask for.
pub(crate) fn loading(measured: Option<&anyhow::Result<LoadingProbe>>, wanted: &Requirements) -> Finding {
    const CHECK: &str = "loading";
    let LoadingProbe {
        loaded,
        asked,
        residence,
    } = match measured {
        None => return Finding::skip(CHECK, "it needs usable --data, and usable GPUs in --devices"),
        Some(Err(error)) => return Finding::error(CHECK, error).at_most(CheckStatus::Warn),
        Some(Ok(measured)) => *measured,
    };

    let n_threads = wanted.recipe.run.n_loader_threads();
    let mut found = format!(
        "{} for each GPU load {loaded:.0} images/s in all, and the GPUs ask for {asked:.0}",
        counted(n_threads.into(), "thread")
    );
    if let Some(Residence {
        n_bytes,
        fits,
        decoded_share,
    }) = residence
    {
        let place = if fits { "stay in" } else { "do not stay in" };
        found = format!(
            "{found}; the decoded images, about {}, {place} each GPU's memory",
            BinaryBytes(n_bytes)
        );
        if fits && decoded_share > 0.0 {
            let percent = 100.0 * decoded_share;
            found = format!(
                "{found}, but each epoch shuffles them again, so later epochs still decode {percent:.0} %"
            );
        }
    }

    let n_needed = (f64::from(n_threads) * asked / loaded.max(1.0)).ceil();
    // Smaller images save nothing once they are resident.
    let other_remedy = match (
        residence.is_some_and(Residence::spares_decoding),
        wanted.recipe.images.reduce_to,
    ) {
        (true, _) => String::new(),
        (false, 0) => format!(
            ", or decode large images only once with --set images.reduce_to={}",
            wanted.recipe.suited_reduction()
        ),
        (false, _) => ", or lower images.reduce_to".to_owned(),
    };
    let hint = format!(
        "the GPUs will wait for images; give each about {n_needed} cores and as many run.loader_threads{other_remedy}"
    );
    Finding::ok(CHECK, found).or_warn((loaded < asked).then_some(hint))
}

fn for_cpu(tensor: &TorchInfo) -> [Finding; 3] {
    let release = match &tensor.nccl {
        NcclStatus::Usable(release) => format!("NCCL {release}"),
        NcclStatus::Absent(_) => "no NCCL".to_owned(),
        NcclStatus::Refused(_) => "an NCCL that m2t cannot use".to_owned(),
    };
    let skip = |check, found: &str| {
        Finding::skip(
            check,
            format!("{found}; not needed, because --devices names no GPU"),
        )
    };
    let warn = |check, error| Finding::error(check, error).at_most(CheckStatus::Warn);

    let [driver, gpus] = match &tensor.cuda {
        CudaStatus::Absent(_) => [skip("driver", "no driver or no GPU"), skip("gpus", "0 usable")],
        CudaStatus::Unusable(error) => [warn("driver", error), skip("gpus", "0 usable")],
        CudaStatus::Usable { driver, gpus } => {
            let found = match gpus.iter().find_map(|gpu| gpu.trouble.as_ref()) {
                Some(trouble) => warn("gpus", trouble),
                None => skip("gpus", &format!("{} usable", gpus.len())),
            };
            [skip("driver", &format!("CUDA {driver}")), found]
        }
    };
    [driver, gpus, skip("nccl", &release)]
}

fn availability(present: &[GpuStatus], asked: &[GpuName]) -> Finding {
    let mut used = Vec::new();
    for name in asked {
        let Some(gpu) = named(present, name) else {
            let found = format!("GPU {name} does not exist; this machine has {}", listed(present));
            return Finding::bad("gpus", found, "name existing GPUs with --devices");
        };
        if let Some(trouble) = &gpu.trouble {
            return Finding::error("gpus", trouble);
        }
        used.push(gpu.clone());
    }

    let found = format!("{}; no other process uses their memory", listed(&used));
    Finding::ok("gpus", found)
}

fn named<'a>(present: &'a [GpuStatus], name: &GpuName) -> Option<&'a GpuStatus> {
    present.iter().find(|gpu| match name {
        GpuName::Number(number) => gpu.number == *number,
        GpuName::Uuid(uuid) => gpu.uuid.eq_ignore_ascii_case(uuid),
    })
}

fn listed(gpus: &[GpuStatus]) -> String {
    if gpus.is_empty() {
        return "none that m2t can use".to_owned();
    }
    let one = |gpu: &GpuStatus| format!("{} ({}, {})", gpu.number, gpu.name, BinaryBytes(gpu.memory));
    gpus.iter().map(one).join(", ")
}

/// A single GPU needs NCCL only if other machines take part, so its problems are warnings.
fn nccl(nccl: &NcclStatus, asked: &[GpuName]) -> Finding {
    match nccl {
        NcclStatus::Usable(release) => {
            Finding::ok("nccl", format!("release {release}, without known problems"))
        }
        NcclStatus::Absent(error) | NcclStatus::Refused(error) if asked.len() == 1 => {
            Finding::error("nccl", error).at_most(CheckStatus::Warn)
        }
        NcclStatus::Absent(error) | NcclStatus::Refused(error) => Finding::error("nccl", error),
    }
}
