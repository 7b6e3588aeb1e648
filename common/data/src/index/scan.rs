//! Scans a location for the draft of its index: the samples with their classes and places.
//!
//! ```text
//!  tree of names ─► layout selects ─► archives among the selected? ─ no ─► labels ─► sizes ─► sorted rows
//!                        ▲                        │ yes
//!                        └──── their members ◄────┘
//! ```

mod archives;
mod counts;
mod notes;
mod rows;

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use itertools::Itertools;
use m2t_common::note::Note;
use m2t_common::protocol::machine::ListingProgress;
use m2t_labels::class_list::ClassList;
use m2t_system::parallel;

use super::{IndexDraft, pack_annotations};
use crate::base::error::IndexError;
use crate::base::file_names::ARROW;
use crate::base::limits::MAX_LOOSE_IMAGE;
use crate::names::PathSet;
use crate::names::annotations::masks;
use crate::names::archive_name::Format;
use crate::names::bundled_labels::{self, LABELS_NOTE};
use crate::names::layout::{Purpose, Selection, some_of};
use crate::names::left_out::LeftOut;
use crate::names::location::{Location, below};
use crate::names::tree::{Entry, Kind, Progress, Spool, Tree};
use crate::storage::place::Framing;
use notes::{describe_classes, doubt_classes};

pub(super) use notes::{LATE_NOTE, describe_late};
pub(crate) use rows::{Row, Rows};

/// Number of files whose sizes a thread reads before it claims the next ones.
const FILES_A_CLAIM: usize = 256;
/// More archives than this are shards, which are not listed again in search of annotations.
const MAX_ANNOTATED_ARCHIVES: usize = 8;

/// How a location is listed.
#[derive(Clone, Copy)]
pub(crate) struct Request<'a> {
    /// Whether masks count as images, and missing shards do not matter. Only a run that has begun asks for that.
    pub(crate) takes_masks: bool,
    pub(crate) purpose: Purpose,
    /// Without one, archives that cannot be read in place are refused.
    pub(crate) spool: Option<Spool<'a>>,
    pub(crate) progress: Progress<'a>,
}

pub(crate) enum Scanned {
    Files(Box<IndexDraft>, LeftOut),
    /// The selected folder is a pack, which has an index of its own.
    Pack(Selection, PathSet),
}

impl Request<'_> {
    /// A run that has begun follows its listing, whatever is missing.
    fn has_begun(self, tree: &Tree) -> bool {
        tree.known.is_some() || self.takes_masks
    }

    fn is_rescue(self) -> bool {
        self.spool.is_some_and(|spool| spool.skips_damaged)
    }
}

