//! The preflight check: whether this machine has the run's data set.
//!
//! Every machine offers the run its lists of images and its annotations (see `lists`). By the run's listing, a machine with
//! other data reports *where* the two differ.

use std::path::Path;
use std::sync::mpsc::channel;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use m2t_common::Recipe;
use m2t_common::recipe::EvaluationMode;
use m2t_data::annotated::{Record, Sampled};
use m2t_data::decode::DecodeRules;
use m2t_data::index::IndexOrigin;
use m2t_data::run_lists::{self, BoundData};
use m2t_data::{Cache, Index, IndexError, Note, Opener, SharedListings, Versions, held_out, listing, survey};
use m2t_machine::survey::difference;

use super::lists::Lists;
use super::local_copy::LocalCopy;
use crate::supervisor::{DataCopy, PreflightResult, RunFolders, SpoolFolders};

/// How long a run that has begun waits for the survey of the images. A slow disk only makes its messages come later.
const SURVEY_PATIENCE: Duration = Duration::from_secs(1);

/// What the last check has listed in buckets. Trainers use it, and do not list them again.
static LISTINGS: Mutex<Option<SharedListings>> = Mutex::new(None);

struct OpenedData {
    copy: Option<DataCopy>,
    index: Index,
    held_out: Option<Index>,
}

/// Returns what the data folder contains. `spool` is `None` if this machine shares the output folder.
pub(super) fn run_preflight(
    folders: &RunFolders,
    spool: Option<SpoolFolders>,
    copy: Option<&LocalCopy>,
    lists: &Lists,
) -> anyhow::Result<PreflightResult> {
    *LISTINGS.lock().unwrap_or_else(PoisonError::into_inner) = Some(SharedListings::begin());
    let cache = Cache::usual();
    let opened = open(folders, copy, lists, &cache);
    // Those of `m2t train` serve one check. Any later one, also after a restart, must see what the store has then.
    cache.discard_inherited_listings();
    let OpenedData {
        copy,
        index,
        held_out,
    } = opened?;

    report_index(&index, folders.data_at(copy.as_ref()), lists);
    if let Some(held_out) = &held_out {
        report_index(held_out, held_out.root(), lists);
    }
    if held_out.is_none() && folders.recipe.run.evaluate != EvaluationMode::Off {
        tracing::warn!("the images have no classes, so the run does not evaluate its encoders");
    }

    let info = index.facts();
    let bound = folders.bound.as_ref().filter(|&bound| *bound != info);
    let difference = bound.map(|bound| difference(&index, &lists.folder, bound));
    let versions = Versions::of(&index, held_out.as_ref(), &folders.output);
    if difference.is_none() {
        match (&spool, &folders.bound) {
            (Some(_), _) => {}
            (None, None) => versions.record()?,
            (None, Some(_)) => versions.verify_and_extend()?,
        }
        match folders.bound {
            Some(_) => report_images(index, Recipe::clone(&folders.recipe)),
            None => require_suitable(&index, &folders.recipe)?,
        }
    }

    Ok(PreflightResult {
        copy,
        info,
        difference,
        versions: versions.digests().to_vec(),
        spool,
    })
}

/// Returns the training images and the held-out ones.
fn open(
    folders: &RunFolders,
    copy: Option<&LocalCopy>,
    lists: &Lists,
    cache: &Cache,
) -> anyhow::Result<OpenedData> {
    // A new run uses what is in the folder now. The cached index may not notice files that were overwritten.
    let opener = match folders.bound {
        None => Opener::new(cache).anew(),
        Some(_) => Opener::new(cache),
    };
    if let Some(info) = &folders.bound {
        lists.fetch(&run_lists::inventory_name(info));
        lists.fetch(&run_lists::listing_name(info));
    }

    let bound = folders.bound.as_ref().map(|info| BoundData {
        info,
        lists: &lists.folder,
    });
    let read = |path: &Path| Ok(opener.open_for_run(path, &folders.recipe, bound)?);
    let (copy, index) = match copy {
        Some(copy) => copy.choose(folders, cache, read)?,
        None => (None, read(&folders.data)?),
    };

    let index = index.with_lists(&lists.folder);
    let held_out = if bound.is_none_or(|bound| *bound.info == index.facts()) {
        // A listing is named after its fingerprint, so all offers of one name are equal.
        let listing = run_lists::listing_name(&index.facts());
        if bound.is_none() || !lists.folder.join(&listing).exists() {
            lists.offer(&listing, &listing::encode(&index));
        }
        lists.offer(
            &run_lists::inventory_name(&index.facts()),
            &run_lists::inventory(&index, &index),
        );
        record_annotations(&folders.recipe, folders.data_at(copy.as_ref()), &index, lists)?;
        open_held_out(&folders.recipe, &index, lists, cache)?
    } else {
        held_out::of_run(&folders.recipe, &index, cache)?
    };
    Ok(OpenedData {
        copy,
        index,
        held_out,
    })
}

