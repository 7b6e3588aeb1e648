//! Opens an index: from a pack, from the cache, or by listing. Only this module chooses a [`Source`].

use std::path::{Path, PathBuf};
use std::sync::Arc;

use itertools::Itertools;
use m2t_bucket::BucketUrl;
use m2t_common::note::Note;
use m2t_system::parallel;

use super::cache::Key;
use super::combine::Rule;
use super::reduced::ReducedCopies;
use super::scan::{self, Request, Scanned};
use super::source::{BucketSource, FolderSource, PackSource, PlacesSource, Source};
use super::{About, EntryRef, Index, IndexColumns, IndexOrigin, shards};
use crate::base::cache::Cache;
use crate::base::error::IndexError;
use crate::base::file_names::shell_word;
use crate::names::PathSet;
use crate::names::archive_name::ArchiveName;
use crate::names::layout::{Purpose, Selection};
use crate::names::left_out::LeftOut;
use crate::names::location::{Location, below};
use crate::names::tree::{Progress, Spool, Tree};
use crate::storage::bucket::{Block, RemoteFile};

const MIB: u64 = 1 << 20;

/// How an index is opened.
#[derive(Clone, Copy)]
pub struct Opener<'a> {
    cache: &'a Cache,
    /// Whether folders are walked even if the cache has their index.
    is_anew: bool,
    /// For each location, the only paths that count. Empty if all do.
    known: &'a [PathSet],
    /// Where the user says that the annotations are.
    annotations: &'a [PathBuf],
    rule: Rule<'a>,
    request: Request<'a>,
}

impl<'a> Opener<'a> {
    /// Opens training images.
    pub fn new(cache: &'a Cache) -> Self {
        let request = Request {
            takes_masks: false,
            purpose: Purpose::Training,
            spool: None,
            progress: &|_, _| {},
        };
        Self {
            cache,
            is_anew: false,
            known: &[],
            annotations: &[],
            rule: Rule::default(),
            request,
        }
    }

    /// Walks folders again, because the cache may not notice files that were overwritten in place.
    pub fn anew(self) -> Self {
        Self {
            is_anew: true,
            ..self
        }
    }

    /// Of the parts of a data set, opens the held-out one.
    pub fn held_out(mut self) -> Self {
        self.request.purpose = Purpose::HeldOut;
        self
    }

    /// Opens every image, whatever part it belongs to. The folders at the top are the classes.
    pub fn all_parts(mut self) -> Self {
        self.request.purpose = Purpose::All;
        self
    }

    /// Merges a list such as `val.txt` with the other paths, instead of holding it out.
    pub fn all_lists(mut self) -> Self {
        self.rule.takes_all_lists = true;
        self
    }

    /// Takes the paths of `--val`. If there are any, a list such as `val.txt` is held out only if it is among them.
    pub fn tested_on(mut self, val: &'a [PathBuf]) -> Self {
        self.rule.val = val;
        self
    }

    /// Lets no list of paths select or remove images, because a stored run may have begun so.
    pub(super) fn only_adding(mut self) -> Self {
        self.rule.only_adds = true;
        self
    }

    /// Whether the images are those that a run has recorded.
    pub(super) fn is_within_run(self) -> bool {
        !self.known.is_empty()
    }

    /// Leaves out the masks at these paths, which are absolute.
    pub fn without(self, annotations: &'a [PathBuf]) -> Self {
        Self { annotations, ..self }
    }

    pub fn with_progress(mut self, progress: Progress<'a>) -> Self {
        self.request.progress = progress;
        self
    }

    /// Leaves out neither masks nor held-out lists, so that a run's listing can select from all images.
    pub(super) fn unfiltered(mut self) -> Self {
        self.request.takes_masks = true;
        self.all_lists().only_adding().without(&[])
    }

    /// Takes masks for images if `train` does, so that both have the same classes.
    pub(super) fn with_masks_like(mut self, train: &Index) -> Self {
        self.request.takes_masks = train.about.takes_masks;
        self
    }

    pub(super) fn within(self, known: &'a [PathSet]) -> Self {
        Self { known, ..self }
    }

    /// Returns the opener for one of several paths, with the files that the run knows there.
    pub(super) fn for_path(self, number: usize) -> Self {
        self.within(self.known.get(number..).unwrap_or_default())
    }

