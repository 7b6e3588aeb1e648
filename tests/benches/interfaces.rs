//! `bench interfaces`: the commands and Python functions around training, each beside what a user would write.

use std::path::{Path, PathBuf};

use anyhow::Result;
use testbed::Binaries;
use testbed::measurement::Measurement;

use crate::data_sets::DataSet;
use crate::{ROOT, json_lines, numbers, script};

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Cases to measure, such as export,python_embed_one [default: all]
    #[arg(long, value_delimiter = ',')]
    cases: Vec<String>,
    /// Folder of JPEG photographs, from which the inputs are made [default: aerial]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
}

pub(crate) fn run(folder: &Path, runs: u32, options: &Options) -> Result<()> {
    let data = options
        .data
        .clone()
        .map_or_else(|| DataSet::usual("aerial").map(|set| set.folder), Ok)?;
    let programs = Binaries::get().path("m2t").with_file_name("");
    let others = std::env::var_os("PATH").unwrap_or_default();
    let path = std::env::join_paths([programs].into_iter().chain(std::env::split_paths(&others)))?;

    let mut command = script("interfaces")?;
    command
        .arg(std::path::absolute(data)?)
        .arg(runs.to_string())
        .args(&options.cases);
    command
        .current_dir(folder)
        .env("PATH", path)
        .env("PYTHONPATH", format!("{ROOT}/python"));
    for line in json_lines(command.env("M2T_CACHE", folder.join("cache")))? {
        let [own, peer] = ["own", "peer"].map(|side| numbers(std::slice::from_ref(&line), side));
        let measured = Measurement::new("interfaces", line["case"].as_str().unwrap_or_default(), "s", &own);
        println!(
            "{}",
            measured
                .with("input", line["input"].clone())
                .against("peer", &peer)
        );
    }
    Ok(())
}
