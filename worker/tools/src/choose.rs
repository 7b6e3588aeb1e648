//! Picks the images that a person should label, and writes a table and a page for that.

mod page;

use std::collections::HashSet;
use std::fmt::Write;
use std::path::PathBuf;

use anyhow::{bail, ensure};
use itertools::Itertools;
use m2t_common::counted;
use m2t_common::recipe::sampler::{Permutation, Sample};
use m2t_data::decode::DecodeRules;
use m2t_data::file_names::shell_word;
use m2t_data::given::GivenImages;
use m2t_data::labels::Draw;
use m2t_data::loader::whole_pictures;
use m2t_system::{OutputError, OutputKind};
use m2t_weights::export::ExportEncoder;

use super::data_notes;
use super::encoder_options::EncoderOptions;
use super::feature_source::FeatureSource;
use super::labels::{LabelOptions, Labels};
use super::table::{Table, text};
use crate::labelling::N_CONSIDERED;
use crate::labelling::choice::Candidates;

const TABLE: OutputKind = OutputKind("a table of images to label");
/// Five for each of eight classes.
const USUAL_COUNT: u16 = 40;
/// Not that of `Index::some`, so that random images do not depend on those that are considered.
const RANDOM_SEED: u64 = 1;

pub const HELP: &str = "Examples:
  m2t choose outputs/demo photographs --to labels.csv --page labels.html
  m2t choose outputs/demo photographs --labels labels.csv -n 20 --to more.csv
  m2t choose outputs/demo photographs --labels labels.csv --random 40 --to check.csv

Begin with five images for each class that you expect. Fill in the column `class`, in a spreadsheet or on the page, and give the
table to `m2t predict --labels`. An image whose class you leave empty is skipped, and not chosen again.";

#[derive(Clone, Debug, clap::Args)]
pub struct ChooseOptions {
    /// Output folder of a run, for its newest checkpoint; folder of a checkpoint; a backbone file or other pretrained
    /// model: a file, a folder, or hf://owner/name on the Hugging Face hub; or a file of features
    #[arg(value_name = "ENCODER")]
    source: PathBuf,
    /// Images to choose from: folders, packs, archives, files, or a .txt with a path on each line
    #[arg(required = true)]
    images: Vec<PathBuf>,
    /// Number of images to learn from [default: 40, or none with --random]
    #[arg(short = 'n', long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=5000))]
    count: Option<u16>,
    /// Also draw so many images at random. They teach less, but only they can show the accuracy
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=5000))]
    random: Option<u16>,
    /// CSV file to write. One that was edited is not replaced
    #[arg(short = 'o', long, visible_alias = "output", value_name = "FILE")]
    to: PathBuf,
    /// Also write a web page with the images, on which to label them and save that table
    #[arg(long, value_name = "FILE.html")]
    page: Option<PathBuf>,
    /// Network whose encoder to use
    #[arg(long, default_value = "teacher")]
    side: ExportEncoder,
    #[command(flatten)]
    encoder: EncoderOptions,
    #[command(flatten)]
    labels: LabelOptions,
}

/// Writes each file completely or not at all, and returns a summary.
pub fn write(options: &ChooseOptions) -> anyhow::Result<String> {
    check_writable(options)?;
    let images = data_notes::open_given(&options.images, &options.encoder.annotated.annotations)?;
    let labels = options.labels.open(Some(&images))?;
    if let Some(labels) = labels.as_ref().filter(|labels| !labels.images.has_table) {
        labels.require_two_classes()?;
    }

    let mut sets = vec![&images.index];
    sets.extend(labels.as_ref().map(|labels| &labels.images.index));
    let source = FeatureSource::open(&options.source, options.side, &options.encoder, &sets)?;
    let decoding = source.decoding(&images.index)?;

    let mut taken = HashSet::new();
    if let Some(labels) = &labels {
        let places = [labels.images.places(), labels.images.passed_over.clone()].concat();
        taken.extend(images.samples_at(&places).into_iter().flatten());
    }

    // The random ones are drawn first, so that the choice takes no image away from them.
    let n_random = options.random.unwrap_or(0).into();
    let random = draw(&images, &taken, n_random, decoding)?;
    taken.extend(&random);
    let n_chosen = options
        .count
        .unwrap_or(if n_random > 0 { 0 } else { USUAL_COUNT })
        .into();
    let chosen = choose(&source, &images, labels.as_ref(), &taken, n_chosen)?;

    let mut rows = chosen.iter().map(|sample| (*sample, Draw::Chosen)).collect_vec();
    rows.extend(random.iter().map(|sample| (*sample, Draw::Random)));
    ensure!(
        !rows.is_empty(),
        "no image in {} is left to label: each has a row in the labels, or cannot be decoded",
        options.images[0].display()
    );
    if rows.len() < n_chosen + n_random {
        tracing::warn!("only {} can be chosen", counted(rows.len() as u64, "image"));
    }

    let mut table = Table::with_header(&["file", "class", Draw::COLUMN]);
    for (sample, draw) in &rows {
        table.push(&[
            text(images.index.locate(*sample).to_string_lossy().as_bytes()),
            text(""),
            text(draw.cell()),
        ]);
    }
    table.write(TABLE, &options.to)?;

    if let Some(to) = &options.page {
        let classes = labels
            .iter()
            .flat_map(|labels| labels.images.class_order.iter().map(String::as_str))
            .collect_vec();
        let content = page::Content {
            images: &images.index,
            rows: &rows,
            classes: &classes,
            table: &options.to,
        };
        content.write(to, decoding)?;
    }
    Ok(summary(options, rows.len()))
}