fn open_held_out(
    recipe: &Recipe,
    train: &Index,
    lists: &Lists,
    cache: &Cache,
) -> anyhow::Result<Option<Index>> {
    if recipe.run.evaluate != EvaluationMode::Off {
        return agree_on_held_out(recipe, train, lists, || {
            Ok(held_out::of_run(recipe, train, cache)?)
        });
    }

    // A run trains without the images of its online probe, and its trainers report why they lack them.
    if recipe.has_online_probe() {
        let find = || Ok(held_out::of_online_probe(recipe, train, cache).ok().flatten());
        agree_on_held_out(recipe, train, lists, find)?;
    }
    Ok(None)
}

/// Returns the held-out images as the run first listed them.
fn agree_on_held_out(
    recipe: &Recipe,
    train: &Index,
    lists: &Lists,
    find: impl Fn() -> anyhow::Result<Option<Index>>,
) -> anyhow::Result<Option<Index>> {
    let name = run_lists::held_out_inventory_name(&train.facts(), recipe);
    lists.fetch(&name);
    let Some(found) = find()? else {
        return Ok(None);
    };
    let Some(of_run) = lists.offer(&name, &run_lists::inventory(&found, train)) else {
        return Ok(Some(found));
    };

    // Another machine may have been first, and have seen other files.
    lists.keep(&name, &of_run);
    let agreed = find()?.unwrap_or(found);
    lists.keep(&name, &run_lists::inventory(&agreed, train));
    Ok(Some(agreed))
}

/// Gives the trainers the run's record of its annotations. If it has none, offers those at `data`.
fn record_annotations(recipe: &Recipe, data: &Path, train: &Index, lists: &Lists) -> Result<(), IndexError> {
    if !recipe.run.evaluate_masks {
        return Ok(());
    }
    let name = run_lists::annotations_name(&train.facts(), recipe);
    lists.fetch(&name);
    if Record::read(&lists.folder.join(&name)).is_some() {
        return Ok(());
    }

    let own = match Sampled::of_data(data, recipe, train) {
        Ok(Some(own)) => own.record.encode(),
        Err(error @ IndexError::Store(_)) => return Err(error),
        // Training can do without them, and each evaluation reports why it fails.
        Ok(None) | Err(_) => return Ok(()),
    };
    match lists.offer(&name, &own) {
        Some(of_run) if Record::decode(&of_run).is_some() => lists.keep(&name, &of_run),
        Some(_) => tracing::warn!(
            "{name} in the output folder is damaged, so the run evaluates on the present annotations; hint: restore or delete it"
        ),
        None => {}
    }
    Ok(())
}

/// Logs what people should know about the data folder.
fn report_index(index: &Index, data: &Path, lists: &Lists) {
    let data = data.display();
    let late = Vec::from_iter(index.notes_on_late_files());
    let others = index.notes().iter().filter(|note| !late.contains(note));
    for note in others.chain(run_lists::claim_notes(index, &lists.folder)) {
        match note {
            Note::Info(_) => tracing::info!("data folder {data}: {note}"),
            Note::Warning(_) => tracing::warn!("data folder {data}: {note}"),
        }
    }

    if let IndexOrigin::Walked {
        not_kept: Some(reason),
    } = index.origin()
    {
        tracing::warn!(
            "could not cache the index of {data}, so every trainer scans the folder itself: {reason}; set M2T_CACHE to a writable folder"
        );
    }
}

/// Refuses images on which a new run must not train. A coordinator with a named recipe has not seen them.
fn require_suitable(index: &Index, recipe: &Recipe) -> anyhow::Result<()> {
    let of_views = log_survey(index, recipe).and_then(|remarks| remarks.refusal(recipe));
    match survey::refusal(index, recipe)?.or(of_views) {
        Some(refusal) => anyhow::bail!(refusal),
        None => Ok(()),
    }
}

