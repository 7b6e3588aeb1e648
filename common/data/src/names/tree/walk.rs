//! Walks a folder in parallel: a network file system answers slowly, but many requests at once.

use std::collections::HashSet;
use std::convert::Infallible;
use std::ffi::OsStr;
use std::fs::{self, DirEntry};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use itertools::Itertools;
use m2t_common::counted;
use m2t_common::note::Note;
use m2t_common::protocol::machine::ListingProgress;
use m2t_system::parallel;

use super::{Archive, Entry, Kind, MARK_OF_RUNS, Tree, is_skipped_folder};
use crate::base::error::IndexError;
use crate::base::file_names::{is_hidden, is_pack_index};
use crate::base::limits::MAX_WAYS;
use crate::base::{FileKind, Times, times};
use crate::names::archive_name::ArchiveName;
use crate::names::layout::Selection;
use crate::storage::bucket::Remote;

/// Number of folders whose entries are held twice at a time.
const FOLDERS_AT_ONCE: usize = 256;

/// A folder that is still to be read.
#[derive(Default)]
struct Pending {
    path: PathBuf,
    /// Device and inode of the folders above it, to detect links that lead in a circle.
    ancestors: Vec<(u64, u64)>,
    is_below_link: bool,
}

#[derive(Default)]
struct Content {
    times: Times,
    /// The folder itself, and its files sorted by name.
    entries: Vec<Entry>,
    folders: Vec<Pending>,
    /// The file that makes the folder a pack or a run.
    mark: Option<PathBuf>,
    /// Where the folder really is, if a symbolic link leads to it.
    target: Option<PathBuf>,
}

impl Tree {
    /// Lists everything below the folder. The order does not depend on the threads' timing.
    pub(super) fn walk(&mut self) -> Result<(), IndexError> {
        if let Some(remote) = self.volume.remote(&self.folder) {
            remote.list_all(&self.folder)?;
        }

        let mut pending = vec![Pending::default()];
        while !pending.is_empty() {
            let folders = pending.split_off(pending.len().saturating_sub(FOLDERS_AT_ONCE));
            let read = |folder| Ok::<_, Infallible>(self.read_folder(folder));
            let Ok(contents) = parallel::io(folders.iter(), read);

            for (folder, content) in folders.into_iter().zip(contents) {
                match content {
                    Ok(content) => {
                        if let Some(target) = content.target {
                            self.add_way(target, &folder.path)?;
                        }
                        self.stamps.push((folder.path, content.times));
                        if let Some(mark) = &content.mark {
                            self.admit(mark);
                        }
                        for entry in content.entries {
                            self.add_found(entry);
                        }
                        pending.extend(content.folders);
                    }
                    Err(error) if folder.path == *"" => return Err(error),
                    Err(_) if !self.is_known(&folder.path) => {}
                    Err(error) => {
                        self.stamp(&folder.path);
                        let kind = Kind::Unreadable(self.errors.len() as u32);
                        self.errors.push(error);
                        self.add_found(Entry::on_disk(folder.path, kind));
                    }
                }
            }
        }
        Ok(())
    }

    /// Links between folders can multiply the paths beyond all bounds.
    fn add_way(&mut self, target: PathBuf, path: &Path) -> Result<(), IndexError> {
        let ways = self.linked.entry(target).or_default();
        ways.push(path.to_owned());
        if ways.len() > MAX_WAYS {
            let path = self.folder.join(&ways[0]);
            return Err(IndexError::Links {
                path,
                limit: MAX_WAYS,
            });
        }
        Ok(())
    }

    /// Keeps one of the selected paths of each folder: the one without links, or else the shortest.
    pub(crate) fn leave_out_aliases(&mut self, selection: &Selection) {
        if self.linked.is_empty() {
            return;
        }

        let top = self.folder.join(".").canonicalize().unwrap_or_default();
        let folders = self.entries.iter().filter(|entry| entry.kind == Kind::Folder);
        let listed: HashSet<&Path> = folders.map(|entry| entry.path.as_path()).collect();
        let mut aliases = HashSet::new();
        for (target, ways) in &self.linked {
            let own = target.strip_prefix(&top).ok().filter(|own| listed.contains(own));
            let ways = ways.iter().map(PathBuf::as_path);
            let all = own
                .into_iter()
                .chain(ways.sorted_by_key(|way| (way.iter().count(), *way)));
            aliases.extend(
                all.filter(|way| selection.contains(way))
                    .skip(1)
                    .map(Path::to_owned),
            );
        }

        let Some(first) = aliases.iter().min() else { return };
        self.notes.push(Note::Info(format!(
            "a folder counts once, however many links lead to it; leaving out {}, such as {}",
            counted(aliases.len() as u64, "path"),
            first.display()
        )));
        self.entries
            .retain(|entry| !aliases.contains(&entry.path) && !aliases.contains(entry.folder()));
    }

    pub(super) fn add_found(&mut self, entry: Entry) {
        if !self.admit(&entry.path) {
            if entry.kind.is_image() || ArchiveName::parse(entry.name()).is_some() {
                self.late.push(entry.path);
            }
        } else if entry.kind == Kind::Other
            && let Some(name) = ArchiveName::parse(entry.name())
        {
            let path = entry.path.clone();
            self.add_archive(entry, Archive { path, name, level: 1 });
        } else {
            self.entries.push(entry);
        }
    }

