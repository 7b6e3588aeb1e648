//! Indexes and samples the data folder, and tests the output folder with a file.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use m2t_common::recipe::EvaluationMode;
use m2t_common::{Recipe, error_chain};
use m2t_data::check::{SpotCheck, spot_check};
use m2t_data::decode::DecodeRules;
use m2t_data::index::IndexOrigin;
use m2t_data::{Cache, Index, Note, Opener, classes, held_out, masks};
use m2t_machine::survey::{LoaderSpeed, loader_speed};

const SAMPLED: u64 = 256;
const LARGE_FILE: u64 = 300_000;
const PROBE: usize = 64 << 20;
/// Marker file of the coordinator in its output folder.
const MARK: &str = ".probe";

#[derive(Debug)]
pub(crate) struct DatasetProbe {
    pub(crate) n_samples: u64,
    pub(crate) n_classes: u32,
    pub(crate) fingerprint: String,
    pub(crate) origin: IndexOrigin,
    pub(crate) notes: Vec<Note>,
    /// Folder and number of the held-out images; `None` if the run evaluates nothing.
    pub(crate) held_out: Result<Option<(PathBuf, u64)>, String>,
    pub(crate) sampled: SpotCheck,
    /// Measured only if the files are large.
    pub(crate) loader: Option<LoaderSpeed>,
}

pub(crate) struct OutputProbe {
    /// The output folder, or its nearest parent that exists. The probe file was written there.
    pub(crate) folder: PathBuf,
    pub(crate) presence: Presence,
    pub(crate) free: u64,
    pub(crate) probe: Result<DiskProbe>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Presence {
    /// The folder does not exist. The coordinator will create it.
    Absent,
    /// The folder has no marker file of a coordinator.
    Unmarked,
    /// The folder has the marker file that a coordinator writes for its machines.
    Marked,
}

#[derive(Debug)]
pub(crate) struct DiskProbe {
    pub(crate) bytes: u64,
    /// Time to write and sync the file.
    pub(crate) wrote_in: Duration,
}

pub(crate) fn data(folder: &Path, recipe: &Recipe) -> Result<DatasetProbe> {
    let cache = Cache::usual();
    let index = open(folder, recipe)?;
    let held_out = match recipe.run.evaluate {
        EvaluationMode::Off if recipe.has_online_probe() => held_out::of_online_probe(recipe, &index, &cache),
        _ => held_out::of_run(recipe, &index, &cache),
    };
    let threads = m2t_system::n_cores() as usize;
    let rules = DecodeRules::of(recipe);

    let mut notes = index.notes().to_vec();
    notes.extend(masks::warning(&index, rules).into_iter().map(Note::Warning));
    notes.extend(classes::doubt(&index).map(Note::Warning));

    let sampled = spot_check(&index, rules, SAMPLED, threads)?;
    let mut loader = None;
    if sampled.bytes > LARGE_FILE * sampled.n_files && !index.is_in_bucket() {
        // The spot check reports the files that fail.
        loader = loader_speed(&index, recipe, 1, None).ok();
    }

    Ok(DatasetProbe {
        n_samples: index.n_samples(),
        n_classes: index.n_class_folders(),
        fingerprint: index.facts().fingerprint,
        origin: index.origin().clone(),
        notes,
        held_out: held_out
            .map(|held_out| held_out.map(|index| (index.root().to_owned(), index.n_samples())))
            .map_err(|error| error_chain(&error)),
        sampled,
        loader,
    })
}

pub(super) fn open(folder: &Path, recipe: &Recipe) -> Result<Index> {
    // The held-out images lie beside the data folder, which may be given as `.`.
    let folder = m2t_data::data_paths::absolute(folder)?;
    Ok(Opener::new(&Cache::usual()).open_for_run(&folder, recipe, None)?)
}

pub(crate) fn output(output: &Path) -> Result<OutputProbe> {
    let unusable = || format!("cannot use the output folder {}", output.display());
    let mut folder = std::path::absolute(output).with_context(unusable)?;
    let mut presence = Presence::Unmarked;
    if folder.join(MARK).exists() {
        presence = Presence::Marked;
    }
    while !folder.exists() && folder.pop() {
        presence = Presence::Absent;
    }

    let room = rustix::fs::statvfs(&folder).with_context(unusable)?;
    Ok(OutputProbe {
        probe: probe(&folder),
        folder,
        presence,
        free: room.f_bavail * room.f_frsize,
    })
}

fn probe(folder: &Path) -> Result<DiskProbe> {
    // File systems cannot compress it.
    let mut content = vec![0; PROBE];
    blake3::Hasher::new().finalize_xof().fill(&mut content);

    let begin = Instant::now();
    let file = tempfile::NamedTempFile::with_prefix_in(".doctor-", folder);
    let mut file = file.context("cannot create a file")?;
    file.write_all(&content).context("cannot write a file")?;
    file.as_file().sync_all().context("cannot sync a file")?;
    let wrote_in = begin.elapsed();
    let bytes = PROBE as u64;

    let renamed = tempfile::TempPath::try_from_path(file.path().with_extension("renamed"))?;
    fs::rename(&file, &renamed).context("cannot rename a file")?;
    m2t_system::sync_folder(folder).context("cannot sync the folder of a file")?;

    let found = fs::read(&renamed).context("cannot read back a file")?;
    ensure!(
        found == content,
        "cannot read back a file: the content differs from what was written"
    );

    Ok(DiskProbe { bytes, wrote_in })
}
