//! The held-out images of evaluations: where they are, and whether their classes are those of the training
//! images.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use itertools::Itertools;
use m2t_bucket::{BucketUrl, data_paths};
use m2t_common::recipe::{EvaluationMode, LinearHead, Recipe};
use m2t_labels::part_name::held_out_among;

pub use super::held_out_error::{HeldOutError, require_labels};
use super::inventory::Inventory;
use super::matching::Matching;
use super::{About, Index, Opener, few_labels, run_lists};
use crate::base::FileKind;
use crate::base::cache::Cache;
use crate::base::error::IndexError;
use crate::names::archive_name::ArchiveName;
use crate::names::lists;
use crate::names::location::Location;
use crate::storage::volume::Volume;

/// Default of `run.evaluate_on`. If this folder does not exist, other usual names are tried.
const DEFAULT: &str = "../val";

/// Which labelled images judge a run that evaluates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Judges {
    /// Those of `run.evaluate_on`, which have the classes of the training images.
    Apart,
    /// The training images themselves.
    Within,
    /// The training images have no classes, or none of those of `run.evaluate_on`, so these classify each other.
    FewApart,
    /// The training images have no classes as a whole, so the few that have one classify each other.
    FewWithin,
}

impl Judges {
    /// Returns those that `recipe` asks for. They may not exist.
    pub fn of(recipe: &Recipe, train: &Index) -> Self {
        let is_folded = recipe.training.linear.is_none() && recipe.run.folds > 0;
        let are_few = is_folded && !few_labels::has_classes(train);
        match (are_few, recipe.run.evaluates_within_data()) {
            (false, false) => Self::Apart,
            (false, true) => Self::Within,
            (true, false) => Self::FewApart,
            (true, true) => Self::FewWithin,
        }
    }

    /// Returns those that apply once [`Self::open`] has found the `labelled` images.
    pub fn with(self, recipe: &Recipe, train: &Index, labelled: &Index) -> Self {
        match self {
            Self::Apart if is_benchmark(recipe, train, labelled) => Self::FewApart,
            _ => self,
        }
    }

    /// Returns `None` if the training images lack the labels that are needed, which pretraining can do without. Leaves out
    /// the files that arrived after the run began, unless a listed image is missing or has changed.
    pub fn open(self, recipe: &Recipe, train: &Index, cache: &Cache) -> Result<Option<Index>, HeldOutError> {
        let name = run_lists::held_out_inventory_name(&train.facts(), recipe);
        let lists = train.about.lists.as_ref();
        if let Some(inventory) = lists.and_then(|folder| Inventory::read(&folder.join(name))) {
            let opener = Opener::new(cache).within(&inventory.paths);
            // A folder that the search prefers may have arrived.
            let places = inventory
                .places
                .iter()
                .map(|place| relative_to(train.root(), place));
            let found = is_default(recipe).then(|| data_paths::join(&places.collect_vec()));
            let places = found.map(Some).into_iter().chain([None]);
            for (place, opener) in places.cartesian_product([opener, opener.only_adding()]) {
                match self.open_with(recipe, train, opener, place) {
                    Ok(Some(index)) if index.facts().fingerprint == inventory.fingerprint => {
                        return Ok(Some(index));
                    }
                    Err(error @ HeldOutError::Index(IndexError::Store(_))) => return Err(error),
                    _ => {}
                }
            }
        }

        self.open_with(recipe, train, Opener::new(cache), None)
    }

