//! The binary form of an index, identical in memory and on disk: columns instead of one object per file.
//!
//! ```text
//! magic, version, BLAKE3 of the rest, fingerprint, time of the walk, section lengths; then the sections:
//!   root                              path of the data folder and notes of the walk, separated by zero bytes
//!   class names, first sample of each class
//!   starts                            sample i is at starts[i]..starts[i + 1] of all files laid end to end
//!   paths                             relative to the class folder
//!   folders, stamps                   cached index: each folder or archive that was read, and its times then
//!   shards                            pack: the first sample of each shard
//! unless it is that of a pack without one:
//!   legend                            the name of each label, if the data states its labels' numbers
//! unless it is a pack's, also:
//!   names                             the selected folder, the held-out one, and two paths for each holder
//!   places                            where each sample lies, if it is not the file CLASS/PATH
//!   known                             the hash of every path that the walk has taken
//! ```
//! Numbers are little-endian with 64 bits. A text table consists of the end of each text, followed by the
//! texts. An image of ImageNet takes 46 bytes. Starts are stored instead of sizes, because a pack lays its
//! files end to end: there they are also the files' positions.
//!
//! [`IndexColumns::parse`] validates all columns, so that the accessors work for every sample.

mod draft;
mod section;

use std::ffi::OsStr;
use std::fmt;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use bytes::{Buf, Bytes};
use m2t_common::note::Note;
use m2t_common::protocol::machine::DatasetInfo;
use m2t_labels::class_list::ClassList;

use crate::base::Times;
use crate::names::PathSet;
use crate::storage::place::{Framing, Place};
use section::{Numbers, Texts, take};

pub(crate) use draft::{DraftFile, IndexDraft};

/// Each ends with the version of the layout. Packs have version 1, or 2 with a legend, which must stay readable. Version 4 is only cached.
const MAGIC_OF_PACKS: [u8; 16] = *b"m2tindex\x01\0\0\0\0\0\0\0";
const MAGIC_OF_PACKS_WITH_LEGEND: [u8; 16] = *b"m2tindex\x02\0\0\0\0\0\0\0";
const MAGIC: [u8; 16] = *b"m2tindex\x04\0\0\0\0\0\0\0";
const CHECKSUM: Range<usize> = 16..48;
const SECTIONS_OF_PACKS: usize = 8;
const SECTIONS: usize = 12;
/// The header up to the lengths of the sections.
const HEADER: usize = CHECKSUM.end + 32 + 8;
/// The texts in `names` before those of the holders.
const N_FOLDER_NAMES: usize = 2;

/// A validated index in its binary form. The columns are slices of `bytes`.
pub(crate) struct IndexColumns {
    /// Memory of this process, or a mapped file that all processes of the machine share.
    pub(crate) bytes: Bytes,
    pub(crate) fingerprint: blake3::Hash,
    /// Start of the walk, in nanoseconds since 1970; 0 if no folder was walked.
    pub(super) walked_at: u64,
    root: Bytes,
    classes: Texts,
    firsts: Numbers,
    starts: Numbers,
    paths: Texts,
    folders: Texts,
    stamps: Bytes,
    shards: Numbers,
    legend: Texts,
    names: Texts,
    places: Bytes,
    pub(super) known: PathSet,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryRef<'a> {
    pub class: u32,
    pub class_name: &'a str,
    /// Path relative to the class folder.
    pub below: &'a Path,
    pub size: u64,
}

impl EntryRef<'_> {
    /// The key by which an index is sorted.
    pub(super) fn order(&self) -> (&str, &OsStr) {
        (self.class_name, self.below.as_os_str())
    }

    /// Path relative to the data folder.
    pub fn path(&self) -> std::path::PathBuf {
        Path::new(self.class_name).join(self.below)
    }
}

impl IndexColumns {
    pub(crate) fn class_list(&self) -> ClassList {
        ClassList::new(&Vec::from_iter(self.classes()), &self.legend())
    }

