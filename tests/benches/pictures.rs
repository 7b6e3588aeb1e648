//! `bench pictures`: the screenshots of the manual, from real pages in Chromium.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use itertools::Itertools;
use testbed::{Browser, chromium};

use crate::ROOT;
use crate::programs::{m2t, succeed};

const WINDOW: (u32, u32) = (1200, 700);
/// Of the 40 chosen images, so that the page is seen at work.
const N_LABELLED: usize = 16;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The run whose report the manual shows
    run: PathBuf,
}

pub(crate) fn run(folder: &Path, options: &Options) -> Result<()> {
    let mut browser = Browser::start(&chromium().context("the pictures need Chromium")?, WINDOW);
    browser.resize(WINDOW);
    let run = options.run.canonicalize()?;

    succeed(
        m2t("report")
            .arg(&run)
            .args(["--to", "report.html"])
            .current_dir(folder),
    )?;
    browser.open(&format!("file://{}/report.html", folder.display()));
    browser.wait_for("body", |text| text.contains("Loss"));
    save(&mut browser, "report", "png")?;

    // Drawn images, because those of the data sets are not ours to publish.
    succeed(
        m2t("data")
            .args(["synth", "photographs", "--classes=8"])
            .current_dir(folder),
    )?;
    let options = ["photographs/train", "--to=labels.csv", "--page=labels.html"];
    succeed(m2t("choose").arg(&run).args(options).current_dir(folder))?;
    browser.open(&format!("file://{}/labels.html", folder.display()));
    browser.wait_for("#count", |text| text.starts_with("0 of"));

    for row in std::fs::read_to_string(folder.join("labels.csv"))?
        .lines()
        .skip(1)
        .take(N_LABELLED)
    {
        let (_, _, class) = row
            .split('/')
            .next_tuple()
            .context("an image has no class folder")?;
        browser.type_into("#name", class);
        browser.press("Enter");
    }
    save(&mut browser, "labels", "webp")
}

fn save(browser: &mut Browser, name: &str, format: &str) -> Result<()> {
    browser.evaluate("document.documentElement.style.overflow = 'hidden'");
    let file = format!("{ROOT}/docs/pictures/{name}.{format}");
    std::fs::write(&file, browser.capture(format)).with_context(|| format!("cannot write {file}"))
}
