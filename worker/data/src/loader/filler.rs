//! Downloads the rest of the data into the cache while a loader runs.
//!
//! In an epoch a machine reads only its share of the samples, and in the next one another share. Without the filler,
//! the cache of one machine among many would take many epochs to fill. One process of a machine fills at a time.

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use crate::base::parallel;
use crate::base::store_failure::StoreFailure;
use crate::index::Index;
use crate::storage::bucket::RemoteFile;

const LOCK: &str = "filling";
const THREADS: usize = 4;
const PAUSE: Duration = Duration::from_secs(1);

/// Dropping it ends the downloads after the present ones, without waiting for them.
pub(crate) struct Filler {
    has_ended: Arc<AtomicBool>,
}

/// Why filling stops before all blocks are there.
#[derive(PartialEq, Eq)]
enum Stop {
    /// Another process is filling, or the store is away.
    ForNow,
    ForGood,
}

impl Filler {
    /// Returns `None` for data on a disk. If no thread can be started, the loader's own reads fill the cache.
    pub(crate) fn start(index: &Index) -> Option<Self> {
        if !index.is_in_bucket() {
            return None;
        }
        let filler = Self {
            has_ended: Arc::default(),
        };
        let has_ended = Arc::clone(&filler.has_ended);
        let index = index.clone();
        let life = move || {
            let files = index.objects();
            while fill(&files, &has_ended) == Err(Stop::ForNow) && !has_ended.load(Ordering::Relaxed) {
                thread::sleep(PAUSE);
            }
        };
        thread::Builder::new()
            .name("m2t-filler".to_owned())
            .spawn(life)
            .ok()?;
        Some(filler)
    }
}

impl Drop for Filler {
    fn drop(&mut self) {
        self.has_ended.store(true, Ordering::Relaxed);
    }
}

fn fill(files: &[RemoteFile], has_ended: &AtomicBool) -> Result<(), Stop> {
    let cache = files.first().and_then(RemoteFile::cache).ok_or(Stop::ForGood)?;
    let turn = File::create(cache.folder.join(LOCK)).map_err(|_| Stop::ForNow)?;
    turn.try_lock().map_err(|_| Stop::ForNow)?;
    let blocks = files
        .iter()
        .flat_map(|file| file.blocks().map(move |block| (file, block)));
    let fetch = |(): &mut (), (file, block): (&RemoteFile, _)| {
        let cache = file.cache().ok_or(Stop::ForGood)?;
        if cache.has(block) {
            return Ok(());
        }
        if has_ended.load(Ordering::Relaxed) || !cache.has_room(block) {
            return Err(Stop::ForGood);
        }
        match file.fetch(block) {
            Ok(_) => Ok(()),
            Err(error) if StoreFailure::within(&error).is_some_and(StoreFailure::is_transient) => {
                Err(Stop::ForNow)
            }
            // The loader reports it when it needs the block.
            Err(_) => Err(Stop::ForGood),
        }
    };
    parallel::try_map(THREADS, blocks, || (), fetch).map(drop)
}
