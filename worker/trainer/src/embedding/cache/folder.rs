//! Where cached features lie, and how much of the disk they may take. Checkpoints come first.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use m2t_common::trainer_protocol::GenerationConfig;
use m2t_system::free_bytes;

pub(super) const FOLDER: &str = "features";
const ENDING: &str = "records";
/// Hexadecimal digits of each half of a folder's name.
const HALF: usize = 8;
/// Room for the journal and the other records of a run.
const FOR_RECORDS: u64 = 16 << 20;

#[derive(Clone, Debug)]
pub struct CacheSettings {
    pub output: PathBuf,
    /// The text by which a shared output folder is recognised. Nothing is created in a folder that lacks it.
    pub probe: Option<String>,
    /// Bytes of the disk that the cache leaves free.
    pub reserve: u64,
    pub timeout: Duration,
}

#[derive(Debug)]
pub(super) struct CacheFolder {
    settings: CacheSettings,
    /// The first half of its name stands for release and data set, the second for the network.
    pub(super) path: PathBuf,
}

impl CacheSettings {
    pub fn of(config: &GenerationConfig) -> Self {
        let recipe = &config.recipe;
        // The usual number, the best one, and the one that is being written. For any more, the cache is given up.
        let n_checkpoints = u64::from(recipe.run.keep_checkpoints).min(3) + 2;
        Self {
            output: config.output.clone(),
            probe: config.probe.clone(),
            reserve: n_checkpoints * recipe.most_state_bytes() + FOR_RECORDS,
            timeout: recipe.run.read_timeout,
        }
    }
}

impl CacheFolder {
    pub(super) fn of(settings: CacheSettings, network: &str, fingerprint: &str) -> Self {
        let half = |text: &str| blake3::hash(text.as_bytes()).to_hex()[..HALF].to_owned();
        let name = half(&format!("{fingerprint}\n{}", env!("CARGO_PKG_VERSION"))) + &half(network);
        let path = settings.output.join(FOLDER).join(name);
        Self { settings, path }
    }

    /// Removes the caches of other releases and data sets. That of another network may serve another kind of device.
    pub(super) fn remove_outdated(&self) {
        let half = |path: &Path| {
            path.file_name()
                .map(|name| name.as_encoded_bytes()[..HALF].to_vec())
        };
        for cache in caches(&self.settings.output).filter(|cache| half(cache) != half(&self.path)) {
            remove(&cache);
        }
    }

    pub(super) fn files(&self) -> impl Iterator<Item = PathBuf> + use<> {
        files(&self.path)
    }

    pub(super) fn require_room(&self, n_bytes: usize) -> io::Result<()> {
        if free_bytes(&self.settings.output)? < self.settings.reserve + n_bytes as u64 {
            let reason = "the rest of the disk is kept for checkpoints";
            return Err(io::Error::new(ErrorKind::StorageFull, reason));
        }
        Ok(())
    }

    /// Creates this process's file, with the first unused number.
    pub(super) fn create_file(&self) -> io::Result<(PathBuf, File)> {
        if let Some(probe) = &self.settings.probe {
            m2t_run_files::probe::require(&self.settings.output, probe)?;
        }
        fs::create_dir_all(&self.path)?;
        let mut options = File::options();
        options.read(true).append(true).create_new(true);
        for path in (0u32..).map(|number| self.path.join(format!("{number}.{ENDING}"))) {
            match options.open(&path) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                opened => return Ok((path, opened?)),
            }
        }
        Err(io::Error::other("there are too many files"))
    }
}

/// Removes all cached features of an output folder, and frees their room even if processes have them open.
pub fn give_up_room(output: &Path) {
    caches(output).for_each(|cache| remove(&cache));
}

fn caches(output: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    entries(&output.join(FOLDER)).filter(|path| {
        let name = path.file_name().unwrap_or_default().as_encoded_bytes();
        name.len() == 2 * HALF && name.iter().all(u8::is_ascii_hexdigit)
    })
}

fn files(cache: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    entries(cache).filter(|path| path.extension().is_some_and(|ending| ending == ENDING))
}

/// Ignores what cannot be read.
fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}

/// Leaves whatever m2t did not write.
fn remove(cache: &Path) {
    for path in files(cache).filter(|path| !path.is_symlink()) {
        let file = File::options().write(true).open(&path);
        let _ = fs::remove_file(&path).and(file).and_then(|file| file.set_len(0));
    }
    let _ = fs::remove_dir(cache);
}
