//! Compares the shards of a data set with their numbers and with the total that it states, so that half a download does not pass for the whole.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use itertools::Itertools;
use serde_json::Value;

use crate::base::FileKind;
use crate::base::error::IndexError;
use crate::base::limits::MAX_TABLE;
use crate::names::archive_name::{ArchiveName, Format};
use crate::names::location::expand_braces;
use crate::names::tree::{Entry, Kind, Tree};
use crate::storage::place::Framing;

/// timm's description of WebDataset shards.
const INFO: &str = "_info.json";
/// CLIP Benchmark's number of the shards in its folder.
pub(super) const N_SHARDS: &str = "nshards.txt";

/// A split in [`INFO`].
struct Split {
    files: Vec<PathBuf>,
    n_samples: u64,
}

/// What the numbered shards of one set have in common, if they are in one folder.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ShardSet {
    folder: PathBuf,
    /// The name without the number.
    name: String,
    total: Option<u64>,
    format: Format,
}

/// The numbers of the shards at all paths.
struct Numbers(BTreeMap<ShardSet, BTreeSet<u64>>);

/// Returns a clause about the first set of shards that is incomplete and has one of the `needed` archives. Adds the images that
/// these are said to hold to `n_images`.
pub(super) fn missing_shards(
    tree: &mut Tree,
    needed: &[Entry],
    n_images: &mut u64,
) -> Result<Option<String>, IndexError> {
    let is_on_volume = |entry: &&Entry| entry.place.framing == Framing::File;
    let unnamed = needed
        .iter()
        .filter(|entry| !(tree.names_archives && is_on_volume(entry)));
    let numbers = Numbers::of(tree);
    let whole_paths = unnamed
        .clone()
        .map(|entry| tree.folder.join(&tree.archive(entry).path));
    let firsts =
        whole_paths.unique_by(|path| ShardSet::of(path).map(|(set, _)| (set.folder, set.name, set.total)));
    let firsts = firsts.collect_vec();
    if let Some(problem) = firsts.iter().find_map(|shard| numbers.below_total(shard)) {
        return Ok(Some(problem));
    }

    let paths = unnamed
        .filter(is_on_volume)
        .map(|entry| tree.archive(entry).path.clone());
    let folders = paths.into_group_map_by(|path| folder_of(path).to_owned());
    for (folder, shards) in folders.into_iter().sorted() {
        let info = read_beside(tree, &folder.join(INFO))?.map(|text| serde_json::from_str(&text));
        let listed = match info.transpose() {
            Ok(info) => info.and_then(|info| listed_with(&info, &shards[0])),
            Err(error) => {
                let info = tree.folder.join(folder).join(INFO);
                return Ok(Some(format!("{} is damaged ({error})", info.display())));
            }
        };
        let n_stated = read_beside(tree, &folder.join(N_SHARDS))?.and_then(|text| text.trim().parse().ok());
        let at = tree.folder.join(&folder);
        if listed.is_none() && n_stated.is_none() {
            let mut here = firsts.iter().filter(|shard| folder_of(shard) == at);
            if let Some(problem) = here.find_map(|shard| numbers.gap(shard)) {
                return Ok(Some(problem));
            }
            continue;
        }

        let in_folder = tree
            .archives
            .iter()
            .filter(|archive| folder_of(&archive.path) == folder);
        let present = with_other_paths(tree, in_folder.map(|archive| archive.name.stem.clone()).collect());
        let is_missing =
            |name: &&PathBuf| !present.contains(&*name.file_stem().unwrap_or_default().to_string_lossy());
        if let Some(missing) = listed.iter().flat_map(|split| &split.files).find(is_missing) {
            let info = at.join(INFO);
            return Ok(Some(format!(
                "{} lists {}, which is missing",
                info.display(),
                missing.display()
            )));
        }
        if let Some(split) = listed.filter(|split| split.files.len() <= shards.len()) {
            *n_images = n_images.saturating_add(split.n_samples);
        }
        if let Some(n_stated) = n_stated.filter(|n: &usize| *n > present.len()) {
            let file = at.join(N_SHARDS);
            let n_present = present.len();
            return Ok(Some(format!(
                "only {n_present} of the {n_stated} shards of {} are there",
                file.display()
            )));
        }
    }
    Ok(None)
}

pub(super) fn missing_images(tree: &Tree, n_stated: u64) -> Option<String> {
    let n_images = tree.entries.iter().filter(|entry| entry.kind.is_image()).count() as u64;
    let at = tree.folder.display();
    (n_images < n_stated)
        .then(|| format!("the shards in {at} have {n_images} of the {n_stated} images that {INFO} states"))
}

