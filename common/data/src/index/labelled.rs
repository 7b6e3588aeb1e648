//! The images from which a classifier learns, from class folders and from tables.
//!
//! The rows of a table name images of the *pool*, which are those that the command works on, or else files that open as
//! they are written.

mod namesakes;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};

use itertools::Itertools;
use m2t_bucket::data_paths;
use m2t_common::note::Note;
use m2t_common::recipe::sampler::Sample;
use m2t_common::{counted, some_of};
use m2t_labels::{self as labels, Draw, LabelFile, TableOptions};

use super::given::{GivenImages, files_meant, identity, of_files};
use super::merge::{Member, regroup};
use super::{Index, few_labels};
use crate::base::cache::Cache;
use crate::base::error::IndexError;
use crate::base::limits::read_table;
use crate::names::archive_name::ArchiveName;

pub struct LabelRequest<'a> {
    /// Folders or archives of class folders, and tables.
    pub paths: &'a [PathBuf],
    pub pool: Option<&'a GivenImages>,
    /// Whether the user has said that tables name the pool, so that no other file can be meant.
    pub is_pool_named: bool,
    pub table: &'a TableOptions,
}

#[derive(Debug)]
pub struct LabelledImages {
    pub index: Index,
    /// By sample.
    pub draws: Vec<Draw>,
    /// The classes, in the order in which they were first given. Further labels only add to its end.
    pub class_order: Vec<String>,
    /// Images that a table lists without a class, or with several.
    pub passed_over: Vec<PathBuf>,
    /// The images of the class folders, if there are any.
    pub of_folders: Option<Index>,
    /// What was assumed or skipped in each table.
    pub notes: Vec<(PathBuf, Note)>,
    pub has_table: bool,
}

/// An image that a table can name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    place: PathBuf,
    in_pool: Option<Sample>,
}

/// The labels of all tables so far.
#[derive(Default)]
struct Tables {
    labels: BTreeMap<Candidate, (String, Draw)>,
    /// The classes of the folders, and then those of the tables.
    class_order: Vec<String>,
    passed_over: Vec<PathBuf>,
    notes: Vec<(PathBuf, Note)>,
}

impl LabelledImages {
    /// Returns where each sample is.
    pub fn places(&self) -> Vec<PathBuf> {
        (0..self.index.n_samples())
            .map(|sample| self.index.locate(Sample(sample)))
            .collect()
    }

    pub fn open(request: &LabelRequest<'_>, cache: &Cache) -> Result<Self, IndexError> {
        let (tables, folders): (Vec<_>, Vec<_>) =
            request.paths.iter().cloned().partition(|path| is_table(path));
        let mut read = Tables::default();
        let mut of_folders = None;
        if let Some(data) = data_paths::join_any(&folders) {
            let mut index = few_labels::within(&Index::open(&data, cache)?, cache)?;
            if request.table.skips_multilabel {
                index = without_multilabel(index);
            }
            read.class_order.extend(index.classes().map(str::to_owned));
            of_folders = Some(index);
        }

        for table in &tables {
            read.add(table, request)?;
        }
        let (index, draws) = match &of_folders {
            Some(index) if tables.is_empty() => (index.clone(), HashMap::new()),
            _ => read.join(of_folders.as_ref(), request.pool)?,
        };

        let mut class_order = index.classes().map(str::to_owned).collect_vec();
        let firsts: HashMap<&String, usize> = read.class_order.iter().unique().zip(0..).collect();
        class_order.sort_by_cached_key(|class| firsts.get(class).copied());

        let images = (0..index.n_samples()).map(|sample| identity(&index.locate(Sample(sample))));
        Ok(Self {
            draws: images
                .map(|image| draws.get(&image).copied().unwrap_or(Draw::Given))
                .collect(),
            class_order,
            passed_over: read.passed_over,
            notes: read.notes,
            has_table: !tables.is_empty(),
            index,
            of_folders,
        })
    }
}

/// A pipe, as of a shell's `<(…)`, is a table too.
fn is_table(path: &Path) -> bool {
    let is_archive = path.file_name().and_then(ArchiveName::parse).is_some();
    path.exists() && !path.is_dir() && !is_archive
}