fn check_writable(options: &ChooseOptions) -> anyhow::Result<()> {
    match TABLE.check(&options.to) {
        Err(OutputError::Edited(to)) => bail!(
            "{0} was edited and may hold labels; name a new file with --to, and give --labels {0} for the next images",
            to.display()
        ),
        checked => checked?,
    }

    let Some(page) = &options.page else {
        return Ok(());
    };
    ensure!(
        std::path::absolute(page)? != std::path::absolute(&options.to)?,
        "--page and --to name the same file; end the page's name in .html"
    );
    Ok(page::OUTPUT.check(page)?)
}

/// Returns at most `n` random images that are not `taken`, and can be decoded.
fn draw(
    images: &GivenImages,
    taken: &HashSet<Sample>,
    n: usize,
    decoding: DecodeRules,
) -> anyhow::Result<Vec<Sample>> {
    let n_images = images.index.n_samples();
    let permutation = Permutation::new(n_images, RANDOM_SEED, 0);

    let mut drawn = Vec::new();
    for sample in (0..n_images).map(|place| Sample(permutation.at(place))) {
        if drawn.len() == n {
            break;
        }
        if !taken.contains(&sample) && whole_pictures(&images.index, &[sample], decoding)?[0].is_some() {
            drawn.push(sample);
        }
    }
    Ok(drawn)
}

/// Returns at most `n` images that are not `taken`, the most useful first.
fn choose(
    source: &FeatureSource,
    images: &GivenImages,
    labels: Option<&Labels>,
    taken: &HashSet<Sample>,
    n: usize,
) -> anyhow::Result<Vec<Sample>> {
    if n == 0 {
        return Ok(Vec::new());
    }
    let considered = images.index.some(N_CONSIDERED + taken.len() as u64).into_iter();
    let considered = considered
        .filter(|sample| !taken.contains(sample))
        .take(N_CONSIDERED as usize);

    let rows = source.rows(&images.index, &considered.sorted_unstable().collect_vec())?;
    if rows.samples.is_empty() {
        return Ok(Vec::new());
    }
    let examples = labels.map(|labels| labels.examples(source)).transpose()?;

    tracing::info!(
        "choosing among {} of the {} images",
        rows.samples.len(),
        images.index.n_samples()
    );
    let candidates = Candidates::new(&rows.features, examples.as_ref().map(|(_, examples)| examples))?;
    Ok(candidates
        .choose(n)
        .into_iter()
        .map(|row| rows.samples[row])
        .collect())
}

/// Ends with the command that comes next.
fn summary(options: &ChooseOptions, n_images: usize) -> String {
    let to = options.to.display();
    let mut text = format!("wrote {to}: {} to label\n", counted(n_images as u64, "image"));
    let _ = match &options.page {
        Some(page) => write!(
            text,
            "open {} in a browser, label the images, and save the table as {to}",
            page.display()
        ),
        None => write!(text, "fill in its column \"class\""),
    };

    let inputs = std::iter::once(&options.source)
        .chain(&options.images)
        .map(|path| shell_word(path))
        .join(" ");
    let labels = format!(
        "{} --labels {}",
        options.labels.as_words(),
        shell_word(&options.to)
    );
    let encoder = options.encoder.as_words(options.side);
    format!("{text}; then run\n  m2t predict {inputs}{encoder}{labels} --spread --to predictions.csv")
}