impl ShardSet {
    /// Returns the set of a shard, and its number there.
    fn of(shard: &Path) -> Option<(Self, u64)> {
        let name = ArchiveName::parse(shard.file_name()?)?;
        let (number, total) = name.shard()?;
        let set = Self {
            folder: folder_of(shard).to_owned(),
            name: name.folder,
            total,
            format: name.format,
        };
        Some((set, number))
    }
}

impl Numbers {
    fn of(tree: &Tree) -> Self {
        let own = tree
            .archives
            .iter()
            .map(|archive| tree.folder.join(&archive.path));
        let all = own.chain(tree.other_archives.iter().cloned());
        let mut sets = BTreeMap::<_, BTreeSet<u64>>::new();
        for (set, number) in all.filter_map(|path| ShardSet::of(&path)) {
            sets.entry(set).or_default().insert(number);
        }
        Self(sets)
    }

    /// Checks names such as `train-00001-of-00294`, whose numbers may begin with 0 or 1.
    fn below_total(&self, shard: &Path) -> Option<String> {
        let (set, _) = ShardSet::of(shard)?;
        let total = set.total?;
        let n_present = self.present(&set)?.len() as u64;
        let shard = shard.display();
        (n_present < total).then(|| format!("only {n_present} of the {total} shards like {shard} are there"))
    }

    /// Checks numbers that count from 0 or 1. Years, and the offsets of each shard's first image, do not.
    fn gap(&self, shard: &Path) -> Option<String> {
        let (set, _) = ShardSet::of(shard).filter(|(set, _)| set.total.is_none())?;
        let steps =
            |numbers: &BTreeSet<u64>| Vec::<(u64, u64)>::from_iter(numbers.iter().copied().tuple_windows());
        let own = self.0.get(&set)?;
        if *own.first()? > 1 || steps(own).iter().all(|(one, next)| next - one > 1) {
            return None;
        }

        let present = self.present(&set)?;
        let missing = (*own.first()?..*own.last()?).find(|number| !present.contains(number))?;
        Some(format!(
            "number {missing} is missing among the shards like {}",
            shard.display()
        ))
    }

    /// Adds the numbers of the sets that continue this one: on another disk, or in another split if they state no total.
    fn present(&self, set: &ShardSet) -> Option<BTreeSet<u64>> {
        let own = self.0.get(set)?;
        let mut present = own.clone();
        for (other, numbers) in &self.0 {
            let is_alike = other.total == set.total && (other.name == set.name || set.total.is_none());
            if is_alike && own.is_disjoint(numbers) {
                present.extend(numbers);
            }
        }
        Some(present)
    }
}

/// Adds the `stems` of the archives in each folder of the other paths that shares none with these.
fn with_other_paths(tree: &Tree, stems: BTreeSet<String>) -> BTreeSet<String> {
    let stem_of = |path: &&PathBuf| Some(ArchiveName::parse(path.file_name()?)?.stem);
    let folders = tree
        .other_archives
        .iter()
        .into_group_map_by(|path| folder_of(path).to_owned());

    let mut others = Vec::new();
    for archives in folders.values() {
        let there = BTreeSet::from_iter(archives.iter().filter_map(stem_of));
        if stems.is_disjoint(&there) {
            others.extend(there);
        }
    }
    stems.into_iter().chain(others).collect()
}

/// Returns the split that has `shard`. timm writes its files as a list or as a pattern.
fn listed_with(info: &Value, shard: &Path) -> Option<Split> {
    let files_of = |split: &Value| match &split["filenames"] {
        Value::String(pattern) => expand_braces(pattern.as_ref()).ok(),
        names => serde_json::from_value(names.clone()).ok(),
    };
    info["splits"].as_object()?.values().find_map(|split| {
        let files = files_of(split).filter(|files| files.iter().any(|file| shard.ends_with(file)))?;
        let n_samples = split["num_samples"].as_u64().unwrap_or(0);
        Some(Split { files, n_samples })
    })
}

fn read_beside(tree: &mut Tree, path: &Path) -> Result<Option<String>, IndexError> {
    if tree.volume.kind_nearby(&tree.folder.join(path))? != Some(FileKind::File) {
        return Ok(None);
    }

    tree.stamp(path);
    let bytes = tree.read_small(&Entry::on_disk(path.to_owned(), Kind::Other), MAX_TABLE)?;
    Ok(m2t_labels::text_of(&bytes))
}

fn folder_of(archive: &Path) -> &Path {
    archive.parent().unwrap_or("".as_ref())
}
