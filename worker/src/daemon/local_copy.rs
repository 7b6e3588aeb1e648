//! A worker's own `--data`, and which runs may read it instead of the coordinator's path.
//!
//! The copy stands for one data set: that of the first run which read it. A worker that stays records this in its cache under
//! the copy's fingerprint, so the record outlives a restart, and other images in the same folder are a new copy.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::{fs, io};

use m2t_common::error_chain;
use m2t_common::protocol::machine::DatasetInfo;
use m2t_data::{Cache, Index, Opener, data_paths, listing};
use serde::{Deserialize, Serialize};

use super::Tenure;
use crate::supervisor::{DataCopy, RunFolders};

/// The folder of the records, in the cache.
const RECORDS: &str = "copies";

pub(super) struct LocalCopy {
    path: PathBuf,
    tenure: Tenure,
    /// Without `--stay`, a daemon meets a second run only if that takes the place of a coordinator that died.
    first_run: OnceLock<RunFolders>,
}

/// The data set that a coordinator names.
#[derive(Serialize, Deserialize)]
struct Original {
    path: PathBuf,
    /// `None` if it is in a bucket, or not on this machine.
    found: Option<DatasetInfo>,
}

/// A copy that is not what this machine sees at the run's path.
#[derive(Debug, thiserror::Error)]
#[error("{0}; hint: complete the copy, or leave out the worker's --data")]
pub(super) struct DifferentCopy(String);

impl DifferentCopy {
    fn of(copy: &Index, original: &Index) -> Self {
        let difference = listing::compare_indices(copy, original);
        Self(format!(
            "--data {} ({} images) differs from {} ({} images): {}",
            copy.root().display(),
            copy.n_samples(),
            original.root().display(),
            original.n_samples(),
            difference.as_deref().unwrap_or("their fingerprints differ"),
        ))
    }
}

impl LocalCopy {
    pub(super) fn new(path: PathBuf, tenure: Tenure) -> Self {
        let first_run = OnceLock::new();
        Self {
            path,
            tenure,
            first_run,
        }
    }

    /// Returns the index of the data that `run` is to train on, and this copy unless that is the coordinator's path.
    pub(super) fn choose(
        &self,
        run: &RunFolders,
        cache: &Cache,
        read: impl Fn(&Path) -> anyhow::Result<Index>,
    ) -> anyhow::Result<(Option<DataCopy>, Index)> {
        let first = self.first_run.get_or_init(|| run.clone());
        let own = read(&self.path)?;
        let is_only_run = self.tenure == Tenure::OneRun && first.probe == run.probe;
        if is_only_run && (run.bound.is_some() || self.path == run.data) {
            return Ok((self.as_copy_of(run, None), own));
        }

        let info = own.facts();
        // A recipe may select only some of the images, and must not change the name of the record.
        let all = Opener::new(cache)
            .open(&self.path)
            .map_or_else(|_| info.clone(), |all| all.facts());
        let record = cache
            .folder()
            .map(|cache| cache.join(RECORDS).join(format!("{}.json", all.fingerprint)));
        let copied = match self.tenure {
            Tenure::OneRun => Some(Original {
                path: first.data.clone(),
                found: None,
            }),
            Tenure::RunAfterRun => record.as_deref().and_then(Original::read),
        };

        // The original may be on slow storage, so a run that has its fingerprint does not list it again.
        let is_needed = copied.is_none() || run.bound.is_none();
        let is_visible = is_needed && data_paths::split(&run.data).iter().all(|path| path.exists());
        let original = if is_visible { read(&run.data).ok() } else { None };
        let named = Original {
            path: run.data.clone(),
            found: original.as_ref().map(Index::facts),
        };

        let is_of_run = match (&run.bound, &copied) {
            _ if is_only_run || self.path == run.data => true,
            (Some(bound), _) => *bound == info,
            (None, Some(copied)) => named.found.as_ref() == Some(&info) || copied.is(&named),
            (None, None) => true,
        };

        let copy = self.path.display();
        let data = run.data.display();
        if is_of_run {
            // A run that is bound has its fingerprint, and its original may have grown since.
            if let Some(original) = original.as_ref().filter(|_| run.bound.is_none())
                && original.facts() != info
            {
                return Err(DifferentCopy::of(&own, original).into());
            }
            let is_recorded = copied.is_some() || record.is_some_and(|file| named.write(&file).is_ok());
            // Without the record, each later run on data that this machine cannot see would read the copy.
            if !is_recorded && named.found.is_none() && run.bound.is_none() {
                anyhow::bail!(
                    "cannot record that --data {copy} stands for {data}; set M2T_CACHE to a writable folder"
                );
            }
            return Ok((self.as_copy_of(run, named.found.as_ref()), own));
        }

        match original.map_or_else(|| read(&run.data), Ok) {
            Ok(index) => {
                tracing::warn!("--data {copy} is a copy of another data set, so this run reads {data}");
                Ok((None, index))
            }
            // The coordinator refuses the machine, and reports how the copy differs.
            Err(_) if run.bound.is_some() => Ok((self.as_copy_of(run, None), own)),
            Err(error) => {
                let record = record.filter(|file| file.exists());
                let reset =
                    record.map(|file| format!(", or delete {} if the images are the same", file.display()));
                anyhow::bail!(
                    "--data {copy} is a copy of an earlier run's data set, and this run's cannot be read here ({}); start the worker with a copy of {data}{}",
                    error_chain(&*error),
                    reset.unwrap_or_default()
                )
            }
        }
    }

