//! Decides which archives belong to a data set, and has them read.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::path::Path;

use itertools::Itertools;
use m2t_common::counted;
use m2t_common::note::Note;
use m2t_labels::part_name::PartName;

use super::{Request, counts};
use crate::base::error::IndexError;
use crate::names::annotations::masks;
use crate::names::archive_name::{Format, MAX_PREVIEWS};
use crate::names::layout::{Purpose, Selection, some_of};
use crate::names::tree::{Entry, Kind, Tree};
use crate::storage::place::Framing;

/// Narrows the selection and reads the archives in it, until none is left.
pub(super) fn select_and_read(
    tree: &mut Tree,
    selection: &mut Selection,
    request: Request<'_>,
) -> Result<(), IndexError> {
    take_parquet_for_metadata(tree);

    let mut read = Vec::new();
    loop {
        tree.mark_named_masks();
        if !request.takes_masks && request.purpose != Purpose::All {
            masks::mark(tree)?;
        }
        selection.narrow(&tree.outline())?;
        let is_selected = |entry: &mut Entry| {
            let is_around = || selection.folder.starts_with(entry.folder());
            matches!(entry.kind, Kind::Archive(_)) && (selection.contains(&entry.path) || is_around())
        };
        let mut archives = tree.entries.extract_if(.., is_selected).collect_vec();
        if archives.is_empty() {
            break;
        }

        archives.sort_by(|a, b| tree.archive(a).path.cmp(&tree.archive(b).path));
        let archives = without_surplus(tree, selection, archives);
        tree.notes
            .extend(numbered_like_shards(tree, selection, &archives));
        let on_disk = archives
            .iter()
            .filter(|entry| entry.place.framing == Framing::File);
        read.extend(on_disk.map(|entry| tree.archive(entry).path.clone()));
        read_whole(tree, &archives, request)?;
    }

    if !read.is_empty() {
        let names = some_of(read.iter().map(|path| path.display()));
        tree.notes.push(Note::Info(format!(
            "reading {}: {names}",
            counted(read.len() as u64, "archive")
        )));
    }
    Ok(())
}

/// Refuses archives that lack shards or images which the data set states.
fn read_whole(tree: &mut Tree, archives: &[Entry], request: Request<'_>) -> Result<(), IndexError> {
    let mut n_stated = 0;
    let mut problem = None;
    if !request.has_begun(tree) {
        problem = counts::missing_shards(tree, archives, &mut n_stated)?;
    }
    if problem.is_none() || request.is_rescue() {
        tree.read_archives(archives, request.spool, request.progress)?;
        problem = problem.or_else(|| counts::missing_images(tree, n_stated));
    }

    match problem {
        Some(problem) if request.is_rescue() => tree.notes.push(Note::Warning(problem)),
        Some(problem) => return Err(IndexError::MissingShards(problem)),
        None => {}
    }
    Ok(())
}

/// `7.tar` stands for the class 7, as in MNIST, but downloads also number their shards like that.
fn numbered_like_shards(tree: &Tree, selection: &Selection, archives: &[Entry]) -> Option<Note> {
    let is_number = |name: &str| name.parse::<u8>().is_ok();
    let numbered = archives.iter().filter(|entry| {
        is_number(&tree.archive(entry).name.folder) && entry.folder().parent() == Some(&selection.folder)
    });
    numbered.clone().nth(1)?;
    if tree.entries.iter().any(|entry| entry.name() == counts::N_SHARDS) {
        return None;
    }

    let names = some_of(numbered.map(|entry| tree.archive(entry).path.display()));
    Some(Note::Warning(format!(
        "each of the archives {names} counts as a class; if they are shards, put shard- before their names"
    )))
}

/// Beside a folder of images, `train.parquet` and `test.parquet` are tables about them.
fn take_parquet_for_metadata(tree: &mut Tree) {
    let is_parquet = |entry: &Entry| match entry.kind {
        Kind::Archive(number) => tree.archives[number as usize].name.format == Format::Parquet,
        _ => false,
    };
    if !tree.entries.iter().any(is_parquet) {
        return;
    }

    let is_in_part = |entry: &&Entry| entry.folder().iter().any(|name| PartName::parse(name).is_some());
    let images = tree.entries.iter().filter(|entry| entry.kind.is_image());
    let mut outside_parts = images.filter(|entry| !is_in_part(entry));
    if outside_parts.nth(MAX_PREVIEWS).is_some() {
        let tables = tree
            .entries
            .extract_if(.., |entry| is_parquet(entry))
            .collect_vec();
        leave_out(tree, tables, "parquet files beside image files are not read");
    }
}

/// Leaves out the archives whose images are there in another form, too.
fn without_surplus(tree: &mut Tree, selection: &Selection, archives: Vec<Entry>) -> Vec<Entry> {
    let is_held_out =
        |class: &OsStr| PartName::parse(class).is_some_and(|name| name.is_plain() && name.is_held_out());
    let is_selected = |entry: &&Entry| {
        selection
            .classify(&entry.path)
            .is_some_and(|(class, _)| !is_held_out(class))
    };
    let images = tree
        .entries
        .iter()
        .filter(|entry| entry.kind.is_image())
        .filter(is_selected);
    if images.clone().nth(MAX_PREVIEWS).is_some() {
        leave_out(tree, archives, "archives beside image files are not read");
        return Vec::new();
    }

    let unpacked: BTreeSet<&Path> = images.flat_map(|image| image.folder().ancestors()).collect();
    let mut best = BTreeMap::new();
    for archive in archives.iter().map(|entry| tree.archive(entry)) {
        let format = best
            .entry((archive.path.parent(), &archive.name.stem))
            .or_insert(archive.name.format);
        *format = archive.name.format.min(*format);
    }
    let best_of_all = best.values().copied().min();

    let is_needed = |entry: &Entry| {
        let archive = tree.archive(entry);
        let format = archive.name.format;
        let is_unpacked = entry.folder().ends_with(&archive.name.stem) && unpacked.contains(entry.folder());
        // img2dataset writes a table without images beside each shard.
        let is_metadata = format == Format::Parquet && best_of_all < Some(Format::Parquet);
        format == best[&(archive.path.parent(), &archive.name.stem)] && !is_unpacked && !is_metadata
    };

    let (needed, surplus): (Vec<_>, Vec<_>) = archives.into_iter().partition(is_needed);
    leave_out(
        tree,
        surplus,
        "these are taken for copies or descriptions of what lies beside them",
    );
    needed
}

fn leave_out(tree: &mut Tree, archives: Vec<Entry>, why: &str) {
    if archives.is_empty() {
        return;
    }

    let names = some_of(archives.iter().map(|entry| tree.archive(entry).path.display()));
    let advice = "to use one, name it with another --data";
    tree.notes
        .push(Note::Warning(format!("{why}: {names}; {advice}")));

    for mut entry in archives {
        // It leaves the folder that it stood for.
        let name = entry.name().to_owned();
        if !tree.archive(&entry).name.folder.is_empty() {
            entry.path.pop();
        }
        entry.path.set_file_name(name);
        entry.kind = Kind::Other;
        tree.entries.push(entry);
    }
}
