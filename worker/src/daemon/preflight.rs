//! The preflight check: whether this machine sees the run's data set and output folder.
//!
//! Each machine writes a listing of its data to the output folder, so that a machine with other data can
//! report *where* the two differ. The listing is named after the data's fingerprint, so equal data are listed
//! only once.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use m2t_common::error_chain;
use m2t_common::machine_protocol::DatasetInfo;
use m2t_common::recipe::EvaluationMode;
use m2t_data::index::{Cache, Index, IndexOrigin};
use m2t_data::{Note, Opener, Versions, held_out, listing};

use crate::supervisor::{PreflightResult, RunFolders};

/// File in the output folder whose content shows that this machine sees the coordinator's folder.
const PROBE_FILE: &str = ".probe";

/// Checks that the output folder is the coordinator's, and returns what the data folder contains.
pub(super) fn run_preflight(folders: &RunFolders) -> anyhow::Result<PreflightResult> {
    check_probe(&folders.output, &folders.probe)?;
    let cache = Cache::usual();
    // A new run uses what is in the folder now. The cached index may not notice files that were overwritten.
    let opener = match folders.bound {
        None => Opener::new(&cache).anew(),
        Some(_) => Opener::new(&cache),
    };
    let index = opener.open_for_run(&folders.data, &folders.recipe, folders.bound.as_ref())?;
    let held_out = held_out::of_run(&folders.recipe, &index, &cache)?;
    report_index(&index, &folders.data);
    if let Some(held_out) = &held_out {
        report_index(held_out, held_out.root());
    }
    if held_out.is_none() && folders.recipe.run.evaluate != EvaluationMode::Off {
        tracing::warn!("the images have no classes, so the run does not evaluate its encoders");
    }
    let info = index.facts();
    let listing = listing_of(&folders.output, &info);
    if !listing.exists()
        && let Err(error) = listing::write(&index, &listing)
    {
        tracing::warn!(
            "could not write the listing of this machine's data to {}: {error}; machines with other data cannot report the difference",
            listing.display()
        );
    }
    let bound = folders.bound.as_ref().filter(|&bound| *bound != info);
    let difference = bound.map(|bound| difference(&index, &folders.output, bound));
    if difference.is_none() {
        let versions = Versions::of(&index, held_out.as_ref(), &folders.output);
        match folders.bound {
            None => versions.record()?,
            Some(_) => versions.verify_and_extend()?,
        }
        super::survey::report_images(index, folders.recipe.images);
    }
    Ok(PreflightResult { info, difference })
}

/// Logs what people should know about the data folder.
fn report_index(index: &Index, data: &Path) {
    let data = data.display();
    for note in index.notes() {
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

fn listing_of(output: &Path, info: &DatasetInfo) -> PathBuf {
    let fingerprint = info.fingerprint.get(..16).unwrap_or_default();
    output.join(format!("data-{fingerprint}.listing.gz"))
}

/// Describes how `index` differs from the data of the run in `output`.
pub fn difference(index: &Index, output: &Path, of_run: &DatasetInfo) -> String {
    match listing::compare(index, &listing_of(output, of_run)) {
        Ok(Some(difference)) => difference,
        Ok(None) => "their listings are equal, so one of the two changed while it was read".to_owned(),
        Err(error) => format!("the difference is unknown ({})", error_chain(&error)),
    }
}

fn check_probe(output: &Path, probe: &str) -> anyhow::Result<()> {
    let folder = output.display();
    let content = std::fs::read_to_string(output.join(PROBE_FILE)).with_context(|| {
        format!("the output folder {folder} of the coordinator is not visible here; mount it at the same path on every machine")
    })?;
    ensure!(
        content == probe,
        "the output folder {folder} here is not the coordinator's; mount the coordinator's at that path on every machine"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use m2t_common::recipe::resolve::{RecipeSource, resolve};

    use super::*;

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

    /// Creates both folders, with one image and the coordinator's probe file.
    fn seen_place(folder: &Path) -> RunFolders {
        let folders = place(folder);
        std::fs::create_dir_all(folders.data.join("class")).unwrap();
        std::fs::create_dir(&folders.output).unwrap();
        std::fs::write(folders.data.join("class/1.jpg"), "x").unwrap();
        std::fs::write(folders.output.join(PROBE_FILE), &folders.probe).unwrap();
        folders
    }

    #[test]
    fn a_machine_that_sees_both_folders_is_fit() {
        let folder = tempfile::tempdir().unwrap();
        let folders = seen_place(folder.path());
        std::fs::write(folders.data.join("class/2.png"), "xy").unwrap();
        let result = run_preflight(&folders).unwrap();
        assert_eq!((result.info.n_samples, result.difference), (2, None));

        let bound = Some(result.info);
        std::fs::remove_file(folders.data.join("class/2.png")).unwrap();
        let result = run_preflight(&RunFolders { bound, ..folders }).unwrap();
        let difference = result.difference.unwrap();
        assert!(difference.contains("class/2.png is missing here"), "{difference}");
    }

    #[test]
    fn a_pack_takes_its_folders_place() {
        let folder = tempfile::tempdir().unwrap();
        let folders = seen_place(folder.path());
        let of_folder = run_preflight(&folders).unwrap();
        let pack = m2t_data::pack::make::Pack {
            from: folders.data.clone(),
            to: folder.path().join("pack"),
            shard_size: None,
        };
        m2t_data::pack::make::pack(&pack, &|_, _| {}).unwrap();
        let bound = Some(of_folder.info.clone());
        let data = pack.to.clone();
        let result = run_preflight(&RunFolders {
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
        let error = error_chain(&*run_preflight(&folders).unwrap_err());
        assert!(
            error.contains("is not finished") && error.contains("/pack"),
            "{error}"
        );
    }

    #[test]
    fn each_thing_amiss_is_named_with_its_folder() {
        let folder = tempfile::tempdir().unwrap();
        let folders = place(folder.path());
        let error = error_chain(&*run_preflight(&folders).unwrap_err());
        assert!(
            error.contains("not visible here") && error.contains("/out"),
            "{error}"
        );
        std::fs::create_dir(&folders.output).unwrap();
        std::fs::write(folders.output.join(PROBE_FILE), "another's").unwrap();
        let error = run_preflight(&folders).unwrap_err().to_string();
        assert!(
            error.contains("not the coordinator's") && error.contains("/out"),
            "{error}"
        );
        std::fs::write(folders.output.join(PROBE_FILE), &folders.probe).unwrap();
        let error = error_chain(&*run_preflight(&folders).unwrap_err());
        assert!(error.contains("/data"), "{error}");
    }
}
