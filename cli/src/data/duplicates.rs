//! `m2t data check --duplicates`: lists the duplicates within each split, and the leaks between the splits.

mod page;

use std::io::{self, Write};
use std::path::PathBuf;

use clap::Args;
use itertools::Itertools;
use m2t_common::recipe::sampler::Sample;
use m2t_common::{UsageError, counted, refuse};
use m2t_data::decode::DecodeRules;
use m2t_data::duplicates::Duplicates;
use m2t_data::labels::FORMULA_SIGNS;
use m2t_data::{Cache, Index, IndexError, Opener, held_out};
use m2t_system::OutputKind;
use serde::Serialize;

const TABLE: OutputKind = OutputKind("a table of duplicates");
const PAGE: OutputKind = OutputKind("a page of duplicates");
const COLUMNS: [&str; 6] = [
    "group",
    "kind",
    "similarity",
    "classes_differ",
    "file",
    "duplicate_of",
];

#[derive(Args)]
#[command(next_help_heading = "Duplicates")]
pub(super) struct DuplicateOptions {
    /// Also list duplicates, and leaks between the splits. Deletes nothing
    #[arg(long)]
    pub(super) duplicates: bool,
    /// Held-out images to check or to search, too. May be given several times [default: with --duplicates, splits such as val and
    /// test beside the others]
    #[arg(long, value_name = "DIR", help_heading = None)]
    pub(super) val: Vec<PathBuf>,
    /// Write the pairs to this CSV file instead of printing them
    #[arg(
        short = 'o',
        long,
        visible_alias = "output",
        value_name = "FILE",
        requires = "duplicates"
    )]
    to: Option<PathBuf>,
    /// Show the pairs side by side in this HTML file
    #[arg(long, value_name = "FILE", requires = "duplicates")]
    page: Option<PathBuf>,
}

#[derive(Serialize)]
pub(super) struct Listing<'a> {
    splits: Vec<Split>,
    /// One for each image but the first of its group. Leaks come first.
    pairs: Vec<Row<'a>>,
}

#[derive(Serialize)]
struct Split {
    path: String,
    n_images: u64,
    n_duplicates: u64,
    n_leaks: u64,
}

#[derive(Serialize)]
struct Row<'a> {
    group: usize,
    kind: Kind,
    /// `None` if the names connect the two.
    similarity: Option<f64>,
    classes_differ: bool,
    file: String,
    duplicate_of: String,
    #[serde(skip)]
    images: [Place<'a>; 2],
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum Kind {
    /// The image's group begins in an earlier split.
    Leak,
    Duplicate,
}

#[derive(Clone, Copy)]
struct Place<'a> {
    split: usize,
    index: &'a Index,
    sample: Sample,
}

impl DuplicateOptions {
    /// Refuses files that cannot be written, before any image is read.
    pub(super) fn check_outputs(&self) -> anyhow::Result<()> {
        if self.to.is_some() && self.to == self.page {
            refuse!("--to and --page name the same file; give each its own");
        }
        for (kind, file) in [(TABLE, &self.to), (PAGE, &self.page)] {
            if let Some(file) = file {
                kind.check(file).map_err(UsageError::of)?;
            }
        }
        Ok(())
    }

    /// Opens the other splits, if they are named or duplicates are asked for.
    pub(super) fn held_out(
        &self,
        train: &Index,
        annotations: &[PathBuf],
        cache: &Cache,
    ) -> Result<Vec<Index>, UsageError> {
        let opener = || Opener::new(cache).anew().held_out().without(annotations);
        if !self.duplicates || !self.val.is_empty() {
            return self
                .val
                .iter()
                .map(|path| opener().open(path).map_err(UsageError::of))
                .collect();
        }

        let mut splits = Vec::new();
        for path in held_out::all_paths(train).map_err(UsageError::of)? {
            match opener().open(&path) {
                Ok(split) => splits.push(split),
                Err(IndexError::NoImage { .. }) => {}
                Err(error) => refuse!(
                    "cannot search {} for duplicates: {error}; hint: or name the splits to search with --val",
                    path.display()
                ),
            }
        }
        Ok(splits)
    }

    pub(super) fn write_files(&self, listing: &Listing<'_>, rules: DecodeRules) -> anyhow::Result<()> {
        if let Some(to) = &self.to {
            let table = listing.to_csv()?;
            TABLE.write(to, |file| file.write_all(&table))?;
        }
        if let Some(to) = &self.page {
            let page = page::html(listing, rules)?;
            PAGE.write(to, |file| file.write_all(page.as_bytes()))?;
        }
        Ok(())
    }

