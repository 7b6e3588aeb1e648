//! Reads processors, memory, control groups, shared memory and processes from the kernel.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use itertools::Itertools;

/// Prefixes of the names of trainers' segments in shared memory.
const SEGMENTS: [&str; 3] = ["nccl-", "torch_", "m2t-"];
/// Younger segments may belong to a process that has not mapped them yet.
const MIN_STALE_AGE: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug)]
pub(crate) struct Resources {
    pub(crate) online: u64,
    /// CPUs that affinity and control groups leave to this process.
    pub(crate) usable: u64,
    pub(crate) memory: u64,
    pub(crate) available: u64,
    /// Limit and present use of the control groups.
    pub(crate) limit: Option<(u64, u64)>,
}

/// State of `/dev/shm`.
pub(crate) struct SharedMemory {
    pub(crate) size: u64,
    pub(crate) free: u64,
    /// This user's segments of NCCL, libtorch and m2t that no process maps, with their sizes.
    pub(crate) left: Vec<(PathBuf, u64)>,
}

pub(crate) struct ProcessInfo {
    pub(crate) pid: u32,
    pub(crate) parent: u32,
    /// Cut to 15 bytes by the kernel.
    pub(crate) name: String,
}

pub(crate) fn room() -> Result<Resources> {
    let usable = std::thread::available_parallelism()?.get() as u64;
    let memory = fs::read_to_string("/proc/meminfo").context("/proc/meminfo")?;
    let bytes = |name| meminfo(&memory, name).with_context(|| format!("/proc/meminfo has no line {name}"));
    let online = n_listed(&text_of("/sys/devices/system/cpu/online"));

    Ok(Resources {
        online: online.unwrap_or(usable).max(usable),
        usable,
        memory: bytes("MemTotal")?,
        available: bytes("MemAvailable")?,
        limit: m2t_system::memory_limit(),
    })
}

/// Returns an empty text if the file cannot be read.
fn text_of(path: impl AsRef<Path>) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

pub(super) fn meminfo(text: &str, name: &str) -> Option<u64> {
    let kibibytes: u64 = super::field(text, name)?.strip_suffix(" kB")?.parse().ok()?;
    Some(kibibytes << 10)
}

/// Counts the numbers in a list such as "0-3,8".
pub(super) fn n_listed(list: &str) -> Option<u64> {
    let mut n = 0;
    for part in list.trim().split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let first: u64 = first.parse().ok()?;
        let last: u64 = last.parse().ok()?;
        n += (last + 1).checked_sub(first)?;
    }
    Some(n)
}

pub(crate) fn shared_memory(folder: &Path, processes: &Path) -> Result<SharedMemory> {
    let shown = || folder.display().to_string();
    let room = rustix::fs::statvfs(folder).with_context(shown)?;

    let mut left = Vec::new();
    for entry in fs::read_dir(folder).with_context(shown)? {
        let entry = entry.with_context(shown)?;
        let name = entry.file_name().display().to_string();
        if SEGMENTS.iter().any(|prefix| name.starts_with(prefix))
            && let Some(file) = entry.metadata().ok().filter(fs::Metadata::is_file)
            && file.uid() == rustix::process::getuid().as_raw()
            && file.modified()?.elapsed().is_ok_and(|age| age >= MIN_STALE_AGE)
        {
            left.push((entry.path(), file.len()));
        }
    }

    if !left.is_empty() {
        for (_, maps) in of_each_process(processes, "maps") {
            left.retain(|(path, _)| !maps.contains(&format!(" {}\n", path.display())));
        }
    }
    left.sort();

    let [size, free] = [room.f_blocks, room.f_bavail].map(|n| n * room.f_frsize);
    Ok(SharedMemory { size, free, left })
}

pub(crate) fn processes(processes: &Path) -> Vec<ProcessInfo> {
    let found = of_each_process(processes, "stat").filter_map(|(pid, stat)| {
        let (name, parent) = name_and_parent(&stat)?;
        let name = name.starts_with("m2t").then(|| name.to_owned())?;
        Some(ProcessInfo { pid, parent, name })
    });
    found.sorted_by_key(|process| process.pid).collect()
}

/// Parses `/proc/PID/stat`: "17 (name) S 1 …". The name may contain parentheses and spaces.
pub(super) fn name_and_parent(stat: &str) -> Option<(&str, u32)> {
    let (before, after) = stat.rsplit_once(')')?;
    let (_, name) = before.split_once('(')?;
    let parent = after.split_whitespace().nth(1)?.parse().ok()?;
    Some((name, parent))
}

/// Returns the id of each process, with the text of its `file`.
fn of_each_process(processes: &Path, file: &str) -> impl Iterator<Item = (u32, String)> {
    let entries = fs::read_dir(processes).into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.map(move |pid| (pid, text_of(processes.join(format!("{pid}/{file}")))))
}