    /// Searches for the images unless their `place` is given.
    fn open_with(
        self,
        recipe: &Recipe,
        train: &Index,
        opener: Opener<'_>,
        place: Option<PathBuf>,
    ) -> Result<Option<Index>, HeldOutError> {
        let opener = opener.without(&train.about.annotations);
        let evaluate_on = &test_sets(recipe)[0];
        let with_others = |first| of_all_paths(first, train, evaluate_on, opener);
        let is_pretraining = recipe.training.linear.is_none();

        // The order of the arms matters: only the first two need no classes in `train`.
        match self {
            Self::FewWithin => Ok(Some(few_labels::open_within(train, opener)?).filter(Index::has_labels)),
            Self::FewApart => {
                let place = place.map_or_else(|| with_others(labelled_folder(train, evaluate_on)), Ok)?;
                let labelled = opener.held_out().open(&place)?.labelled();
                require_labels(&labelled)?;
                Ok(Some(labelled))
            }
            _ if !train.has_labels() && is_pretraining => Ok(None),
            _ if !train.has_labels() => Err(HeldOutError::NoLabels(train.root().to_owned())),
            Self::Within if is_pretraining => Ok(Some(train.labelled())),
            Self::Within => Err(HeldOutError::TrainedOn(train.root().to_owned())),
            Self::Apart => {
                let place = place.map_or_else(|| with_others(folder(train, evaluate_on)), Ok)?;
                let held_out = opener.held_out().with_masks_like(train).open(&place)?.labelled();
                if is_benchmark(recipe, train, &held_out) {
                    return Ok(Some(held_out));
                }
                let matching = Matching::new(train, &held_out);
                if !opener.is_within_run() {
                    matching.refuse_shift()?;
                }
                matching.checked().map(Some)
            }
        }
    }
}

/// Opens the held-out images with which a run on `train` evaluates its encoders. Returns `None` if the recipe
/// turns evaluations off. Pretraining on images without labels has none either, unless it cross-validates on others.
pub fn of_run(recipe: &Recipe, train: &Index, cache: &Cache) -> Result<Option<Index>, HeldOutError> {
    match recipe.run.evaluate {
        EvaluationMode::Off => Ok(None),
        _ => Judges::of(recipe, train).open(recipe, train, cache),
    }
}

/// Returns the places of the sets that get an accuracy each. Only a linear evaluation can have several.
pub fn test_sets(recipe: &Recipe) -> Vec<PathBuf> {
    match recipe.training.linear {
        Some(_) => Location::paths_of(&recipe.run.evaluate_on),
        None => vec![recipe.run.evaluate_on.clone()],
    }
}

/// Opens the [`test_sets`] after the first, which [`of_run`] opens.
pub fn further(recipe: &Recipe, train: &Index, cache: &Cache) -> Result<Vec<Index>, HeldOutError> {
    let places = test_sets(recipe).into_iter().skip(1);
    places
        .map(|place| test_set(&folder(train, &place)?, train, cache))
        .collect()
}

/// Opens the validation split beside `train`, if a grid of heads is tested on other images and so can choose its head on those.
pub fn validation(recipe: &Recipe, train: &Index, cache: &Cache) -> Result<Option<Index>, HeldOutError> {
    let is_grid = recipe.training.linear.as_ref().is_some_and(LinearHead::is_grid);
    if !is_grid || is_default(recipe) {
        return Ok(None);
    }

    let found = match usual_path(train)?.map(|place| test_set(&place, train, cache)) {
        Some(Ok(found)) if !found.is_test_split() => found,
        Some(Err(error @ HeldOutError::Index(IndexError::Store(_)))) => return Err(error),
        _ => return Ok(None),
    };
    let mut tested = further(recipe, train, cache)?;
    tested.extend(of_run(recipe, train, cache)?);
    let is_tested = tested
        .iter()
        .any(|set| set.roots() == found.roots() || set.facts() == found.facts());
    Ok((!is_tested).then_some(found))
}

/// Like [`validation`], but `None` only if the recipe needs no such split.
pub fn choosing(recipe: &Recipe, train: &Index, cache: &Cache) -> Result<Option<Index>, HeldOutError> {
    let is_grid = recipe.training.linear.as_ref().is_some_and(LinearHead::is_grid);
    if !is_grid || recipe.training.kept_out > 0 {
        return Ok(None);
    }
    let missing = || HeldOutError::NoValidation(train.root().to_owned());
    validation(recipe, train, cache)?.ok_or_else(missing).map(Some)
}