    /// Converts the archives that cannot be read in place.
    pub(crate) fn with_spool(mut self, spool: Spool<'a>) -> Self {
        self.request.spool = Some(spool);
        self
    }

    /// Returns the cached index of `data` if nothing has changed. Otherwise lists the data and caches the result. A
    /// pack contains its own index.
    pub fn open(self, data: &Path) -> Result<Index, IndexError> {
        let mut paths = Location::paths_of(data);
        let held_out = match self.request.purpose {
            Purpose::Training => self.rule.take_held_out_lists(&mut paths),
            Purpose::HeldOut | Purpose::All => Vec::new(),
        };
        let locations = Location::resolve_paths(paths, self.cache, self.known)?;

        let subsets = locations
            .first()
            .map(|first| first.subsets.clone())
            .unwrap_or_default();
        let parts = self
            .open_each(&locations)
            .map_err(|error| match subsets.first() {
                Some(subset) => subset.without_images(error),
                None => error,
            })?;
        let mut index = self.rule.combine(&parts).selected_by(&subsets)?;

        // The faults of a held-out list are reported when an evaluation opens it.
        for list in held_out.iter().filter(|_| !self.rule.only_adds) {
            if let Ok(images) = self.held_out().within(&[]).open(list) {
                index = self.rule.leave_out(index, &images)?;
            }
        }
        if let Some(joined) = m2t_bucket::data_paths::join_any(&held_out) {
            let about = Arc::make_mut(&mut index.about);
            let note = format!("the held-out images are left out: {}", joined.display());
            about.notes.push(Note::Info(note));
            about.held_out_lists = held_out;
        }

        if self.cache.is_wanted
            && let Some(cost) = describe_cost(&index)
        {
            Arc::make_mut(&mut index.about).notes.push(cost);
        }

        for Location { volume, folder, .. } in &index.about.locations {
            if let Some(remote) = volume.remote(folder) {
                remote.forget_downloads();
                remote.publish_claim();
            }
        }
        Ok(index)
    }

    /// Returns the samples of a listing as they are, if each is the file `CLASS/PATH` in `folder` and has its listed size.
    pub(super) fn open_as_listed(self, folder: &Path, listed: IndexColumns) -> Option<Index> {
        let location = Location::resolve(folder, self.cache)
            .ok()?
            .into_iter()
            .exactly_one()
            .ok()?;
        let is_there = |entry: EntryRef<'_>| {
            let size = location.volume.size(&folder.join(entry.path())).ok();
            (size == Some(entry.size)).then_some(()).ok_or(())
        };
        parallel::io(listed.entries(), is_there).ok()?;