    /// The error says what is wrong with the bytes.
    pub(crate) fn parse(bytes: Bytes) -> Result<Self, &'static str> {
        let mut rest = bytes.clone();
        let header = take(&mut rest, HEADER as u64).ok_or("it ends within its header")?;
        let n_sections = match header.first_chunk() {
            Some(&MAGIC_OF_PACKS) => SECTIONS_OF_PACKS,
            Some(&MAGIC_OF_PACKS_WITH_LEGEND) => SECTIONS_OF_PACKS + 1,
            Some(&MAGIC) => SECTIONS,
            _ => return Err("it is not an index of this version of m2t"),
        };

        let mut lengths = take(&mut rest, 8 * n_sections as u64).ok_or("it ends within its header")?;
        let mut sections = [const { Bytes::new() }; SECTIONS];
        for section in &mut sections[..n_sections] {
            *section = take(&mut rest, lengths.get_u64_le()).ok_or("it is truncated")?;
        }

        if !rest.is_empty() {
            return Err("it has extra bytes at its end");
        }
        if blake3::hash(&bytes[CHECKSUM.end..]) != header[CHECKSUM] {
            return Err("its checksum does not match");
        }

        let columns = Self::of_sections(bytes, sections).filter(Self::is_consistent);
        columns.ok_or("its columns contradict each other")
    }

    fn of_sections(bytes: Bytes, sections: [Bytes; SECTIONS]) -> Option<Self> {
        let [
            root,
            classes,
            firsts,
            starts,
            paths,
            folders,
            stamps,
            shards,
            legend,
            names,
            places,
            known,
        ] = sections;
        let (fingerprint, mut walked_at) = bytes[CHECKSUM.end..].split_first_chunk()?;

        Some(Self {
            fingerprint: blake3::Hash::from_bytes(*fingerprint),
            walked_at: walked_at.get_u64_le(),
            root,
            classes: Texts::parse(classes)?,
            firsts: Numbers::parse(firsts)?,
            starts: Numbers::parse(starts)?,
            paths: Texts::parse(paths)?,
            folders: Texts::parse(folders)?,
            stamps,
            shards: Numbers::parse(shards)?,
            legend: Texts::parse_optional(legend)?,
            names: Texts::parse_optional(names)?,
            places,
            known: PathSet(known),
            bytes,
        })
    }

    /// Checks everything that the accessors rely on.
    fn is_consistent(&self) -> bool {
        let n_classes = self.classes.len();
        u32::try_from(n_classes).is_ok()
            && (0..n_classes).all(|class| str::from_utf8(self.classes.get(class)).is_ok())
            && self.firsts.len() == n_classes
            && self.firsts.n_at_most(self.n_samples()) == n_classes
            && (self.n_samples() == 0 || self.firsts.get(0) == Some(0))
            && self.starts.len() == self.paths.len() + 1
            && self.starts.get(0) == Some(0)
            && self.shards.n_at_most(self.n_samples()) == self.shards.len()
            && self.shards.get(0).is_none_or(|first| first == 0)
            && self.stamps.len() == self.folders.len() * size_of::<Times>()
            && (!self.has_places() || self.are_places_consistent())
    }

    fn are_places_consistent(&self) -> bool {
        let n_holders = self.names.len().saturating_sub(N_FOLDER_NAMES) / 2;
        let is_held = |bytes| Place::decode(bytes).is_some_and(|place| (place.holder as usize) < n_holders);
        self.places.len() == self.paths.len() * Place::ENCODED
            && self.places.as_chunks().0.iter().all(is_held)
    }

    pub(crate) fn facts(&self) -> DatasetInfo {
        DatasetInfo {
            n_samples: self.n_samples(),
            fingerprint: self.fingerprint.to_string(),
        }
    }

    pub(super) fn root(&self) -> &Path {
        path(self.root.split(|byte| *byte == 0).next().unwrap_or_default())
    }

    pub(super) fn notes(&self) -> impl Iterator<Item = Note> {
        self.root.split(|byte| *byte == 0).skip(1).map(Note::decode)
    }

    /// The selected folder, relative to the top of the listing.
    pub(super) fn part(&self) -> &Path {
        self.name(0)
    }

    /// The held-out folder, relative to the top of the listing.
    pub(super) fn held_out(&self) -> Option<&Path> {
        Some(self.name(1)).filter(|folder| *folder != "")
    }

    pub(crate) fn has_places(&self) -> bool {
        !self.places.is_empty()
    }

    pub(super) fn has_only_archives(&self) -> bool {
        self.has_places() && (0..self.n_samples()).all(|row| self.place(row).framing != Framing::File)
    }

    pub(crate) fn place(&self, sample: u64) -> Place {
        Place::decode(&self.places.as_chunks().0[sample as usize]).expect("as parsed")
    }

    /// See [`Holder`].
    pub(crate) fn holder_file(&self, place: Place) -> &Path {
        self.name(N_FOLDER_NAMES + 2 * place.holder as usize)
    }

    pub(crate) fn holder_name(&self, place: Place) -> &Path {
        self.name(N_FOLDER_NAMES + 2 * place.holder as usize + 1)
    }

    fn name(&self, i: usize) -> &Path {
        path(if i < self.names.len() {
            self.names.get(i)
        } else {
            &[]
        })
    }

    pub(crate) fn n_samples(&self) -> u64 {
        self.paths.len() as u64
    }

    pub(crate) fn classes(&self) -> impl ExactSizeIterator<Item = &str> {
        (0..self.classes.len()).map(|class| str::from_utf8(self.classes.get(class)).expect("as parsed"))
    }

    /// Returns the name of each label; none unless the data states the numbers of its classes.
    pub(crate) fn legend(&self) -> Vec<String> {
        let name = |label| String::from_utf8_lossy(self.legend.get(label)).into_owned();
        (0..self.legend.len()).map(name).collect()
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = EntryRef<'_>> {
        (0..self.n_samples()).map(|sample| self.entry(sample))
    }

    pub(crate) fn entry(&self, sample: u64) -> EntryRef<'_> {
        let class = self.firsts.n_at_most(sample) - 1;
        EntryRef {
            class: class as u32,
            class_name: str::from_utf8(self.classes.get(class)).expect("as parsed"),
            below: path(self.paths.get(sample as usize)),
            size: self.n_bytes(sample..sample + 1),
        }
    }

    /// Total size of the files of these samples.
    pub(crate) fn n_bytes(&self, samples: Range<u64>) -> u64 {
        let start = |sample| self.starts.get(sample as usize).expect("the sample exists");
        start(samples.end) - start(samples.start)
    }

    pub(crate) fn n_shards(&self) -> usize {
        self.shards.len()
    }

    /// Returns the samples of a shard.
    pub(crate) fn shard(&self, shard: usize) -> Range<u64> {
        let first = |shard| self.shards.get(shard).unwrap_or(self.n_samples());
        first(shard)..first(shard + 1)
    }

    /// Returns the shard that contains a sample, if the index has shards.
    pub(crate) fn shard_of(&self, sample: u64) -> Option<usize> {
        self.shards.n_at_most(sample).checked_sub(1)
    }

    /// Each folder or file that the index depends on, with its times before it was read.
    pub(super) fn folders(&self) -> impl ExactSizeIterator<Item = (&Path, Times)> {
        let stamps = self.stamps.chunks_exact(size_of::<Times>());
        stamps.enumerate().map(|(folder, mut stamp)| {
            let mut time = || [stamp.get_i64_le(), stamp.get_i64_le()];
            (path(self.folders.get(folder)), [time(), time()])
        })
    }
}

fn path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

impl fmt::Debug for IndexColumns {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.facts().fmt(f)
    }
}