/// Opens labelled images on which a classifier of the classes of `train` is tested.
pub fn test_set(place: &Path, train: &Index, cache: &Cache) -> Result<Index, HeldOutError> {
    let held_out = Opener::new(cache).held_out().open(place)?.labelled();
    let matching = Matching::new(train, &held_out);
    matching.refuse_shift()?;
    matching.checked()
}

/// Opens the images on which an online probe is tested. It learns the labels of `train`, so no part of that can serve.
pub fn of_online_probe(recipe: &Recipe, train: &Index, cache: &Cache) -> Result<Option<Index>, HeldOutError> {
    if recipe.run.evaluates_within_data() {
        return Err(HeldOutError::TrainedOn(train.root().to_owned()));
    }
    if !few_labels::has_classes(train) {
        return Ok(None);
    }
    Judges::Apart.open(recipe, train, cache)
}

/// Whether the recipe leaves it to m2t to find the held-out images.
pub fn is_default(recipe: &Recipe) -> bool {
    recipe.run.evaluate_on == Path::new(DEFAULT)
}

/// Whether a pretraining names labelled images that share no class with `train`, whose folders may only be its sources.
fn is_benchmark(recipe: &Recipe, train: &Index, labelled: &Index) -> bool {
    let is_named = recipe.training.linear.is_none() && !is_default(recipe);
    is_named && labelled.has_labels() && !Matching::new(train, labelled).shares_a_class()
}

/// Like [`folder`], for a `train` without labels. By default it also finds a folder that is called `labelled`.
fn labelled_folder(train: &Index, evaluate_on: &Path) -> Result<PathBuf, HeldOutError> {
    let found = folder(train, evaluate_on);
    if found.is_err() && evaluate_on == Path::new(DEFAULT) {
        for name in few_labels::LABELLED {
            let beside = train.root().with_file_name(name);
            if beside != train.root() && Location::exists(&beside, &train.about.cache)? {
                return Ok(beside);
            }
        }
    }

    found
}

/// Whether the recipe gives a bucket's address for the held-out images.
pub fn is_named_in_bucket(recipe: &Recipe) -> bool {
    BucketUrl::is_meant(&recipe.run.evaluate_on)
}

/// Opens the images beside `train` that runs hold out by default.
pub fn beside(train: &Index, cache: &Cache) -> Result<Index, HeldOutError> {
    require_labels(train)?;
    let usual = Path::new(DEFAULT);
    let opener = Opener::new(cache).without(&train.about.annotations);
    let place = of_all_paths(folder(train, usual), train, usual, opener)?;
    Ok(opener.held_out().open(&place)?.labelled())
}

/// Adds the held-out images of each path of `train` to the `first` ones, and returns them as one path.
fn of_all_paths(
    first: Result<PathBuf, HeldOutError>,
    train: &Index,
    evaluate_on: &Path,
    opener: Opener<'_>,
) -> Result<PathBuf, HeldOutError> {
    let is_missing = matches!(first, Err(HeldOutError::Missing(_)));
    if first.is_err() && !is_missing {
        return first;
    }

    // Like folders, `val.txt` takes precedence over `test.txt`.
    let named = &train.about.held_out_lists;
    if let Some(best) = named.first().filter(|_| evaluate_on == Path::new(DEFAULT)) {
        let alike = named
            .iter()
            .filter(|list| lists::part_of(list) == lists::part_of(best));
        return Ok(data_paths::join(&alike.cloned().collect_vec()));
    }

    let mut paths = Vec::from_iter(first.as_ref().ok().cloned());
    let is_listed = paths.first().is_some_and(|path| lists::is_list(path));
    for (part, location) in train.about.parts.iter().zip(&train.about.locations) {
        // A list that selects from a data set may have its own held-out list.
        if location.is_narrowed && is_listed {
            continue;
        }

        let named = place_of(evaluate_on, part);
        if evaluate_on == Path::new(DEFAULT) {
            if let Some(path) = usual_path_of(part, train)?
                && !paths.contains(&path)
                && can_join(&path, train, opener.for_path(paths.len()))?
            {
                paths.push(path);
            }
        } else if Location::exists(&named, &train.about.cache)? {
            paths.push(named);
        }
    }

    let paths = paths
        .into_iter()
        .unique()
        .flat_map(|path| as_named(path, train))
        .collect_vec();
    data_paths::join_any(&paths).map_or(first, Ok)
}

