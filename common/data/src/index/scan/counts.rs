//! Compares the shards of a data set with the number that it states, so that half a download does not pass for the whole.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use itertools::Itertools;
use serde_json::Value;

use crate::base::FileKind;
use crate::base::error::IndexError;
use crate::base::limits::MAX_TABLE;
use crate::names::location::expand_braces;
use crate::names::tree::{Archive, Entry, Kind, Tree};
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
    if let Some(problem) = by_names(tree, unnamed.clone().map(|entry| tree.archive(entry))) {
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
        if listed.is_none() && n_stated.is_none() {
            continue;
        }

        let in_folder = tree
            .archives
            .iter()
            .filter(|archive| folder_of(&archive.path) == folder);
        let present: BTreeSet<&str> = in_folder.map(|archive| archive.name.stem.as_str()).collect();
        let at = tree.folder.join(&folder);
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

/// Checks names such as `train-00001-of-00294`, whose numbers may begin with 0 or 1.
fn by_names<'a>(tree: &'a Tree, needed: impl Iterator<Item = &'a Archive>) -> Option<String> {
    let set_of = |archive: &'a Archive| {
        Some((
            folder_of(&archive.path),
            &archive.name.folder,
            archive.name.shard()?.1,
        ))
    };
    let mut numbers = BTreeMap::<_, BTreeSet<u64>>::new();
    for archive in &tree.archives {
        if let Some((set, (number, _))) = set_of(archive).zip(archive.name.shard()) {
            numbers.entry(set).or_default().insert(number);
        }
    }

    needed.into_iter().find_map(|archive| {
        let set @ (.., total) = set_of(archive)?;
        let n_present = numbers[&set].len() as u64;
        let path = tree.folder.join(&archive.path);
        (n_present < total).then(|| {
            format!(
                "only {n_present} of the {total} shards like {} are there",
                path.display()
            )
        })
    })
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
