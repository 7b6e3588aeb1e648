//! Checks of processors, memory, limits, shared memory, and leftovers of earlier runs.

use indicatif::BinaryBytes;
use itertools::Itertools;
use m2t_common::{counted, some_of};
use m2t_machine::devices::Devices;
use rustix::process::Resource;

use crate::doctor::probe::machine::{ProcessInfo, Resources, SharedMemory};
use crate::doctor::{Finding, Requirements};

/// Files that a trainer opens besides its sockets.
const FILES: u64 = 256;
const FEWEST_FILES: u64 = 64;
/// Threads of a trainer besides those that the recipe sets.
const THREADS: u64 = 32;
/// Shared memory in bytes that NCCL needs for each pair of GPUs without direct access to each other.
const SHARED_BY_PAIR: u64 = 10 << 20;

pub(crate) fn room(resources: &anyhow::Result<Resources>, wanted: &Requirements) -> [Finding; 4] {
    match resources {
        Ok(resources) => [
            cpu_limit(resources),
            threads(resources.usable, wanted),
            memory_limit(resources),
            memory(resources, wanted),
        ],
        Err(why) => ["cpu-limit", "threads", "memory-limit", "memory"].map(|check| Finding::skip(check, why)),
    }
}

fn cpu_limit(Resources { online, usable, .. }: &Resources) -> Finding {
    if usable < online {
        let found = format!("m2t may use {usable} of this machine's {online} CPUs");
        let mend = "if this is not intended, raise the CPU quota (CPUQuota=, docker --cpus) or the affinity (taskset, cpuset)";
        return Finding::warn("cpu-limit", found, mend);
    }
    Finding::ok("cpu-limit", format!("m2t may use all {online} CPUs"))
}

fn threads(n_cpus: u64, Requirements { devices, recipe, .. }: &Requirements) -> Finding {
    let (each, kind) = match devices {
        Devices::Cpu(_) => (recipe.training.threads_per_device.into(), "computing thread"),
        Devices::Gpus(_) => (recipe.run.n_loader_threads().into(), "loading thread"),
    };
    let n = devices.count() as u64;

    let devices = counted(n, "device");
    let threads = counted(each, kind);
    let found = format!("{devices} with {threads} each, on {}", counted(n_cpus, "CPU"));
    let mend = format!("use fewer --devices, or give this machine {} CPUs", n * each);
    Finding::ok("threads", found).or_warn((n * each > n_cpus).then_some(mend))
}

fn memory_limit(resources: &Resources) -> Finding {
    let all = BinaryBytes(resources.memory);
    let Some((limit, used)) = resources.limit.filter(|(limit, _)| *limit < resources.memory) else {
        return Finding::ok("memory-limit", format!("m2t may use all {all}"));
    };

    let [limit, used] = [limit, used].map(BinaryBytes);
    let found =
        format!("a control group limits this process to {limit} ({used} in use) of the machine's {all}");
    let mend = "if this is not intended, raise the limit (MemoryMax=, docker --memory); the kernel kills trainers that exceed it";
    Finding::warn("memory-limit", found, mend)
}

fn memory(resources: &Resources, wanted: &Requirements) -> Finding {
    let (limit, used) = resources.limit.unwrap_or((u64::MAX, 0));
    let available = BinaryBytes(resources.available.min(limit.saturating_sub(used)));
    // On GPUs, activations are in the GPU's memory, and the rest is small.
    let Devices::Cpu(n) = wanted.devices else {
        return Finding::ok("memory", format!("{available} available"));
    };

    let devices = counted(n.into(), "device");
    let recipe = &wanted.recipe.name;
    let each = BinaryBytes(wanted.estimate.memory);
    let found = format!("{available} available; estimated need of {devices} with {recipe}: {each} each");
    let mend = "use fewer --devices, use more ranks (--world) with fewer images each, or stop other programs";
    Finding::ok("memory", found).or_warn((each.0.saturating_mul(n.into()) > available.0).then_some(mend))
}

/// A worker raises its limit of locked memory to the hard one.
pub(crate) fn limit_of_trainers(resource: Resource) -> Option<u64> {
    let limit = rustix::process::getrlimit(resource);
    match resource {
        Resource::Memlock => limit.maximum,
        _ => limit.current,
    }
}

/// `limit_of` returns `None` for a resource without a limit.
pub(crate) fn limits(limit_of: impl Fn(Resource) -> Option<u64>, wanted: &Requirements) -> [Finding; 3] {
    let unlimited = |check| Finding::ok(check, "no limit");
    [
        limit_of(Resource::Nofile).map_or(unlimited("open-files"), |limit| open_files(limit, wanted)),
        limit_of(Resource::Nproc).map_or(unlimited("process-limit"), |limit| processes(limit, wanted)),
        match wanted.devices {
            Devices::Cpu(_) => Finding::skip("locked-memory", "only needed for GPUs"),
            Devices::Gpus(_) => limit_of(Resource::Memlock).map_or(unlimited("locked-memory"), locked_memory),
        },
    ]
}

