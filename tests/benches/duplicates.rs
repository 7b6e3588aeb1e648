//! What `m2t data check --duplicates` finds of planted duplicates, and what it costs.

use std::path::{Path, PathBuf};

use anyhow::Result;
use testbed::Binaries;

use crate::data_sets::DataSet;
use crate::{json_lines, script};

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Folders of JPEG or PNG files [default: clothing, bloodcells, aerial and CIFAR-10]
    #[arg(long, value_name = "DIR")]
    data: Vec<PathBuf>,
    /// Number of generated grains; four harder kinds of texture have 2,000 images each
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1..))]
    textures: u32,
    /// Seed of the textures and of the planted duplicates
    #[arg(long, default_value_t = 1)]
    seed: u32,
}

pub(crate) fn run(folder: &Path, options: &Options) -> Result<()> {
    let mut data = options.data.clone();
    if data.is_empty() {
        for name in ["clothing", "bloodcells", "aerial"] {
            data.push(DataSet::usual(name)?.folder);
        }
        data.push(DataSet::cifar10(folder)?.folder);
    }

    let mut command = script("planted_duplicates")?;
    command.arg(Binaries::get().path("m2t")).arg(folder);
    command.args([options.seed, options.textures].map(|number| number.to_string()));
    for line in json_lines(command.args(data))? {
        println!("{line}");
    }
    Ok(())
}