    pub(super) fn print(&self, listing: &Listing<'_>, out: &mut impl Write) -> io::Result<()> {
        if self.to.is_none() && !listing.pairs.is_empty() {
            let width = listing
                .pairs
                .iter()
                .map(|row| row.file.chars().count())
                .max()
                .unwrap_or(0);
            writeln!(out, "\nkind       similarity  {:width$}  duplicate of", "file")?;
            for row in &listing.pairs {
                let [file, other] =
                    [&row.file, &row.duplicate_of].map(|name| name.replace(char::is_control, "?"));
                writeln!(
                    out,
                    "{:9}  {:10}  {file:width$}  {other}",
                    row.kind.name(),
                    row.evidence()
                )?;
            }
        }

        writeln!(out, "\n{}", listing.sentences().join("\n"))?;
        for file in self.to.iter().chain(&self.page) {
            writeln!(out, "wrote {}", file.display())?;
        }
        Ok(())
    }
}

impl<'a> Listing<'a> {
    pub(super) fn new(indexes: &[&'a Index], found: &Duplicates) -> Self {
        let mut pairs = Vec::new();
        for (group, of_group) in (1..).zip(found.by_group()) {
            let first = Place::of(indexes, of_group[0].images[0]);
            for pair in of_group {
                let [other, own] = pair.images.map(|image| Place::of(indexes, image));
                let classes = [own, other].map(|place| place.index.entry(place.sample).class_name);
                pairs.push(Row {
                    group,
                    kind: if own.split == first.split {
                        Kind::Duplicate
                    } else {
                        Kind::Leak
                    },
                    similarity: pair
                        .similarity
                        .map(|share| (f64::from(share) * 1e3).round() / 1e3),
                    classes_differ: classes[0] != classes[1] && !classes.contains(&""),
                    file: own.name(),
                    duplicate_of: other.name(),
                    images: [own, other],
                });
            }
        }
        pairs.sort_by_key(|row| row.kind);

        let count = |split, kind| {
            pairs
                .iter()
                .filter(|row| (row.images[0].split, row.kind) == (split, kind))
                .count() as u64
        };
        let splits = indexes.iter().enumerate().map(|(split, index)| Split {
            path: index.root().display().to_string(),
            n_images: index.n_samples(),
            n_duplicates: count(split, Kind::Duplicate),
            n_leaks: count(split, Kind::Leak),
        });
        Self {
            splits: splits.collect(),
            pairs,
        }
    }

    fn sentences(&self) -> Vec<String> {
        let mut sentences = Vec::new();
        for (number, split) in self.splits.iter().enumerate() {
            let mut found = counted(split.n_duplicates, "duplicate");
            if number > 0 {
                let earlier = self.splits[..number].iter().map(|split| &split.path).join(" or ");
                found += &format!(", {} from {earlier}", counted(split.n_leaks, "leak"));
            }
            sentences.push(format!(
                "{}: {}, {found}",
                split.path,
                counted(split.n_images, "image")
            ));
        }

        if let n @ 1.. = self.pairs.iter().filter(|row| row.classes_differ).count() {
            sentences.push(format!("the classes differ in {}", counted(n as u64, "pair")));
        }
        sentences
    }

    fn to_csv(&self) -> anyhow::Result<Vec<u8>> {
        let mut table = csv::Writer::from_writer(Vec::new());
        table.write_record(COLUMNS)?;
        for row in &self.pairs {
            table.write_record([
                row.group.to_string(),
                row.kind.name().to_owned(),
                row.similarity.iter().join(""),
                row.classes_differ.to_string(),
                path_cell(&row.file),
                path_cell(&row.duplicate_of),
            ])?;
        }
        Ok(table.into_inner()?)
    }
}

impl Row<'_> {
    fn evidence(&self) -> String {
        self.similarity
            .map_or_else(|| "by name".to_owned(), |share| format!("{share:.2}"))
    }
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Self::Leak => "leak",
            Self::Duplicate => "duplicate",
        }
    }
}

impl<'a> Place<'a> {
    fn of(indexes: &[&'a Index], image: usize) -> Self {
        let mut split = 0;
        let mut sample = image as u64;
        while sample >= indexes[split].n_samples() {
            sample -= indexes[split].n_samples();
            split += 1;
        }
        Self {
            split,
            index: indexes[split],
            sample: Sample(sample),
        }
    }

    fn name(self) -> String {
        self.index.locate(self.sample).display().to_string()
    }
}

/// Spells a path so that no spreadsheet takes it for a formula.
fn path_cell(path: &str) -> String {
    let prefix = if path.starts_with(FORMULA_SIGNS) { "./" } else { "" };
    format!("{prefix}{path}")
}