pub(crate) fn scan(location: &Location, request: Request<'_>) -> Result<Scanned, IndexError> {
    // Taken before anything is read, so that changes during the walk are detected.
    let began = SystemTime::now().duration_since(UNIX_EPOCH);

    let mut tree = Tree::list(location)?;
    let mut selection = Selection::all_of(location, request.purpose);
    archives::select_and_read(&mut tree, &mut selection, request)?;

    let paths = PathSet::of(std::mem::take(&mut tree.paths));
    // Held-out images are counted when they are opened.
    let is_held_out = |path: &Path| {
        selection
            .held_out
            .as_ref()
            .is_some_and(|part| path.starts_with(part))
    };
    tree.late.retain(|path| !is_held_out(path));
    tree.notes.extend(describe_late(&tree.late));
    tree.notes.extend(masks::describe(&tree));

    let is_selected_pack = |entry: &Entry| entry.kind == Kind::Pack && entry.path == selection.folder;
    if tree.entries.iter().any(is_selected_pack) {
        return Ok(Scanned::Pack(selection, paths));
    }

    refuse_unreadable(&mut tree, &selection)?;
    // A table of labels may name the images of a pool by any of their paths.
    if request.purpose != Purpose::All {
        tree.leave_out_aliases(&selection);
    }
    match location.list.as_ref().filter(|_| !tree.classes.is_empty()) {
        Some(list) => tree.notes.push(Note::Info(format!(
            "{LABELS_NOTE}are those in {}",
            list.display()
        ))),
        None => bundled_labels::apply(&mut tree, &selection)?,
    }
    let left_out = LeftOut::of(&tree, &selection);

    tree.entries.retain(|entry| selection.contains(&entry.path));
    require_images(&tree, &selection, &left_out)?;
    let without_images = folders_without_images(&tree, &selection)?;
    tree.entries.retain(|entry| entry.kind.is_image());
    read_sizes(&mut tree)?;
    if !request.has_begun(&tree) {
        require_readable(&tree, &selection, &left_out)?;
    }
    let mut draft = take_images(&mut tree, &selection)?;

    draft.walked_at = began.map_or(0, |now| u64::try_from(now.as_nanos()).unwrap_or(u64::MAX));
    draft.notes = [selection.notes.clone(), tree.notes, draft.notes, left_out.notes()].concat();
    draft.notes.extend(without_images);
    if request.purpose != Purpose::All {
        let is_guess = selection.folder != location.inner || !tree.archives.is_empty();
        if is_guess {
            draft.notes.extend(describe_classes(&draft));
        }
        draft.notes.extend(doubt_classes(&draft));
    }

    draft.known = paths;
    draft.folders = tree.stamps;
    draft.held_out = selection.held_out.unwrap_or_default();
    Ok(Scanned::Files(Box::new(draft), left_out))
}

/// Lists all splits of a location, and marks their masks. With a `spool`, it also reads compressed archives.
pub(super) fn whole_tree(location: &Location, spool: Option<Spool<'_>>) -> Result<Tree, IndexError> {
    let mut tree = Tree::list(location)?;
    // A conversion takes only the images of a table.
    let has_tables = tree
        .archives
        .iter()
        .any(|archive| archive.name.format == Format::Parquet);
    let request = Request {
        takes_masks: false,
        purpose: Purpose::All,
        spool: spool.filter(|_| !has_tables),
        progress: &|_, _| {},
    };
    let mut selection = Selection::all_of(location, request.purpose);

    if tree.archives.len() <= MAX_ANNOTATED_ARCHIVES {
        // A scan refuses the unreadable archives that a run needs. The others may be anything.
        let read = archives::select_and_read(&mut tree, &mut selection, request);
        if let Err(error @ IndexError::Store(_)) = read {
            return Err(error);
        }
    }

    tree.entries.retain(|entry| selection.contains(&entry.path));
    pack_annotations::expand(&mut tree)?;
    masks::mark(&mut tree)?;
    Ok(tree)
}

/// Returns the draft of a tree that has only images.
pub(super) fn draft_of(location: &Location, mut tree: Tree) -> Result<IndexDraft, IndexError> {
    read_sizes(&mut tree)?;
    take_images(&mut tree, &Selection::all_of(location, Purpose::All))
}

/// The entries of `tree` must be selected images with their sizes.
fn take_images(tree: &mut Tree, selection: &Selection) -> Result<IndexDraft, IndexError> {
    if let Some(remote) = tree.volume.remote(&tree.folder) {
        remote.forget_downloads();
    }

    let mut draft = Rows::of_tree(tree, selection)?.into_draft();
    if draft.holders.is_empty() {
        draft.places = Vec::new();
    }
    draft.part.clone_from(&selection.folder);

    draft.legend = std::mem::take(&mut tree.legend);
    if draft.legend.is_empty() && !tree.classes.is_empty() {
        let labels = draft.classes.keys().filter(|class| !class.is_empty());
        draft.legend = ClassList::legend_of_numbers(labels.map(String::as_str));
    }
    Ok(draft)
}

fn refuse_unreadable(tree: &mut Tree, selection: &Selection) -> Result<(), IndexError> {
    for entry in &tree.entries {
        if let Kind::Unreadable(number) = entry.kind
            && selection.contains(&entry.path)
        {
            return Err(tree.errors.swap_remove(number as usize));
        }
    }
    Ok(())
}

