//! Selects the files that a pack keeps besides its samples. [`crate::index::pack_annotations`] describes the result.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::io;
use std::path::{Path, PathBuf};

use m2t_common::recipe::AnnotationOptions;
use m2t_common::recipe::sampler::Sample;
use m2t_pictures::formats::is_among;

use super::job::PackError;
use crate::index::pack_annotations::{IMAGES, OPTIONS};
use crate::index::{DraftFile, Index, IndexColumns, IndexDraft, annotated};
use crate::names::tree::{Entry, Kind, Spool, Tree};
use crate::storage::place::Framing;

/// Labels, names of classes and lists of splits. Any other file may be large, and no reader needs it.
const EXTENSIONS: [&str; 7] = ["csv", "json", "names", "txt", "xml", "yaml", "yml"];

pub(super) struct KeptFiles {
    pub(super) columns: IndexColumns,
    trees: Vec<Tree>,
    /// One per row of the columns.
    origins: Vec<Origin>,
}

enum Origin {
    Entry { tree: usize, entry: usize },
    Made(Vec<u8>),
}

impl KeptFiles {
    /// Returns `None` if the data of `index` have no annotations.
    pub(super) fn of(
        index: &Index,
        options: &AnnotationOptions,
        spool: Option<Spool<'_>>,
    ) -> Result<Option<Self>, PackError> {
        let mut trees = Vec::new();
        for (number, location) in index.about.locations.iter().enumerate() {
            let root = index.parts().get(number).unwrap_or(index).root();
            let part = root.strip_prefix(&location.top).unwrap_or(root);
            trees.extend(annotated::annotated_tree(location, options, spool)?.map(|tree| (tree, part)));
        }
        if trees.is_empty() {
            return Ok(None);
        }

        let samples: HashMap<PathBuf, usize> = (0..index.n_samples())
            .map(|sample| index.locate(Sample(sample)))
            .zip(0..)
            .collect();
        let mut images = vec![OsString::new(); index.n_samples() as usize];
        let mut files = Vec::new();
        let mut stored = options.clone();
        stored.paths.clear();
        for (number, (tree, part)) in trees.iter().enumerate() {
            // Several paths may have the same names.
            let folder = PathBuf::from_iter((trees.len() > 1).then(|| number.to_string()));
            let in_pack = |path: &Path| folder.join(below_top(tree, path));
            stored
                .paths
                .extend(tree.annotations.iter().map(|path| in_pack(path)));

            for (place, entry) in tree
                .entries
                .iter()
                .enumerate()
                .filter(|(_, entry)| is_kept(entry))
            {
                let below = in_pack(&entry.path).into_os_string();
                if let Some(sample) = samples.get(&as_located(tree, entry, part)) {
                    images[*sample] = below;
                    continue;
                }

                let size = match entry.place.framing {
                    Framing::File => tree.volume.size(&tree.describe(entry))?,
                    _ => entry.size,
                };
                files.push((
                    DraftFile { below, size },
                    Origin::Entry {
                        tree: number,
                        entry: place,
                    },
                ));
            }
        }

        let options = serde_json::to_vec(&stored).unwrap_or_default();
        for (name, content) in [
            (IMAGES, images.join(OsStr::new("\0")).into_encoded_bytes()),
            (OPTIONS, options),
        ] {
            let size = content.len() as u64;
            files.push((
                DraftFile {
                    below: name.into(),
                    size,
                },
                Origin::Made(content),
            ));
        }
        files.sort_by(|one, other| one.0.cmp(&other.0));

        let (files, origins) = files.into_iter().unzip();
        let mut draft = IndexDraft::default();
        draft.classes.insert(String::new(), files);
        Ok(Some(Self {
            columns: draft.finish(),
            trees: trees.into_iter().map(|(tree, _)| tree).collect(),
            origins,
        }))
    }

    pub(super) fn read(&self, Sample(row): Sample) -> Result<Vec<u8>, PackError> {
        let (tree, entry) = match &self.origins[row as usize] {
            Origin::Made(content) => return Ok(content.clone()),
            Origin::Entry { tree, entry } => (&self.trees[*tree], &self.trees[*tree].entries[*entry]),
        };

        let size = self.columns.entry(row).size;
        let source = match tree.read_small(entry, size) {
            Ok(bytes) if bytes.len() as u64 == size => return Ok(bytes),
            Ok(_) => io::Error::other("its size has changed"),
            Err(error) => io::Error::other(error),
        };
        let path = tree.describe(entry);
        Err(PackError::Read { path, source })
    }
}

fn is_kept(entry: &Entry) -> bool {
    match entry.kind {
        Kind::Image | Kind::Labelled(_) | Kind::Mask | Kind::Label | Kind::Table => true,
        Kind::Other => is_among(entry.path.extension().unwrap_or_default(), &EXTENSIONS),
        _ => false,
    }
}

/// Returns `path` relative to the deepest folder that has both the data and the annotations that were named outside them.
fn below_top(tree: &Tree, path: &Path) -> PathBuf {
    let outside = || tree.annotations.iter().filter(|named| named.is_absolute());
    let has_all = |folder: &&Path| outside().all(|named| named.starts_with(folder) && named != folder);
    let top = tree.absolute_top.ancestors().find(has_all);

    let path = tree.absolute_top.join(path);
    path.strip_prefix(top.unwrap_or("/".as_ref()))
        .unwrap_or(&path)
        .to_owned()
}

/// Returns what [`Index::locate`] gives for `entry`, if it is a sample of an index of the folder `part`.
fn as_located(tree: &Tree, entry: &Entry, part: &Path) -> PathBuf {
    match entry.path.strip_prefix(part) {
        Ok(below) if entry.place.framing != Framing::File => tree.describe(entry).with_file_name(below),
        _ if entry.place.framing != Framing::File => PathBuf::new(),
        _ => tree.describe(entry),
    }
}
