//! Indexes and samples the data folder, and tests the output folder with a file.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Instant;

use m2t_common::{Recipe, error_chain};
use m2t_data::index::IndexOrigin;
use m2t_data::spot_check::spot_check;
use m2t_data::{Cache, Index, held_out};

use super::super::system_info::{DatasetProbe, DiskProbe, DiskProbeError, OutputProbe, Presence};

const SAMPLED: u64 = 256;
const PROBE: usize = 64 << 20;
const PIECE: usize = 1 << 20;
/// Marker file of the coordinator in its output folder.
const MARK: &str = ".probe";

pub(super) fn data(folder: &Path, recipe: &Recipe) -> Result<DatasetProbe, String> {
    // The held-out images lie beside the data folder, which may be given as `.`.
    let folder = std::path::absolute(folder).map_err(|error| error_chain(&error))?;
    let cache = Cache::usual();
    let index = Index::open(&folder, &cache).map_err(|error| error_chain(&error))?;
    let held_out = held_out::of_run(recipe, &index, &cache).map_err(|error| error_chain(&error));
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let info = index.facts();
    let not_kept = match index.origin() {
        IndexOrigin::Walked { not_kept } => not_kept.clone(),
        IndexOrigin::Kept | IndexOrigin::Packed => None,
    };
    Ok(DatasetProbe {
        n_samples: info.n_samples,
        n_classes: index.n_class_folders(),
        fingerprint: info.fingerprint,
        not_kept,
        held_out: held_out.map(|held_out| held_out.map(|index| (index.root().to_owned(), index.n_samples()))),
        sampled: spot_check(&index, SAMPLED, threads),
    })
}

pub(super) fn output(output: &Path) -> Result<OutputProbe, String> {
    let say = |error: io::Error| format!("cannot use the output folder {}: {error}", output.display());
    let output = std::path::absolute(output).map_err(say)?;
    let folder = output
        .ancestors()
        .find(|folder| folder.exists())
        .unwrap_or(Path::new("/"));
    let presence = if folder != output {
        Presence::Absent
    } else if folder.join(MARK).exists() {
        Presence::Marked
    } else {
        Presence::Unmarked
    };
    let room = rustix::fs::statvfs(folder).map_err(|error| say(error.into()))?;
    Ok(OutputProbe {
        folder: folder.to_owned(),
        presence,
        free: room.f_bavail * room.f_frsize,
        probe: probe(folder),
    })
}

fn probe(folder: &Path) -> Result<DiskProbe, DiskProbeError> {
    let failed = |doing| {
        move |error: io::Error| DiskProbeError {
            doing,
            kind: error.kind(),
            reason: error.to_string(),
        }
    };
    let begin = Instant::now();
    let mut file = tempfile::Builder::new()
        .prefix(".doctor-")
        .tempfile_in(folder)
        .map_err(failed("create"))?;
    for piece in pieces() {
        file.write_all(&piece).map_err(failed("write"))?;
    }
    file.as_file().sync_all().map_err(failed("sync"))?;
    let wrote_in = begin.elapsed();
    let renamed = Removed(file.path().with_extension("renamed"));
    fs::rename(file.path(), &renamed.0).map_err(failed("rename"))?;
    m2t_system::sync_folder(folder).map_err(failed("sync the folder of"))?;
    compare(&renamed.0).map_err(failed("read back"))?;
    Ok(DiskProbe {
        bytes: PROBE as u64,
        wrote_in,
    })
}

struct Removed(PathBuf);

impl Drop for Removed {
    fn drop(&mut self) {
        // The file does not exist before it is renamed.
        let _ = fs::remove_file(&self.0);
    }
}

/// Returns the content of the test file, which file systems cannot compress.
fn pieces() -> impl Iterator<Item = Vec<u8>> {
    (0..PROBE / PIECE).map(|number| {
        let mut state = number as u32 + 1;
        let next = |_| {
            state ^= state << 13;
            state ^= state >> 17;
            state ^= state << 5;
            state.to_le_bytes()
        };
        (0..PIECE / 4).flat_map(next).collect()
    })
}

fn compare(path: &Path) -> io::Result<()> {
    let mut file = File::open(path)?;
    let mut found = vec![0; PIECE];
    for piece in pieces() {
        io::Read::read_exact(&mut file, &mut found)?;
        if found != piece {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the content differs from what was written",
            ));
        }
    }
    Ok(())
}