/// Warns of held-out images that would make the others unusable.
fn can_join(path: &Path, train: &Index, opener: Opener<'_>) -> Result<bool, IndexError> {
    let problem = match opener.held_out().open(path) {
        Err(error @ (IndexError::Bucket(_) | IndexError::Store(_))) => return Err(error),
        // The other paths may have the rest.
        Err(IndexError::MissingShards(_)) => return Ok(true),
        Err(error) => error.to_string(),
        Ok(images) => match Matching::new(train, &images).unknown().first() {
            Some(class) if train.has_labels() => format!("no training image has the class {class}"),
            _ => return Ok(true),
        },
    };

    tracing::warn!("evaluations leave out {}: {problem}", path.display());
    Ok(false)
}

/// If the data names single images of the held-out `folder`, returns their list or themselves in its place.
fn as_named(folder: PathBuf, train: &Index) -> Vec<PathBuf> {
    let mut parts = train.about.parts.iter().chain([&train.about]);
    let part = parts.find(|part| part.held_out.as_ref() == Some(&folder));
    match part.map(|part| &part.locations[0]) {
        Some(Location { list: Some(list), .. }) => vec![list.clone()],
        Some(Location { files, top, .. }) if !files.is_empty() => {
            files.iter().map(|file| top.join(file)).collect()
        }
        _ => vec![folder],
    }
}

/// Returns where the images are that runs on `train` hold out by default. They are never among those of `train`.
pub fn usual_path(train: &Index) -> Result<Option<PathBuf>, IndexError> {
    match train.about.held_out_lists.first() {
        Some(list) => Ok(Some(list.clone())),
        None => usual_path_of(&train.about, train),
    }
}

/// `part` is all of `train`, or one of its paths.
fn usual_path_of(part: &About, train: &Index) -> Result<Option<PathBuf>, IndexError> {
    let given = &train.about.locations;
    let mut found = Vec::from_iter(part.held_out.clone());
    let name = part.root.file_name().unwrap_or_default();
    found.extend(named_beside(&part.locations[0].volume, &part.root, name)?);
    for location in &part.locations {
        found.extend(named_beside(
            &location.volume,
            &location.path(),
            &location.name(),
        )?);
    }

    let own_lists = part
        .locations
        .iter()
        .filter_map(|location| location.list.as_deref());
    // A list may select from a folder of its own name, or from another. But `test.txt` does not displace a folder `val`.
    let of_folder = found.first().and_then(|folder| lists::part_of(folder));
    let (preferred, others): (Vec<_>, Vec<_>) = own_lists
        .filter_map(lists::held_out_beside)
        .partition(|list| of_folder.is_none() || lists::part_of(list) <= of_folder);

    let is_given = |location: &Location| {
        given
            .iter()
            .any(|given| !given.is_narrowed && is_same(given, location))
    };
    for path in [preferred, found, others].concat() {
        match Location::resolve(&path, &train.about.cache) {
            Ok(locations) if !locations.iter().any(is_given) => return Ok(Some(path)),
            Err(error @ (IndexError::Bucket(_) | IndexError::Store(_))) => return Err(error),
            _ => {}
        }
    }
    Ok(None)
}

/// Returns [`usual_path`] and the further held-out parts beside it, such as `test` beside `val`.
pub fn all_paths(train: &Index) -> Result<Vec<PathBuf>, IndexError> {
    let parts = std::iter::once(&train.about).chain(&train.about.parts);
    let paths: Vec<PathBuf> = parts
        .map(|part| all_paths_of(part, train))
        .flatten_ok()
        .try_collect()?;
    let named = train.about.held_out_lists.iter().cloned();
    Ok(named.chain(paths).unique().collect())
}