/// The entries of `tree` must be selected images with their sizes.
fn require_readable(tree: &Tree, selection: &Selection, left_out: &LeftOut) -> Result<(), IndexError> {
    if let Some(link) = left_out.lost_link(&selection.path(), tree) {
        return Err(IndexError::BrokenLinks(selection.path().join(link)));
    }
    match tree.entries.iter().find(|image| image.size > MAX_LOOSE_IMAGE) {
        Some(image) => Err(IndexError::LargeImage {
            path: tree.folder.join(&image.path),
            limit: MAX_LOOSE_IMAGE,
        }),
        None => Ok(()),
    }
}

/// The error says what was found instead.
fn require_images(tree: &Tree, selection: &Selection, left_out: &LeftOut) -> Result<(), IndexError> {
    if tree.entries.iter().any(|entry| entry.kind.is_image()) {
        return Ok(());
    }

    let root = selection.path();
    if !left_out.packs.is_empty() {
        let candidates = some_of(
            left_out
                .packs
                .iter()
                .map(|pack| root.join(pack).display().to_string()),
        );
        return Err(IndexError::Ambiguous { root, candidates });
    }
    if left_out
        .files
        .iter()
        .any(|file| file.extension() == Some(ARROW.as_ref()))
    {
        return Err(IndexError::arrow(root));
    }

    let notes = [&selection.notes[..], &tree.notes, &left_out.notes()].concat();
    let found = notes.iter().map(|note| format!("; {note}")).collect();
    Err(IndexError::NoImage { root, found })
}

/// Names the folders beside the classes that hold other files only. Refuses an empty one, which is a class that is
/// still being copied or has lost its images.
fn folders_without_images(tree: &Tree, selection: &Selection) -> Result<Option<Note>, IndexError> {
    let mut folders = BTreeSet::new();
    let mut with_files = BTreeSet::new();
    let mut with_images = BTreeSet::new();
    let mut with_masks = BTreeSet::new();
    for entry in &tree.entries {
        let Some((class, _)) = selection.classify(&entry.path) else {
            continue;
        };
        match entry.kind {
            Kind::Folder if entry.folder() == selection.folder => folders.insert(entry.name()),
            Kind::Folder => false,
            Kind::Image | Kind::Labelled(_) => with_images.insert(class),
            Kind::Mask => with_masks.insert(class),
            _ => with_files.insert(class),
        };
    }

    let are_classes = !with_images.contains(OsStr::new("")) && tree.classes.is_empty();
    // A run that has begun notices lost images by its fingerprint, and can do without the masks that a folder had.
    if !are_classes || tree.known.is_some() || selection.purpose == Purpose::All {
        return Ok(None);
    }

    // The masks have a note of their own.
    folders.retain(|name| !with_masks.contains(name));
    let without_images = folders.difference(&with_images).collect_vec();
    if let Some(empty) = without_images.iter().find(|name| !with_files.contains(**name)) {
        return Err(IndexError::EmptyClass(below(&selection.path(), empty.as_ref())));
    }
    if without_images.is_empty() {
        return Ok(None);
    }

    let names = some_of(without_images.iter().map(|name| name.display()));
    let note = Note::Info(format!(
        "these folders hold no images, so they are not classes: {names}"
    ));
    Ok(Some(note))
}

fn read_sizes(tree: &mut Tree) -> Result<(), IndexError> {
    let folder = &tree.folder;
    let volume = &tree.volume;
    parallel::io(tree.entries.chunks_mut(FILES_A_CLAIM), |entries| {
        for entry in entries {
            if entry.place.framing == Framing::File {
                entry.size = volume.size(&folder.join(&entry.path))?;
                ListingProgress::add_examined(1);
            }
        }
        Ok::<_, IndexError>(())
    })?;
    Ok(())
}