/// A trainer opens at most two connections to each of the others.
fn open_files(limit: u64, wanted: &Requirements) -> Finding {
    let world = u64::from(wanted.recipe.training.world);
    let needed = FILES + 2 * world;
    let found = format!("a process may open {limit} files; a trainer may need {needed} with {world} ranks");
    let ample = needed.max(4096);
    let mend = format!("run ulimit -n {ample}, or set LimitNOFILE={ample} in the systemd unit");
    Finding::ok("open-files", found)
        .or_warn((limit < needed).then_some(&mend))
        .or_bad((limit < FEWEST_FILES + world).then_some(&mend))
}

fn processes(limit: u64, Requirements { devices, recipe, .. }: &Requirements) -> Finding {
    let each =
        THREADS + u64::from(recipe.training.threads_per_device) + u64::from(recipe.run.n_loader_threads());
    let needed = devices.count() as u64 * each;
    let found = format!("this user may have {limit} threads; training needs {needed} on this machine");
    let ample = needed.max(4096);
    let mend = format!("run ulimit -u {ample}, or set LimitNPROC={ample} in the systemd unit");
    Finding::ok("process-limit", found).or_bad((limit < needed).then_some(mend))
}

/// InfiniBand and NCCL lock their buffers in memory.
fn locked_memory(limit: u64) -> Finding {
    let found = format!("a process may lock {} of memory", BinaryBytes(limit));
    let mend = "raise the hard limit in /etc/security/limits.conf, or set LimitMEMLOCK=infinity in the systemd unit; InfiniBand needs it";
    Finding::warn("locked-memory", found, mend)
}

pub(crate) fn shared_memory(shared: &anyhow::Result<SharedMemory>, wanted: &Requirements) -> [Finding; 2] {
    match shared {
        Ok(shared) => [shared_room(shared, &wanted.devices), leftovers(shared)],
        Err(why) => ["shared-memory", "leftovers"].map(|check| Finding::skip(check, why)),
    }
}

fn shared_room(shared: &SharedMemory, devices: &Devices) -> Finding {
    const CHECK: &str = "shared-memory";
    let n = devices.count() as u64;
    let needed = BinaryBytes(n * n.saturating_sub(1) * SHARED_BY_PAIR);

    let [free, size] = [shared.free, shared.size].map(BinaryBytes);
    let found = format!("/dev/shm: {free} free of {size}");
    let mend = "enlarge it: docker run --shm-size=1g, an emptyDir of medium Memory at /dev/shm in Kubernetes, or mount -o remount,size=1g /dev/shm";
    match devices {
        Devices::Cpu(_) => Finding::ok(CHECK, format!("{found}; training on the CPU needs none")),
        Devices::Gpus(_) if free.0 >= needed.0 => Finding::ok(CHECK, found),
        Devices::Gpus(_) => {
            let found = format!("{found}; NCCL may need {needed} for {n} GPUs");
            Finding::bad(CHECK, found, mend)
        }
    }
}

fn leftovers(SharedMemory { left, .. }: &SharedMemory) -> Finding {
    if left.is_empty() {
        return Finding::ok("leftovers", "no segments of exited trainers in /dev/shm");
    }

    let segments = counted(left.len() as u64, "segment");
    let size = BinaryBytes(left.iter().map(|(_, bytes)| bytes).sum());
    let paths = some_of(left.iter().map(|(path, _)| path.display()));
    let found = format!("{segments} in /dev/shm that no process uses ({size}): {paths}");
    let mend = "delete them, unless a container shares this /dev/shm; trainers on GPUs delete those of NCCL when they start";
    Finding::warn("leftovers", found, mend)
}

/// Finds trainers that process 1 adopted from a dead daemon. In a container, process 1 may be their daemon.
pub(crate) fn strays(processes: &[ProcessInfo]) -> Finding {
    let named = |name: &'static str| processes.iter().filter(move |process| process.name == name);
    let adopted = named("m2t-trainer").filter(|trainer| trainer.parent == 1);
    let pids = adopted.map(|trainer| trainer.pid).collect_vec();
    if pids.is_empty() || named("m2t-worker").any(|daemon| daemon.pid == 1) {
        let daemons = counted(named("m2t-worker").count() as u64, "worker");
        let trainers = counted(named("m2t-trainer").count() as u64, "trainer");
        return Finding::ok("strays", format!("{daemons} and {trainers} running"));
    }

    let some = some_of(pids.iter());
    let all = pids.iter().join(" ");
    let found = format!("trainers without an m2t-worker, by process id: {some}");
    let mend = format!("unless you started them by hand, run kill {all}");
    Finding::warn("strays", found, mend)
}