        let mut index = self.of_columns(location, listed, IndexOrigin::Kept);
        // No walk has taken these files, so an inventory of them must not hide any others.
        Arc::make_mut(&mut index.about).paths.clear();
        Some(index)
    }

    /// A set of shards may be spread over the `locations`.
    fn open_each(self, locations: &[Location]) -> Result<Vec<Index>, IndexError> {
        let mut archives: Arc<[PathBuf]> = Arc::default();
        let mut parts = Vec::new();
        for location in locations {
            let mut location = location.clone().with_annotations(self.annotations);
            let mut part = self.open_one(location.clone());
            if matches!(part, Err(IndexError::MissingShards(_))) && locations.len() > 1 {
                if archives.is_empty() {
                    archives = archives_at(locations)?;
                }
                location.other_archives = Arc::clone(&archives);
                part = self.open_one(location);
            }
            parts.push(part?);
        }
        Ok(parts)
    }

    fn open_one(self, location: Location) -> Result<Index, IndexError> {
        if let Some(remote) = location.volume.remote(&location.folder)
            && location.archives.is_empty()
        {
            remote.list_all(&location.folder)?;
        }

        let mut key = Key::of(&location, self.request).map_err(|_| IndexError::Missing(location.path()))?;
        let mut kept = self.cache.find(&key);
        if let Some(known) = &location.known
            && kept.as_ref().is_none_or(|columns| columns.known != *known)
        {
            key = key.within(known);
            kept = self.cache.find(&key);
        }
        if let Some(columns) = kept.filter(|columns| !self.is_anew || columns.has_only_archives()) {
            return Ok(self.of_columns(location, columns, IndexOrigin::Kept));
        }

        let listed = scan::scan(&location, self.request);
        let mut draft = match listed.map_err(|error| offer_pack(error, &location))? {
            Scanned::Pack(selection, paths) => return self.of_pack(location, selection, paths),
            Scanned::Files(draft, _) => draft,
        };
        draft.root.clone_from(&key.folder);
        let walked = draft.finish();
        let (columns, not_kept) = self.cache.keep_or_return(&key, walked);
        Ok(self.of_columns(location, columns, IndexOrigin::Walked { not_kept }))
    }

    pub(super) fn of_columns(self, location: Location, columns: IndexColumns, origin: IndexOrigin) -> Index {
        let columns = Arc::new(columns);
        let mut about = self.about(location, columns.part(), columns.held_out(), origin);
        about.notes.extend(columns.notes());
        about.paths.push(columns.known.clone());

        let Location { volume, folder, .. } = &about.locations[0];
        let source: Arc<dyn Source> = match columns.has_places() {
            has_places if volume.remote(folder).is_some() => Arc::new(BucketSource {
                volume: volume.clone(),
                folder: if has_places { folder } else { &about.root }.clone(),
                columns: Arc::clone(&columns),
            }),
            true => Arc::new(PlacesSource {
                folder: folder.clone(),
                columns: Arc::clone(&columns),
            }),
            false => Arc::new(FolderSource {
                root: about.root.clone(),
                columns: Arc::clone(&columns),
            }),
        };
        Index::new(columns, source, about)
    }

    fn of_pack(self, location: Location, selection: Selection, paths: PathSet) -> Result<Index, IndexError> {
        let mut about = self.about(
            location,
            &selection.folder,
            selection.held_out.as_deref(),
            IndexOrigin::Packed,
        );
        about.notes.extend(selection.notes);
        about.paths.push(paths);

        let (columns, shards) = shards::open(&about.locations[0].volume, &about.root)?;
        let columns = Arc::new(columns);
        let source = PackSource {
            root: about.root.clone(),
            columns: Arc::clone(&columns),
            shards,
        };
        Ok(Index::new(columns, Arc::new(source), about))
    }

    fn about(self, location: Location, part: &Path, held_out: Option<&Path>, origin: IndexOrigin) -> About {
        let root = below(&location.top, part);
        let mut notes = Vec::new();
        if part != location.inner {
            let is_part = part
                .iter()
                .any(|name| m2t_labels::part_name::PartName::parse(name).is_some());
            let holds = if is_part {
                "the parts of a data set"
            } else {
                "its images further down"
            };
            notes.push(Note::Info(format!(
                "{} holds {holds}; using {}",
                location.path().display(),
                root.display()
            )));
        }

        About {
            root,
            origin,
            held_out: held_out.map(|held_out| location.top.join(held_out)),
            held_out_lists: Vec::new(),
            all_classes: None,
            locations: vec![location],
            paths: Vec::new(),
            lists: None,
            annotations: self.annotations.to_vec(),
            parts: Vec::new(),
            cache: self.cache.clone(),
            takes_masks: self.request.takes_masks,
            purpose: self.request.purpose,
            notes,
        }
    }
}

impl Index {
    /// Whether `data` may name anything. Buckets are not asked; opening them says what is wrong.
    pub fn exists(data: &Path) -> bool {
        let paths = m2t_bucket::data_paths::split(data);
        paths.iter().any(BucketUrl::is_meant) || Location::exists(data, &Cache::none()).unwrap_or(true)
    }

    /// Lists the data again, for what they hold besides the samples. A pack holds nothing else.
    pub fn left_out(&self) -> Result<LeftOut, IndexError> {
        let request = Request {
            takes_masks: self.about.takes_masks,
            purpose: self.about.purpose,
            spool: None,
            progress: &|_, _| {},
        };

        let mut all = LeftOut::default();
        for location in &self.about.locations {
            if let Scanned::Files(_, left_out) = scan::scan(location, request)? {
                all.append(left_out);
            }
        }
        Ok(all)
    }

    /// Returns the command that packs these data into a folder whose name has this `ending`.
    pub(crate) fn pack_command(&self, ending: &str) -> String {
        let paths = self.about.locations.iter().map(packed_path).collect_vec();
        let to = name_of_pack(&self.about.locations[0], ending);
        pack_command(&m2t_bucket::data_paths::join(&paths), &to)
    }