/// Leaves out the files that lie in several class folders. CVAT exports an image with several tags that way.
fn without_multilabel(index: Index) -> Index {
    let all = (0..index.n_samples()).map(Sample);
    let namesakes = all.clone().into_group_map_by(|sample| {
        let entry = index.entry(*sample);
        (entry.below.to_owned(), entry.size)
    });

    let mut by_content: HashMap<_, Vec<Sample>> = HashMap::new();
    for (name, samples) in namesakes.iter().filter(|(_, samples)| samples.len() > 1) {
        for sample in samples {
            let mut bytes = Vec::new();
            if index.read_file(*sample, &mut bytes).is_ok() {
                by_content
                    .entry((name, blake3::hash(&bytes)))
                    .or_default()
                    .push(*sample);
            }
        }
    }
    by_content.retain(|_, samples| samples.len() > 1);
    if by_content.is_empty() {
        return index;
    }

    let note = format!(
        "skipped {} with several classes",
        counted(by_content.len() as u64, "image")
    );
    let skipped: BTreeSet<Sample> = by_content.into_values().flatten().collect();
    index.only(
        all.filter(|sample| !skipped.contains(sample)),
        Note::Warning(note),
    )
}

impl Tables {
    fn add(&mut self, table: &Path, request: &LabelRequest<'_>) -> Result<(), IndexError> {
        let name = &table.display().to_string();
        let bytes = &read_table(table)?;
        let mut file = LabelFile {
            name,
            bytes,
            options: request.table,
        };

        // Options for the columns are meant for the user's own tables.
        let without_columns = TableOptions {
            image_column: None,
            class_column: None,
            ..request.table.clone()
        };
        if labels::is_of_choose(file) {
            file.options = &without_columns;
        }

        let candidates = candidates(table, file, request)?;
        let only = request.pool.and_then(|pool| pool.only.as_ref());
        let root = only
            .and_then(|only| std::path::absolute(only).ok())
            .unwrap_or_default();
        let root = root.file_name().unwrap_or_default().to_string_lossy();
        let labels = labels::parse(file, &root, &candidates.keys().collect()).map_err(IndexError::Table)?;
        if labels.classes.is_empty() {
            let first = labels.missing.first().map_or("", String::as_str);
            return Err(IndexError::Table(format!(
                "no label in {name} matches an image, such as that for {first:?}; name the folder of its images with --pool"
            )));
        }

        if let Some(pool) = request.pool.filter(|_| !request.is_pool_named) {
            let rows = labels.classes.keys().filter_map(|image| {
                Some(namesakes::Matched {
                    written: labels.written.get(image).unwrap_or(image),
                    sample: candidates[image].in_pool?,
                })
            });
            namesakes::check(table, &rows.collect_vec(), pool)?;
        }

        // A class folder from macOS spells its accents differently.
        let mut known = HashMap::new();
        for class in self.class_order.iter().rev() {
            known.extend(labels::spellings(class).map(|spelling| (spelling, class.clone())));
        }
        self.class_order.extend(labels.class_order);

        for (image, class) in labels.classes {
            let class = known.get(&class).cloned().unwrap_or(class);
            let draw = labels.draws.get(&image).copied().unwrap_or(Draw::Given);
            let (earlier, _) = self
                .labels
                .entry(candidates[&image].clone())
                .or_insert((class.clone(), draw));
            if *earlier != class {
                return Err(two_classes(Path::new(&image), [earlier, &class]));
            }
        }
        let passed_over = labels
            .passed_over
            .iter()
            .map(|image| candidates[image].place.clone());
        self.passed_over.extend(passed_over);

        let mut notes = labels.notes.into_iter().map(Note::Info).collect_vec();
        notes.extend(labels.warnings.into_iter().map(Note::Warning));
        if labels.has_foreign_paths {
            let warning =
                "its paths lead to none of the images, so check that its file names mean these and no others";
            notes.push(Note::Warning(warning.to_owned()));
        }
        if !labels.missing.is_empty() {
            let n_missing = counted(labels.missing.len() as u64, "label");
            let names = some_of(labels.missing.iter().map(|name| name.escape_debug()));
            notes.push(Note::Warning(format!(
                "no image was found for {n_missing}: {names}"
            )));
        }
        self.notes
            .extend(notes.into_iter().map(|note| (table.to_owned(), note)));
        Ok(())
    }