    /// `original` is what this machine has found at the run's path.
    fn as_copy_of(&self, run: &RunFolders, original: Option<&DatasetInfo>) -> Option<DataCopy> {
        (self.path != run.data).then(|| DataCopy {
            path: self.path.clone(),
            is_compared: original.is_some(),
        })
    }
}

impl Original {
    fn is(&self, other: &Self) -> bool {
        match (&self.found, &other.found) {
            (Some(one), Some(other)) => one == other,
            // The images are there to compare, and are not those of the copy.
            (None, Some(_)) => false,
            (_, None) => self.path == other.path,
        }
    }

    fn read(file: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(file).ok()?).ok()
    }

    fn write(&self, file: &Path) -> io::Result<()> {
        let json = serde_json::to_vec(self)?;
        fs::create_dir_all(m2t_system::folder_of(file))?;
        m2t_system::replace_file(file, |file| file.write_all(&json))
    }
}

#[cfg(test)]
mod tests {
    use m2t_common::recipe::resolve::{RecipeSource, resolve};

    use super::*;

    struct Machine(tempfile::TempDir);

    impl Machine {
        fn new() -> Self {
            let machine = Self(tempfile::tempdir().unwrap());
            for image in ["cats/cat.jpg", "moved/cat.jpg", "copy/cat.jpg", "cells/cell.jpg"] {
                machine.add(image);
            }
            machine
        }

        fn add(&self, image: &str) {
            let path = self.0.path().join(image);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "x").unwrap();
        }

        fn worker(&self, tenure: Tenure) -> LocalCopy {
            LocalCopy::new(self.0.path().join("copy"), tenure)
        }

        /// Returns the folder that a new run on `data` reads, or the refusal.
        fn reads(&self, worker: &LocalCopy, data: &str) -> String {
            let run = RunFolders {
                recipe: Box::new(resolve(RecipeSource::Preset("8x_v100_100e"), &[], None).unwrap()),
                data: self.0.path().join(data),
                output: "/out".into(),
                probe: data.to_owned(),
                bound: None,
            };
            let read = |path: &Path| {
                Ok(Opener::new(&Cache::usual())
                    .anew()
                    .open_for_run(path, &run.recipe, None)?)
            };
            match worker.choose(&run, &Cache::at(&self.0.path().join("cache")), read) {
                Ok((Some(_), _)) => "copy".to_owned(),
                Ok((None, _)) => data.to_owned(),
                Err(error) => error.to_string(),
            }
        }
    }

    #[test]
    fn a_copy_serves_only_runs_on_its_data_set_even_after_a_restart() {
        let machine = Machine::new();
        let reads = |data| machine.reads(&machine.worker(Tenure::RunAfterRun), data);
        assert_eq!(
            ["cats", "cells", "moved", "cats"].map(reads),
            ["copy", "cells", "copy", "copy"]
        );
        assert!(reads("unmounted").contains("a copy of an earlier run's data set"));

        machine.add("cats/kitten.jpg");
        assert_eq!(reads("cats"), "cats");

        machine.add("copy/dog.jpg");
        assert_eq!(
            ["unmounted", "unmounted", "cats"].map(reads),
            ["copy", "copy", "cats"]
        );
    }

    #[test]
    fn a_copy_that_cannot_be_recorded_serves_only_data_that_it_is_compared_with() {
        let machine = Machine::new();
        machine.add("cache/copies");
        let reads = |data| machine.reads(&machine.worker(Tenure::RunAfterRun), data);
        assert_eq!(reads("cats"), "copy");
        assert!(reads("unmounted").contains("cannot record"));
    }

    #[test]
    fn a_copy_that_the_first_run_names_itself_serves_no_other_data() {
        let machine = Machine::new();
        let reads = |data| machine.reads(&machine.worker(Tenure::RunAfterRun), data);
        assert_eq!(["copy", "cells"].map(reads), ["copy", "cells"]);
    }

    #[test]
    fn a_worker_for_one_run_reads_its_copy_until_another_run_takes_it_over() {
        let machine = Machine::new();
        let worker = machine.worker(Tenure::OneRun);
        assert_eq!(machine.reads(&worker, "unmounted"), "copy");
        assert_eq!(machine.reads(&worker, "cells"), "cells");
    }

    #[test]
    fn a_copy_that_differs_from_its_visible_original_is_refused() {
        let machine = Machine::new();
        machine.add("cats/kitten.jpg");
        for tenure in [Tenure::OneRun, Tenure::RunAfterRun] {
            let refusal = machine.reads(&machine.worker(tenure), "cats");
            assert!(refusal.contains("(1 images) differs from"), "{refusal}");
            assert_eq!(machine.reads(&machine.worker(tenure), "moved"), "copy");
        }
    }
}
