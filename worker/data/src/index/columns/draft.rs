//! An index under construction, and how it is written as columns.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{self, BufWriter, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use super::section::{Numbers, Texts, starts};
use super::{CHECKSUM, FolderTimes, IndexColumns, MAGIC};

const HASHED_AT_ONCE: usize = 1 << 16;

/// The data of future [`IndexColumns`]. Root and folders belong to cached indices, shards to packs.
#[derive(Default)]
pub(crate) struct IndexDraft {
    pub(crate) root: PathBuf,
    /// Start of the walk, in nanoseconds since 1970.
    pub(crate) walked_at: u64,
    /// What the walk left out, as sentences for people.
    pub(crate) notes: Vec<String>,
    /// The sorted files of each class. Images without class folders belong to one class without a name.
    pub(crate) classes: BTreeMap<String, Vec<DraftFile>>,
    /// Each folder, relative to the root, with its times before it was read.
    pub(crate) folders: Vec<(PathBuf, FolderTimes)>,
    /// First sample of each shard.
    pub(crate) shards: Vec<u64>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DraftFile {
    /// Path relative to the class folder.
    pub(crate) below: OsString,
    pub(crate) size: u64,
}

impl IndexDraft {
    pub(crate) fn finish(self) -> IndexColumns {
        let fingerprint = self.fingerprint().expect("a hasher accepts all bytes");
        let mut out = [&MAGIC[..], &[0; 32], &fingerprint, &self.walked_at.to_le_bytes()].concat();
        let sections = self.into_sections();
        out.extend(Numbers::encode(sections.iter().map(|bytes| bytes.len() as u64)));
        sections.into_iter().for_each(|section| out.extend(section));
        let checksum = blake3::hash(&out[CHECKSUM.end..]);
        out[CHECKSUM].copy_from_slice(checksum.as_bytes());
        IndexColumns::parse(out.into()).expect("what was just written is sound")
    }

    /// See [`Index::facts`](crate::Index::facts). The hash must never change, because runs store it.
    fn fingerprint(&self) -> io::Result<[u8; 32]> {
        let mut hasher = BufWriter::with_capacity(HASHED_AT_ONCE, blake3::Hasher::new());
        let mut text = |parts: &[&[u8]]| {
            let length: u64 = parts.iter().map(|part| part.len() as u64).sum();
            hasher.write_all(&length.to_le_bytes())?;
            parts.iter().try_for_each(|part| hasher.write_all(part))
        };
        self.classes
            .keys()
            .try_for_each(|name| text(&[name.as_bytes()]))?;
        for (class, (name, files)) in (0u32..).zip(&self.classes) {
            for file in files {
                text(&[name.as_bytes(), b"/", file.below.as_bytes()])?;
                text(&[&class.to_le_bytes()])?;
                text(&[&file.size.to_le_bytes()])?;
            }
        }
        Ok(hasher.into_inner()?.finalize().into())
    }

    fn into_sections(self) -> [Vec<u8>; super::SECTIONS] {
        let mut root = vec![self.root.as_os_str().as_bytes()];
        root.extend(self.notes.iter().map(String::as_bytes));
        let firsts = starts(self.classes.values().map(|files| files.len() as u64));
        let files = self.classes.values().flatten();
        let stamps = self.folders.iter().flat_map(|(_, times)| times.concat());
        [
            root.join(&0),
            Texts::encode(self.classes.keys().map(String::as_bytes)),
            Numbers::encode(firsts.take(self.classes.len())),
            Numbers::encode(starts(files.clone().map(|file| file.size))),
            Texts::encode(files.map(|file| file.below.as_bytes())),
            Texts::encode(self.folders.iter().map(|(path, _)| path.as_os_str().as_bytes())),
            stamps.flat_map(i64::to_le_bytes).collect(),
            Numbers::encode(self.shards),
        ]
    }
}