fn report_images(index: Index, recipe: Recipe) {
    let (done, ended) = channel();
    std::thread::spawn(move || done.send(log_survey(&index, &recipe)));
    let _ = ended.recv_timeout(SURVEY_PATIENCE);
}

/// Tells people at the start of a run how its images are decoded, and which of them are of little use.
fn log_survey(index: &Index, recipe: &Recipe) -> Option<survey::Remarks> {
    // Trainers measure the same, and report a file that cannot be read.
    let measured = survey::measure_ranges(index, &recipe.images).ok()?;
    let rules = DecodeRules::new(&recipe.images, measured);

    let remarks = survey::remarks(index, rules, survey::RANGE_KEYS).for_training(recipe);
    let data = index.root().display();
    for note in &remarks.notes {
        tracing::info!("data {data}: {note}");
    }
    for warning in &remarks.warnings {
        tracing::warn!("data {data}: {warning}");
    }
    Some(remarks)
}

#[cfg(test)]
mod tests {
    use m2t_common::error_chain;
    use m2t_common::recipe::resolve::{RecipeSource, resolve};

    use super::*;

    fn check(folders: &RunFolders) -> anyhow::Result<PreflightResult> {
        let own = tempfile::tempdir().unwrap();
        let lists = Lists {
            folder: own.path().to_owned(),
            originals: crate::daemon::lists::Originals::Shared(folders.output.clone()),
        };
        run_preflight(folders, None, None, &lists)
    }

    fn place(folder: &Path) -> RunFolders {
        let recipe = resolve(RecipeSource::Preset("8x_v100_100e"), &[], None).unwrap();
        RunFolders {
            recipe: Box::new(recipe),
            data: folder.join("data"),
            output: folder.join("out"),
            probe: "a coordinator's own".to_owned(),
            bound: None,
        }
    }

    /// Creates both folders, with one image.
    fn seen_place(folder: &Path) -> RunFolders {
        let folders = place(folder);
        std::fs::create_dir_all(folders.data.join("class")).unwrap();
        std::fs::create_dir(&folders.output).unwrap();
        std::fs::write(folders.data.join("class/1.jpg"), "x").unwrap();
        folders
    }

    #[test]
    fn a_machine_that_sees_both_folders_is_fit() {
        let folder = tempfile::tempdir().unwrap();
        let folders = seen_place(folder.path());
        std::fs::write(folders.data.join("class/2.png"), "xy").unwrap();
        let result = check(&folders).unwrap();
        assert_eq!((result.info.n_samples, result.difference), (2, None));

        let bound = Some(result.info);
        std::fs::remove_file(folders.data.join("class/2.png")).unwrap();
        let result = check(&RunFolders { bound, ..folders }).unwrap();
        let difference = result.difference.unwrap();
        assert!(difference.contains("class/2.png is missing here"), "{difference}");
    }

    #[test]
    fn a_pack_takes_its_folders_place() {
        let folder = tempfile::tempdir().unwrap();
        let folders = seen_place(folder.path());
        let of_folder = check(&folders).unwrap();
        let pack = m2t_data::pack::Pack {
            from: folders.data.clone(),
            to: folder.path().join("pack"),
            shard_size: None,
        };
        m2t_data::pack::pack(&pack, &|_, _| {}).unwrap();
        let bound = Some(of_folder.info.clone());
        let data = pack.to.clone();
        let result = check(&RunFolders {
            bound,
            data,
            ..folders
        })
        .unwrap();
        assert_eq!((result.info, result.difference), (of_folder.info, None));

        std::fs::rename(pack.to.join("index.m2t"), pack.to.join("unfinished.m2t")).unwrap();
        let folders = RunFolders {
            data: pack.to,
            ..self::place(folder.path())
        };
        let error = error_chain(&*check(&folders).unwrap_err());
        assert!(
            error.contains("is not finished") && error.contains("/pack"),
            "{error}"
        );
    }

    #[test]
    fn a_missing_data_folder_is_named() {
        let folder = tempfile::tempdir().unwrap();
        let error = error_chain(&*check(&place(folder.path())).unwrap_err());
        assert!(error.contains("/data"), "{error}");
    }
}