fn all_paths_of(part: &About, train: &Index) -> Result<Vec<PathBuf>, IndexError> {
    let Some(usual) = usual_path_of(part, train)? else {
        return Ok(Vec::new());
    };

    let mut names = folders_beside(&part.locations[0].volume, &usual)?;
    // A volume does not list the folders within an archive.
    if Opener::new(&train.about.cache)
        .held_out()
        .open(&usual.with_file_name("test"))
        .is_ok()
    {
        names.push("test".into());
    }

    let own = part.root.file_name().unwrap_or_default();
    let mut paths = vec![usual.clone()];
    loop {
        names.retain(|name| !paths.contains(&usual.with_file_name(name)));
        match held_out_among(names.iter(), own) {
            Some(name) => paths.push(usual.with_file_name(name)),
            None => return Ok(paths),
        }
    }
}

/// Two lists may divide the images of one folder.
fn is_same(one: &Location, other: &Location) -> bool {
    match (&one.list, &other.list) {
        (Some(one), Some(other)) => lists::identity(one) == lists::identity(other),
        _ => identity(one) == identity(other),
    }
}

/// Equal for two spellings of one location.
fn identity(location: &Location) -> (Option<PathBuf>, Vec<OsString>, PathBuf) {
    let folder = location.volume.canonical(&location.folder).ok();
    (folder, location.archives.clone(), location.inner.clone())
}

/// Finds the folder or archive `evaluate_on`, which is relative to the images of `train`.
fn folder(train: &Index, evaluate_on: &Path) -> Result<PathBuf, HeldOutError> {
    let named = place_of(evaluate_on, &train.about);
    if evaluate_on == Path::new(DEFAULT) {
        return match usual_path(train)? {
            Some(path) => Ok(path),
            None if Location::exists(&named, &train.about.cache).is_ok_and(|exists| exists) => {
                Err(HeldOutError::TrainedOn(named))
            }
            None => Err(HeldOutError::Missing(named)),
        };
    }

    if Location::exists(&named, &train.about.cache)? {
        Ok(named)
    } else {
        Err(HeldOutError::Missing(named))
    }
}

/// `evaluate_on` is relative to the folder of the images, or else to their list.
fn place_of(evaluate_on: &Path, train: &About) -> PathBuf {
    let named = relative_to(&train.root, evaluate_on);
    let list = train
        .locations
        .first()
        .and_then(|location| location.list.as_deref());
    let Some(list) = list.filter(|_| evaluate_on != Path::new(DEFAULT) && !named.exists()) else {
        return named;
    };

    let places = [m2t_system::folder_of(list), list].map(|base| relative_to(base, evaluate_on));
    places.into_iter().find(|place| place.exists()).unwrap_or(named)
}

/// `..` refers to the path of `folder` as given, even if that is a symbolic link.
fn relative_to(mut folder: &Path, mut path: &Path) -> PathBuf {
    if BucketUrl::is_meant(path) {
        return path.to_owned();
    }
    while let Ok(below) = path.strip_prefix("..")
        && let Some(parent) = folder.parent()
    {
        path = below;
        folder = parent;
    }
    folder.join(path)
}

/// Finds the folder or the archives beside `train` that hold out images for a training part called `name`.
pub(super) fn named_beside(
    volume: &Volume,
    train: &Path,
    name: &OsStr,
) -> Result<Option<PathBuf>, IndexError> {
    let found = held_out_among(folders_beside(volume, train)?.into_iter(), name);
    Ok(train.parent().zip(found).map(|(parent, name)| parent.join(name)))
}

/// An archive counts as the folder that it stands for.
fn folders_beside(volume: &Volume, path: &Path) -> Result<Vec<OsString>, IndexError> {
    let Some(parent) = path.parent() else {
        return Ok(Vec::new());
    };

    let folder_name = |(name, kind): (OsString, FileKind)| match kind {
        FileKind::Folder => Some(name),
        _ => ArchiveName::parse(&name).map(|archive| OsString::from(archive.folder)),
    };
    let folders = volume.names_nearby(parent)?.into_iter().filter_map(folder_name);
    Ok(folders.collect())
}

#[cfg(test)]
mod tests;
