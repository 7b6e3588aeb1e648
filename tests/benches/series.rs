//! Many long runs, one on each core. Their results stay in a folder, so that the same command continues the series.

use std::path::{Path, PathBuf};
use std::sync::Mutex;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use testbed::measurement::{Mean, n_cores, rounded};

use crate::numbers;

/// Belongs to one choice of data, recipe and options.
pub(crate) struct Series {
    pub(crate) folder: PathBuf,
}

/// Creates the folder that the user named, or else `usual` in cargo's target/tmp.
pub(crate) fn kept_folder(named: Option<&Path>, usual: &str) -> Result<PathBuf> {
    let kept = named.map_or_else(
        || Path::new(env!("CARGO_TARGET_TMPDIR")).join(usual),
        Path::to_owned,
    );
    std::fs::create_dir_all(&kept).with_context(|| format!("cannot create {}", kept.display()))?;
    Ok(kept)
}

impl Series {
    /// `choice` describes all that the results depend on, apart from case and seed.
    pub(crate) fn open(kept: &Path, choice: &str) -> Result<Self> {
        let folder = kept.join(&blake3::hash(choice.as_bytes()).to_hex()[..12]);
        std::fs::create_dir_all(&folder)?;
        eprintln!("runs and results are kept in {}", folder.display());
        Ok(Self { folder })
    }

    /// Measures the jobs that have no result yet, in their order: so small a step gains little from more threads.
    pub(crate) fn measure<'a>(
        &self,
        jobs: impl Iterator<Item = (&'a str, u32)> + Send,
        measure: impl Fn(&str, u32) -> Result<Value> + Sync,
    ) -> Result<()> {
        let jobs = Mutex::new(jobs.filter(|&(case, seed)| !self.result_file(case, seed).exists()));
        let next = || jobs.lock().expect("no thread panics with the lock").next();
        let work = || {
            std::iter::from_fn(next).try_for_each(|(case, seed)| {
                let result = measure(case, seed)?;
                eprintln!("{case}, seed {seed}: {result}");
                let file = self.result_file(case, seed);
                let draft = file.with_extension("partial");
                std::fs::write(&draft, result.to_string())?;
                Ok(std::fs::rename(draft, file)?)
            })
        };
        std::thread::scope(|scope| {
            let threads: Vec<_> = (0..n_cores()).map(|_| scope.spawn(work)).collect();
            threads
                .into_iter()
                .try_for_each(|thread| thread.join().expect("a measurement does not panic"))
        })
    }

    /// Returns one for each seed.
    pub(crate) fn results(&self, case: &str, seeds: &[u32]) -> Result<Vec<Value>> {
        let read = |&seed| Ok(std::fs::read_to_string(self.result_file(case, seed))?.parse()?);
        seeds.iter().map(read).collect()
    }

    pub(crate) fn run_folder(&self, case: &str, seed: u32) -> PathBuf {
        self.folder.join(format!("{case}-{seed}"))
    }

    fn result_file(&self, case: &str, seed: u32) -> PathBuf {
        self.run_folder(case, seed).with_extension("json")
    }
}

/// Returns the mean of a field over the seeds, and its difference from `others`, paired by seed.
pub(crate) fn paired(results: &[Value], others: &[Value], field: &str) -> Value {
    let by_seed = numbers(results, field);
    let pairs = by_seed.iter().zip(numbers(others, field));
    let differences: Vec<f64> = pairs.map(|(own, other)| own - other).collect();
    let mean = Mean::of(&by_seed);
    let difference = Mean::of(&differences);
    json!({
        "by_seed": by_seed,
        "mean": rounded(mean.value),
        "error": mean.standard_error.map(rounded),
        "difference": rounded(difference.value),
        "difference_error": difference.standard_error.map(rounded),
    })
}
