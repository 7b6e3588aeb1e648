//! `m2t report`: an HTML page about one or more runs.
//!
//! The command only reads output folders, so it works during and after a run. The page holds its data as JSON, and
//! `report/report.js` draws them with the charts of the coordinator's page.

mod facts;
mod feature_map;
mod features;
mod page;
mod pca;
mod run;
mod thumbnail;

use std::fs;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use clap::Args;
use m2t_common::UsageError;

use run::RunReport;

/// Number of runs whose lines can still be distinguished.
const MAX_RUNS: usize = 12;

#[derive(Args, Clone, Debug)]
#[command(after_long_help = super::help::REPORT)]
pub struct ReportOptions {
    /// Output folders of the runs; several are compared side by side
    #[arg(value_name = "RUN", required = true)]
    runs: Vec<PathBuf>,
    /// File for the page; replaces an older report of that name
    #[arg(
        short = 'o',
        long,
        visible_alias = "output",
        value_name = "FILE.html",
        default_value = "report.html"
    )]
    to: PathBuf,
    /// Data folder or pack: add a map of its features, and some images with their nearest neighbours. The
    /// page then contains small copies of these images
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// File that m2t features wrote for this run, instead of computing the features
    #[arg(long, value_name = "FILE")]
    features: Option<PathBuf>,
}

pub fn run(options: &ReportOptions, out: &mut impl Write) -> anyhow::Result<ExitCode> {
    if options.runs.len() > MAX_RUNS {
        let n = options.runs.len();
        return Err(UsageError::new(format!(
            "{n} runs are too many to tell apart in a plot; give at most {MAX_RUNS}"
        ))
        .into());
    }
    if options.features.is_some() && options.runs.len() > 1 {
        let n = options.runs.len();
        return Err(UsageError::new(format!(
            "--features belongs to one run, but {n} runs are given; give one run, or leave out --features and give --data"
        ))
        .into());
    }
    require_replaceable(&options.to)?;
    let names = m2t_run_files::names(&options.runs);
    let each = options.runs.iter().zip(names);
    let runs: Vec<RunReport> = each
        .map(|(folder, name)| RunReport::read(folder, name))
        .collect::<anyhow::Result<_>>()?;
    let page = page::page(&runs, &views(options, &runs)?);
    replace(&options.to, page.as_bytes())?;
    let (to, kilobytes) = (options.to.display(), page.len().div_ceil(1000));
    writeln!(out, "wrote {to}, {kilobytes} kB")?;
    for run in &runs {
        for sentence in run.warnings.sentences() {
            m2t_program::log::write_stderr(&format!("m2t: {}: {sentence}", run.name));
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Refuses to replace a file that is not a report.
fn require_replaceable(path: &Path) -> Result<(), UsageError> {
    let shown = path.display();
    if path.is_dir() {
        return Err(UsageError::new(format!(
            "--to {shown} is a folder; name a file in it"
        )));
    }
    let Ok(file) = fs::File::open(path) else {
        return Ok(());
    };
    let mut head = Vec::new();
    let is_report = file.take(1024).read_to_end(&mut head).is_ok()
        && String::from_utf8_lossy(&head).contains(page::GENERATOR);
    if is_report {
        return Ok(());
    }
    Err(UsageError::new(format!(
        "--to {shown} exists and is not a report; name another file, or delete it"
    )))
}

fn views(options: &ReportOptions, runs: &[RunReport]) -> anyhow::Result<Vec<serde_json::Value>> {
    let source = feature_map::FeatureSource {
        features: options.features.as_deref(),
        data: options.data.as_deref(),
    };
    if source.features.is_none() && source.data.is_none() {
        return Ok(Vec::new());
    }
    let each = runs.iter();
    each.map(|run| feature_map::view(&run.folder, &run.name, source))
        .collect()
}

/// Replaces a file atomically.
fn replace(path: &Path, content: &[u8]) -> anyhow::Result<()> {
    let folder = path
        .parent()
        .filter(|folder| !folder.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    let write = || -> std::io::Result<()> {
        // The permissions are set on creation, because some file systems refuse to change them.
        let usual = std::os::unix::fs::PermissionsExt::from_mode(0o666);
        let mut file = tempfile::Builder::new().permissions(usual).tempfile_in(folder)?;
        file.write_all(content)?;
        file.persist(path)?;
        Ok(())
    };
    write().with_context(|| format!("could not write {}", path.display()))
}

#[cfg(test)]
mod tests;