    fn read_folder(&self, folder: &Pending) -> Result<Content, IndexError> {
        let at = self.folder.join(&folder.path);
        if let Some(remote) = self.volume.remote(&at) {
            return self.read_folder_of_bucket(remote, &folder.path);
        }

        let found = fs::metadata(&at).map_err(IndexError::unreadable(&at))?;
        let ancestors = [&folder.ancestors[..], &[(found.dev(), found.ino())]].concat();
        let listed = fs::read_dir(&at).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        let mut listed = listed.map_err(IndexError::unreadable(&at))?;
        listed.sort_by_cached_key(DirEntry::file_name);
        ListingProgress::add_found(listed.len());

        let mark = listed
            .iter()
            .find_map(|entry| self.marked_by(&folder.path, &entry.file_name()));
        let mut content = Content::of(&folder.path, times(&found), mark);
        if content.mark.is_some() {
            return Ok(content);
        }

        let is_linked = folder.is_below_link || at.is_symlink();
        if is_linked {
            content.target = Some(at.canonicalize().map_err(IndexError::unreadable(&at))?);
        }
        for entry in listed {
            let path = folder.path.join(entry.file_name());
            match self.kind_of(&entry, &path, &ancestors) {
                Ok(kind) => content.add(path, kind, &ancestors),
                Err(_) if !self.is_known(&path) => {}
                Err(source) => return Err(IndexError::unreadable(&entry.path())(source)),
            }
        }
        for inner in &mut content.folders {
            inner.is_below_link = is_linked;
        }
        Ok(content)
    }

    fn read_folder_of_bucket(&self, remote: &Remote, folder: &Path) -> Result<Content, IndexError> {
        let at = self.folder.join(folder);
        let listed = remote.names(&at)?;
        let mark = listed.iter().find_map(|(name, _)| self.marked_by(folder, name));
        let mut content = Content::of(folder, remote.stamp(&at)?, mark);
        if content.mark.is_some() {
            return Ok(content);
        }

        if self.known.is_none()
            && let Some(address) = remote.misnamed(&at).iter().find(|address| self.is_data(address))
        {
            return Err(IndexError::Bucket(format!(
                "{address:?} cannot be read, because no file can have a name with an empty part or a part . or ..; \
                 rename or delete this object"
            )));
        }

        for (name, kind) in listed {
            let path = folder.join(name);
            let kind = self.kind_by_name(&path, kind);
            content.add(path, kind, &[]);
        }
        Ok(content)
    }

    /// Whether a file of this name would add to the data set.
    fn is_data(&self, address: &str) -> bool {
        let name = OsStr::new(address.rsplit('/').next().unwrap_or_default());
        match self.kind_by_name(name.as_ref(), FileKind::File) {
            None => false,
            Some(Kind::Other) => ArchiveName::parse(name).is_some() || is_pack_index(name),
            Some(_) => true,
        }
    }

    /// Returns the kind that a file gives to its folder, and the file's path.
    fn marked_by(&self, folder: &Path, name: &OsStr) -> Option<(Kind, PathBuf)> {
        let kind = if name == MARK_OF_RUNS {
            Kind::SkippedFolder
        } else if is_pack_index(name) {
            Kind::Pack
        } else {
            return None;
        };

        // A mark that arrives later does not hide a folder of the run's images.
        let mark = folder.join(name);
        (self.is_known(&mark) || !self.is_known(folder)).then_some((kind, mark))
    }

    /// Returns `None` for a hidden file.
    fn kind_of(&self, entry: &DirEntry, path: &Path, ancestors: &[(u64, u64)]) -> io::Result<Option<Kind>> {
        // Most file systems return the type together with the name. Only a link needs another request.
        let file_type = entry.file_type()?;
        let name = path.file_name().unwrap_or_default();
        let mut is_folder = file_type.is_dir();
        if file_type.is_symlink() && !is_hidden(name) {
            match fs::metadata(entry.path()) {
                Ok(target) if !ancestors.contains(&(target.dev(), target.ino())) => {
                    is_folder = target.is_dir();
                }
                Err(error) if !leads_nowhere(&error) => return Err(error),
                _ => return Ok(Some(Kind::BrokenLink)),
            }
        }

        let found = if is_folder {
            FileKind::Folder
        } else {
            FileKind::File
        };
        Ok(self.kind_by_name(path, found))
    }

    /// Returns `None` for a hidden file.
    fn kind_by_name(&self, path: &Path, found: FileKind) -> Option<Kind> {
        let name = path.file_name().unwrap_or_default();
        match found {
            FileKind::Folder if is_skipped_folder(name) => Some(Kind::SkippedFolder),
            FileKind::Folder => Some(Kind::Folder),
            _ if is_hidden(name) => None,
            _ => Some(Kind::of_file(path)),
        }
    }
}

impl Content {
    fn of(folder: &Path, times: Times, mark: Option<(Kind, PathBuf)>) -> Self {
        let (own_kind, mark) = mark.unzip();
        Self {
            mark,
            times,
            target: None,
            entries: vec![Entry::on_disk(
                folder.to_owned(),
                own_kind.unwrap_or(Kind::Folder),
            )],
            folders: Vec::new(),
        }
    }

    fn add(&mut self, path: PathBuf, kind: Option<Kind>, ancestors: &[(u64, u64)]) {
        match kind {
            Some(Kind::Folder) => self.folders.push(Pending {
                path,
                ancestors: ancestors.to_vec(),
                is_below_link: false,
            }),
            Some(kind) => self.entries.push(Entry::on_disk(path, kind)),
            None => {}
        }
    }
}

/// Whether a symbolic link has no target, or refers to itself. Other errors may be temporary.
fn leads_nowhere(error: &io::Error) -> bool {
    let circular = rustix::io::Errno::LOOP.raw_os_error();
    error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(circular)
}