    /// Returns all labelled images, and the draws of those of the tables by their [`identity`].
    fn join(
        &self,
        of_folders: Option<&Index>,
        pool: Option<&GivenImages>,
    ) -> Result<(Index, HashMap<PathBuf, Draw>), IndexError> {
        let mut parts = Vec::new();
        let mut members = Vec::new();
        let mut draws = HashMap::new();
        let mut classes = HashMap::new();

        let mut files = Vec::new();
        for (candidate, (class, draw)) in &self.labels {
            let image = identity(&candidate.place);
            draws.insert(image.clone(), *draw);
            match classes.insert(image, class.as_str()) {
                Some(other) if other != class => return Err(two_classes(&candidate.place, [other, class])),
                Some(_) => continue,
                None => {}
            }

            match pool.zip(candidate.in_pool) {
                Some((pool, sample)) => members.push(Member {
                    part: 0,
                    sample,
                    class,
                    below: pool.name(sample),
                }),
                None => files.push(candidate.place.clone()),
            }
        }
        parts.extend(pool.map(|pool| pool.index.clone()));

        if !files.is_empty() {
            let index = of_files(&files)?;
            for sample in (0..index.n_samples()).map(Sample) {
                let below = index.locate(sample);
                members.push(Member {
                    part: parts.len(),
                    sample,
                    class: classes[&identity(&below)],
                    below,
                });
            }
            parts.push(index);
        }

        if let Some(index) = of_folders {
            for (sample, entry) in (0..).map(Sample).zip(index.entries()) {
                let place = index.locate(sample);
                match classes.get(&identity(&place)) {
                    None if entry.class_name.is_empty() => {}
                    None => members.push(Member {
                        part: parts.len(),
                        sample,
                        class: entry.class_name,
                        below: entry.below.to_owned(),
                    }),
                    Some(class) if *class == entry.class_name => {}
                    Some(class) => return Err(two_classes(&place, [entry.class_name, class])),
                }
            }
            parts.push(index.clone());
        }
        Ok((regroup(&parts, members), draws))
    }
}

/// Returns the images that `table` can name, by their names.
fn candidates(
    table: &Path,
    file: LabelFile<'_>,
    request: &LabelRequest<'_>,
) -> Result<BTreeMap<String, Candidate>, IndexError> {
    let mut candidates: BTreeMap<String, Candidate> = BTreeMap::new();
    if let Some(pool) = request.pool {
        for sample in (0..pool.index.n_samples()).map(Sample) {
            candidates.insert(
                pool.name(sample).to_string_lossy().into_owned(),
                Candidate {
                    place: pool.index.locate(sample),
                    in_pool: Some(sample),
                },
            );
        }
    }
    // `m2t choose` writes the paths of its own images, which need not be those of the pool.
    if request.is_pool_named && !labels::is_of_choose(file) {
        return Ok(candidates);
    }

    let written = labels::paths_in(file).map_err(IndexError::Table)?;
    let meant = written
        .into_iter()
        .map(|name| (files_meant(&name, table), name))
        .collect_vec();
    let files = meant.iter().flat_map(|(files, _)| files.clone()).collect_vec();
    let in_pool = request.pool.map(|pool| pool.find(&files)).unwrap_or_default();

    for (mut files, name) in meant {
        let Some(file) = files.first().cloned() else {
            continue;
        };

        // Numbered files are called alike in every folder.
        files.extend(candidates.get(&name).map(|namesake| namesake.place.clone()));
        if files.iter().any(|other| namesakes::differ(&file, other)) {
            if request.is_pool_named {
                continue;
            }
            return Err(IndexError::Table(format!(
                "{name:?} in {} may mean {}; name the folder of its images with --pool",
                table.display(),
                files.iter().map(|file| file.display()).join(" or ")
            )));
        }

        let in_pool = in_pool.get(&identity(&file)).copied();
        candidates
            .entry(name)
            .or_insert(Candidate { place: file, in_pool });
    }
    Ok(candidates)
}

fn two_classes(image: &Path, [one, other]: [&str; 2]) -> IndexError {
    IndexError::Table(format!(
        "the labels give {} the classes {one:?} and {other:?}; an image has one class, so remove the wrong one",
        image.display()
    ))
}

#[cfg(test)]
mod tests;