    pub(super) fn new(columns: Arc<IndexColumns>, source: Arc<dyn Source>, about: About) -> Self {
        Self {
            reduced: Arc::new(ReducedCopies::of(Arc::clone(&columns))),
            columns,
            source,
            about: Arc::new(about),
            parts: Arc::default(),
            contents: Arc::default(),
            picked: None,
        }
    }
}

fn archives_at(locations: &[Location]) -> Result<Arc<[PathBuf]>, IndexError> {
    let mut paths = Vec::new();
    for location in locations {
        let tree = Tree::list(location)?;
        paths.extend(
            tree.archives
                .iter()
                .map(|archive| tree.folder.join(&archive.path)),
        );
    }
    Ok(paths.into())
}

/// Tells people whether their data fit into the cache, and what it costs if they do not. `None` for data on a disk.
fn describe_cost(index: &Index) -> Option<Note> {
    let files = index.objects();
    let blocks = files.iter().flat_map(RemoteFile::blocks);
    let needed: u64 = blocks.map(Block::size_on_disk).sum();

    let all = amount(needed as f64);
    Some(match files.first()?.cache_or_reason() {
        Ok(cache) if needed <= cache.limit() => Note::Info(format!(
            "the cache {} keeps all {all} from the bucket",
            cache.folder.display()
        )),
        Ok(cache) => Note::Warning(format!(
            "the cache {} holds {} of the {all} in the bucket, {}; to avoid that, set M2T_CACHE_SIZE to at least \
             {}MiB, and M2T_CACHE to a folder with that much room",
            cache.folder.display(),
            amount(cache.limit() as f64),
            describe_downloads(index, 1.0 - cache.limit() as f64 / needed as f64),
            needed.div_ceil(MIB)
        )),
        Err(reason) => Note::Warning(format!(
            "{reason}, {}; set M2T_CACHE to a folder with room for {all}",
            describe_downloads(index, 1.0)
        )),
    })
}

/// `share` is the part of the data that the cache cannot hold.
fn describe_downloads(index: &Index, share: f64) -> String {
    let bytes = amount(share * index.columns.n_bytes(0..index.n_samples()) as f64);
    let n_requests = (share * index.n_samples() as f64).ceil();
    format!("so each epoch downloads about {bytes} again, in {n_requests} requests")
}

fn amount(bytes: f64) -> String {
    let units = ["KiB", "MiB", "GiB", "TiB"];
    let power = (bytes.max(1.0).log2() as usize / 10).clamp(1, units.len());
    format!("{:.1} {}", bytes / 1024_f64.powi(power as i32), units[power - 1])
}

/// Adds the command that converts `location` to an error that asks for it.
fn offer_pack(mut error: IndexError, location: &Location) -> IndexError {
    if let IndexError::NeedsPack { command, .. } = &mut error {
        *command = pack_command(&packed_path(location), &name_of_pack(location, "pack"));
    }
    error
}

fn pack_command(data: &Path, to: &Path) -> String {
    format!("m2t data pack {} {}", shell_word(data), shell_word(to))
}

/// Returns the path with which `location` is packed.
fn packed_path(location: &Location) -> PathBuf {
    match !location.is_archive() && !location.archives.is_empty() {
        true => location.folder.clone(),
        false => location.path(),
    }
}

/// Proposes a folder for the pack: in the current folder, unless that belongs to the data.
fn name_of_pack(location: &Location, ending: &str) -> PathBuf {
    let folder = location.volume.canonical(&location.folder).unwrap_or_default();
    let archive = location
        .archives
        .first()
        .and_then(|name| ArchiveName::parse(name));
    let name = archive.map(|name| name.folder).filter(|name| !name.is_empty());
    let name = name.unwrap_or_else(|| {
        folder
            .file_name()
            .unwrap_or("data".as_ref())
            .to_string_lossy()
            .into_owned()
    });

    let pack = format!("{name}-{ending}");
    let is_inside = std::env::current_dir().is_ok_and(|current| current.starts_with(&folder));
    match is_inside && location.archives.is_empty() {
        true => folder.with_file_name(pack),
        false => pack.into(),
    }
}
