//! `m2t data decode`: writes the picture that training makes of a file.

use std::ffi::OsStr;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use clap::Args;
use m2t_common::recipe::resolve::{RecipeSource, resolve};
use m2t_common::recipe::{Bands, RangeSetting};
use m2t_common::{Recipe, UsageError, error_chain, refuse, usage};
use m2t_data::decode::DecodeRules;
use m2t_data::{Decoder, Image};
use m2t_program::log::write_stderr;
use m2t_program::requests::{Requests, answer};
use m2t_system::OutputKind;
use serde_json::{Value, json};

const PICTURE: OutputKind = OutputKind("a decoded picture");

#[derive(Args)]
#[command(after_help = "Examples:\n  \
                  m2t data decode scans/0001.tif --run outputs/mine --to seen.png\n  \
                  m2t data decode scans/0001.tif --range 0,4095 --to seen.png\n\n\
                  Exit codes: 0 the picture is written; 1 it cannot be written; 2 the file cannot be\n\
                  decoded, or the options are invalid.")]
pub struct DecodeOptions {
    /// Image file
    file: PathBuf,
    /// PNG file to write; - writes a PPM to standard output
    #[arg(short = 'o', long, visible_alias = "output", value_name = "FILE")]
    to: PathBuf,
    /// Use the ranges and the background of this run, or of one of its checkpoints
    #[arg(long, value_name = "RUN")]
    run: Option<PathBuf>,
    /// Set a key of the recipe's table [images], as in images.background=[0,0,0]
    #[arg(long, value_name = "KEY=VALUE", conflicts_with = "run")]
    set: Vec<String>,
    /// Black and white of an image with more than 8 bits, such as 0,4095 [default: all values of its type]
    #[arg(
        long,
        value_name = "BLACK,WHITE",
        allow_hyphen_values = true,
        conflicts_with = "run"
    )]
    range: Option<RangeSetting>,
    /// Channels that become red, green and blue, counted from 1, such as 1,2,3 [default: as each file says]
    #[arg(long, value_name = "R,G,B", conflicts_with = "run")]
    bands: Option<Bands>,
}

pub fn decode(options: &DecodeOptions) -> anyhow::Result<ExitCode> {
    let to = options.to.display();
    let is_piped = options.to == Path::new("-");
    let extension = options.to.extension();
    if !is_piped && extension.is_none_or(|end| !end.eq_ignore_ascii_case("png")) {
        refuse!("--to {to} must end in .png, or be - for standard output");
    }
    if !is_piped {
        PICTURE.check(&options.to).map_err(UsageError::of)?;
    }

    let mut image = Image::default();
    let mut decoder = Decoder::new(DecodeRules::of(&options.recipe()?));
    if let Some(warning) = picture(&options.file, &mut Vec::new(), &mut decoder, &mut image)? {
        write_stderr(&format!("m2t: {warning}"));
    }

    if is_piped {
        let header = format!("P6\n{} {}\n255\n", image.width, image.height);
        let written = m2t_program::log::Results.write_all(&[header.as_bytes(), &image.pixels].concat());
        written.with_context(|| format!("cannot write {to}"))?;
    } else {
        let png = image.to_png()?;
        PICTURE.write(&options.to, |file| file.write_all(&png))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Answers `m2t.load_image`. A [request](m2t_program::requests) has the arguments of `--set`, and the path as its payload.
pub fn serve_decoder() -> anyhow::Result<ExitCode> {
    let mut requests = Requests::default();
    let mut decoder = Decoder::default();
    let mut last_sets = Value::Null;
    let mut bytes = Vec::new();
    let mut image = Image::default();
    answer(&json!({}), &[])?;

    while let Some((sets, path)) = requests.receive()? {
        if sets != last_sets {
            let words: Vec<String> = serde_json::from_value(sets.clone())?;
            decoder = Decoder::new(DecodeRules::of(&recipe_of(&words)?));
            last_sets = sets;
        }
        match picture(
            OsStr::from_bytes(path).as_ref(),
            &mut bytes,
            &mut decoder,
            &mut image,
        ) {
            Ok(warning) => answer(
                &json!({"size": [image.width, image.height], "warning": warning}),
                &image.pixels,
            )?,
            Err(refusal) => answer(&json!({"refusal": refusal.to_string()}), &[])?,
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Reads a file into `bytes`, decodes it into `image`, and returns any warning.
fn picture(
    path: &Path,
    bytes: &mut Vec<u8>,
    decoder: &mut Decoder,
    image: &mut Image,
) -> Result<Option<String>, UsageError> {
    let file = path.display();
    let read = m2t_data::read_image_file(path, std::mem::take(bytes));
    *bytes = read.map_err(|error| usage!("cannot read {file}: {error}"))?;
    let decoded = decoder.decode(bytes, image);
    decoded.map_err(|error| usage!("cannot decode {file}: {}", error_chain(&error)))?;

    let values = decoder.traits().values;
    let lacks_range = values.is_some_and(|kind| kind.range(decoder.rules().ranges).is_none());
    Ok(lacks_range.then(|| {
        format!("no range is given for the values of {file}, so that of their type applies; a run measures one on its data")
    }))
}

fn recipe_of(sets: &[String]) -> Result<Recipe, UsageError> {
    let defaults = RecipeSource::Experiment {
        name: "defaults",
        toml: "",
    };
    resolve(defaults, sets, None).map_err(|error| usage!("{error}"))
}

impl DecodeOptions {
    fn recipe(&self) -> Result<Recipe, UsageError> {
        if let Some(run) = &self.run {
            let advice = "give a run's output folder, or the folder of one of its checkpoints";
            let recipe = m2t_run_files::checkpoint_recipe(run);
            return recipe.ok_or_else(|| usage!("{} holds no checkpoint; {advice}", run.display()));
        }

        let mut recipe = recipe_of(&self.set)?;
        if let Some(range) = self.range {
            recipe.images = recipe.images.with_range(range);
        }
        recipe.images = recipe.images.with_bands(self.bands);
        Ok(recipe)
    }
}
