//! `m2t report`: an HTML page about one or more runs, or the table of their results.
//!
//! The command only reads output folders, so it works during and after a run. The page holds its data as JSON, and
//! `report/report.js` draws them with the charts of the coordinator's page.

mod axes;
mod charts;
mod encoders;
mod facts;
mod feature_map;
mod features;
mod images;
mod page;
mod pca;
mod pictures;
mod plots;
mod ranking;
mod run;
mod table;
mod views;

use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use itertools::Itertools;
use m2t_common::{UsageError, refuse};
use m2t_system::OutputKind;

use axes::Axis;
use pictures::Pictures;
use run::RunReport;
use table::{ResultTable, TableFormat};

/// Number of runs whose lines can still be distinguished.
const MAX_RUNS: usize = 12;
const PAGE: OutputKind = OutputKind("a report");
const TABLE: OutputKind = OutputKind("a table of results");

#[derive(Args, Clone, Debug)]
#[command(after_long_help = super::help::REPORT)]
pub struct ReportOptions {
    /// Output folders of the runs; several are compared side by side
    #[arg(value_name = "RUN", required = true)]
    runs: Vec<PathBuf>,
    /// File for the page. A name that ends in .md, .csv or .tex gets only the table of results
    #[arg(
        short = 'o',
        long,
        visible_alias = "output",
        value_name = "FILE",
        default_value = "report.html"
    )]
    to: PathBuf,
    /// Put small copies of some training images and the names of their files into the page, and a map of the features
    #[arg(long, conflicts_with = "no_pictures")]
    pictures: bool,
    /// Folder, pack or archive for the pictures and the map of features; implies --pictures. May be given several times
    #[arg(long, value_name = "DIR")]
    data: Vec<PathBuf>,
    /// Put no images into the page, even with --data, which then adds only the map of features
    #[arg(long)]
    no_pictures: bool,
    /// File that m2t features wrote for this run, instead of computing the features
    #[arg(long, value_name = "FILE")]
    features: Option<PathBuf>,
    /// Also write each plot to this folder as an SVG file, such as loss.svg
    #[arg(long, value_name = "DIR")]
    plots: Option<PathBuf>,
    /// Horizontal axis of the plots; the page can switch it [default: steps, but epochs or images in a page of several runs]
    #[arg(long, value_name = "AXIS")]
    by: Option<Axis>,
}

pub fn run(options: &ReportOptions, out: &mut impl Write) -> anyhow::Result<ExitCode> {
    if let Some(format) = TableFormat::of(&options.to) {
        return write_table(options, format, out);
    }

    let n = options.runs.len();
    let to = options.to.display();
    if options
        .to
        .extension()
        .is_some_and(|ending| !["html", "htm"].contains(&&*ending.to_string_lossy().to_lowercase()))
    {
        refuse!("m2t writes no report in the format of {to}; end the name in .html, .md, .csv or .tex");
    }
    if n > MAX_RUNS {
        refuse!(
            "{n} runs are too many to tell apart in a plot; give at most {MAX_RUNS}, or write only the table with --to table.md"
        );
    }
    if options.features.is_some() && n > 1 {
        refuse!(
            "--features belongs to one run, but {n} runs are given; give one run, or leave out --features and give --data"
        );
    }
    PAGE.check(&options.to).map_err(UsageError::of)?;
    if let Some(plots) = &options.plots
        && plots.ancestors().any(|place| place.exists() && !place.is_dir())
    {
        refuse!(
            "--plots {} is a file, or lies below one; name a folder",
            plots.display()
        );
    }

    let mut runs = read(&options.runs)?;
    let Some(scale) = options.by.unwrap_or(Axis::Steps).scale(&runs) else {
        refuse!("a run lacks the records for the axis of --by; use --by steps");
    };

    let mut pictures = Pictures::default();
    for run in &mut runs {
        pictures.add(run, options)?;
    }

    if let Some(folder) = &options.plots {
        let n_plots = plots::write(folder, &runs, &scale, &pictures.features)?;
        let n_plots = m2t_common::counted(n_plots, "plot");
        writeln!(out, "wrote {n_plots} to {}, as SVG", folder.display())?;
    }

    let page = page::page(&runs, &pictures, options.by.unwrap_or_else(|| Axis::usual(&runs)));
    PAGE.write(&options.to, |file| file.write_all(page.as_bytes()))?;
    writeln!(out, "wrote {to}, {} kB", page.len().div_ceil(1000))?;
    if !pictures.views.is_empty() {
        writeln!(
            out,
            "it contains small copies of some images, and the names of their files"
        )?;
    }

    conclude(&runs, out)?;
    warn(&runs);
    Ok(ExitCode::SUCCESS)
}

fn write_table(
    options: &ReportOptions,
    format: TableFormat,
    out: &mut impl Write,
) -> anyhow::Result<ExitCode> {
    if options.pictures || !options.data.is_empty() || options.features.is_some() || options.plots.is_some() {
        refuse!("a table has no pictures and no plots; leave out their options, or end the name in .html");
    }
    TABLE.check(&options.to).map_err(UsageError::of)?;

    let runs = read(&options.runs)?;
    let table = ResultTable::of(&runs);
    if table.rows.is_empty() {
        refuse!("no run has a result yet; hint: m2t eval, m2t knn and m2t probe measure one");
    }
    let text = table.text(format)?;
    TABLE.write(&options.to, |file| file.write_all(&text))?;

    writeln!(out, "wrote {}", options.to.display())?;
    for run in runs.iter().filter(|run| run.final_results().next().is_none()) {
        writeln!(out, "{} has no result, so the table leaves it out", run.name)?;
    }
    conclude(&runs, out)?;
    warn(&runs);
    Ok(ExitCode::SUCCESS)
}

fn read(folders: &[PathBuf]) -> anyhow::Result<Vec<RunReport>> {
    let named = folders.iter().zip(m2t_run_files::names::names(folders));
    named.map(|(run, name)| RunReport::read(run, name)).try_collect()
}

fn conclude(runs: &[RunReport], out: &mut impl Write) -> std::io::Result<()> {
    for ranking in ranking::of(runs) {
        for finding in &ranking.findings {
            writeln!(out, "{}: {}", ranking.title, finding.text)?;
        }
    }
    Ok(())
}

fn warn(runs: &[RunReport]) {
    for run in runs {
        for sentence in run.warnings.sentences() {
            m2t_program::log::write_stderr(&format!("m2t: {}: {sentence}", run.name));
        }
    }
}

#[cfg(test)]
mod tests;
