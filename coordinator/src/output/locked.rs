//! The lock of an output folder, and the probe by which machines recognise the folder.

use std::fmt::Display;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, SystemTime};

use m2t_common::{UsageError, refuse, usage};
use m2t_run_files::probe::PROBE;
use m2t_system::LockOutcome;

use super::{DiskError, failed, open, replace};

const HEARTBEAT: Duration = Duration::from_millis(500);
/// The heartbeats for which a claim must stay in its file.
const N_SILENT: u32 = 10;

/// An output folder in which no other coordinator works.
pub(crate) struct LockedFolder {
    pub(crate) path: PathBuf,
    pub(crate) probe: String,
    /// Equal in two processes only if the first has ended. A copy of the folder has another one.
    pub(crate) lock_id: String,
    pub(crate) lock: Arc<File>,
}

impl LockedFolder {
    /// Creates the folder if necessary, and locks it against a second coordinator.
    pub(crate) fn take(folder: &Path) -> anyhow::Result<Self> {
        let shown = folder.display();
        fs::create_dir_all(folder).map_err(|e| {
            usage!("could not create the output folder {shown}: {e}; choose another with --output")
        })?;

        let path = folder.join(".lock");
        let lock = Arc::new(open(&path).map_err(UsageError::of)?);
        let mut lock_id = identify(&lock);
        match m2t_system::lock(&lock) {
            LockOutcome::Locked => {}
            LockOutcome::LockedByFcntl => tracing::info!(
                "the file system of {shown} has no flock; the folder is locked with fcntl instead"
            ),
            LockOutcome::Unsupported if claim(&path, &lock).map_err(failed("write", &path))? => {
                lock_id = None;
            }
            LockOutcome::Taken | LockOutcome::Unsupported => refuse!(
                "another coordinator works in the output folder {shown}; stop it, or choose another folder with --output"
            ),
        }

        Ok(Self {
            path: folder.to_owned(),
            probe: provide_probe(folder).map_err(UsageError::of)?,
            lock_id: lock_id.unwrap_or_else(|| unique_text(folder.display())),
            lock,
        })
    }

    /// Writes a new probe if the file was removed.
    pub(crate) fn renew_probe(&mut self) -> Result<(), DiskError> {
        self.probe = provide_probe(&self.path)?;
        Ok(())
    }
}

/// Stands in for a lock on a file system that has none. Its holder writes its name into the file again and again, until it drops
/// `lock`. So a name that stays there for a while shows that nobody else holds it. Returns whether this process does now.
pub(super) fn claim(path: &Path, lock: &Arc<File>) -> io::Result<bool> {
    let name = unique_text(path.display());
    let sign = |file: &File, name: &str| {
        file.write_all_at(name.as_bytes(), 0)
            .and_then(|()| file.sync_data())
    };

    sign(lock, &name)?;
    for _ in 0..N_SILENT {
        thread::sleep(HEARTBEAT);
        // NFS shows what other machines have written when a file is opened.
        if !fs::read(path)?.starts_with(name.as_bytes()) {
            return Ok(false);
        }
    }

    let held = Arc::downgrade(lock);
    thread::Builder::new().spawn(move || {
        // Those who write the run's records report a disk that fails.
        while held.upgrade().map(|file| sign(&file, &name)).is_some() {
            thread::sleep(HEARTBEAT);
        }
    })?;
    Ok(true)
}

/// Names an open file by its kernel, device and inode. No other file gets that inode while this one is open.
fn identify(file: &File) -> Option<String> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let found = file.metadata().ok()?;
    let text = format!("{boot} {} {}", found.dev(), found.ino());
    Some(blake3::hash(text.as_bytes()).to_hex().to_string())
}

fn provide_probe(folder: &Path) -> Result<String, DiskError> {
    if let Ok(probe) = fs::read_to_string(folder.join(PROBE))
        && blake3::Hash::from_hex(&probe).is_ok()
    {
        return Ok(probe);
    }

    let probe = unique_text(folder.display());
    replace(&folder.join(PROBE), probe.as_bytes())?;
    Ok(probe)
}

pub(crate) fn unique_text(folder: impl Display) -> String {
    let seed = format!("{folder} {} {:?}", std::process::id(), SystemTime::now());
    blake3::hash(seed.as_bytes()).to_hex().to_string()
}
