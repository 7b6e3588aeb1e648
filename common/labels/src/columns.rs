//! Finds in a table the header, the rows with labels, and the columns of images and classes.

mod class_column;
mod forms;

use std::collections::{BTreeSet, HashMap, HashSet};

use itertools::Itertools;

use super::classes::means_unlabelled;
use super::images::{ImageNames, Match, is_image};
use super::parts::{Split, flag};
use super::table::{Row, Table};
use super::{Draw, TableOptions};

/// Headers, in lower case and without anything but letters and digits.
const OF_IMAGES: [&str; 14] = [
    "imageid",
    "image",
    "imagename",
    "imagepath",
    "img",
    "filename",
    "filenames",
    "filepath",
    "file",
    "fname",
    "path",
    "photo",
    "name",
    "id",
];
/// One of an earlier group wins over those of a later one.
const OF_CLASSES: [&[&str]; 3] = [
    &["label", "labels", "class", "predictionstring"],
    &[
        "classname",
        "labelname",
        "category",
        "classid",
        "categoryid",
        "target",
        "species",
        "breed",
        "wnid",
        "synset",
    ],
    &["choice"],
];
/// A header lies within so many rows.
const MAX_TITLE_ROWS: usize = 64;

pub(super) struct Columns<'a> {
    pub(super) image: usize,
    class: ClassColumns<'a>,
    pub(super) split: Option<Split>,
    pub(super) has_header: bool,
    /// Says how m2t chose each image, in a table of `m2t choose`.
    draws: Option<usize>,
    /// Whether it is a table of `m2t predict`.
    has_guesses: bool,
    /// The rows with labels.
    pub(super) rows: Vec<&'a Row<'a>>,
    pub(super) notes: Vec<String>,
    pub(super) warnings: Vec<String>,
}

enum ClassColumns<'a> {
    /// Its cells are the classes.
    One(usize),
    /// Each has a class as its header, and says whether a row belongs to it.
    OneHot(Vec<(usize, &'a str)>),
}

/// How well a column names images. An earlier field counts more.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Merit {
    /// Whole file names.
    n_exact: usize,
    is_titled: bool,
    n_named: usize,
}

/// A table, divided at its header.
struct Body<'a> {
    header: Option<&'a Row<'a>>,
    /// The columns with each [`key`] in the header.
    titles: HashMap<String, Vec<usize>>,
    rows: Vec<&'a Row<'a>>,
    n_columns: usize,
    split: Option<Split>,
    /// The row that messages about the whole table quote.
    example: &'a Row<'a>,
}

impl<'a> Columns<'a> {
    /// The table must have a row.
    pub(super) fn find(
        table: &'a Table<'a>,
        names: &ImageNames<'_>,
        options: &TableOptions,
    ) -> Result<Self, String> {
        let mut body = Body::of(table, names, options);
        let image = match &options.image_column {
            Some(wanted) => body.named(wanted, "--image-column")?,
            None => body.image_column(names)?,
        };
        let mut notes = Vec::from_iter(body.keep_labels(image, names));

        let named = options.class_column.as_ref();
        let named = named
            .map(|wanted| body.named(wanted, "--class-column"))
            .transpose()?;
        body.split = body.find_split(image, named);

        let class = match (named, body.one_hot(image)) {
            (None, Some(columns)) => {
                notes
                    .push("the table has a column for each class, so its headers are the classes".to_owned());
                ClassColumns::OneHot(columns)
            }
            _ => ClassColumns::One(body.single(image, named, &mut notes)?),
        };

        let mut warnings = Vec::new();
        if let ClassColumns::One(class) = class {
            warnings.extend(body.one_of_many(image, class));
            if named.is_none() && body.is_imported(class) {
                warnings.push(format!(
                    "column {} was imported into Label Studio, and may hide answers of the same name; use its full JSON export",
                    body.title(class)
                ));
            }
            if !options.ignores_split {
                warnings.extend(body.unread_split(image, class)?);
            }
        }

        let mut draws = body.titled(&[Draw::COLUMN]).into_iter();
        let draws = draws.find(|column| {
            body.rows
                .iter()
                .any(|row| Draw::of_cell(row.field(*column)).is_some())
        });
        let has_guesses = body.titled(&["file", "class", "confidence"]).len() == 3;
        if has_guesses {
            notes.push("the table has confidences, so its classes may be guesses of m2t predict".to_owned());
        }

        Ok(Self {
            image,
            class,
            draws,
            has_guesses,
            split: body.split.filter(|_| !options.ignores_split),
            has_header: body.header.is_some(),
            rows: body.rows,
            notes,
            warnings,
        })
    }

    /// A row that a person has added to a table of m2t is no random draw either.
    pub(super) fn draw_of(&self, row: &Row<'_>) -> Draw {
        match self.draws {
            Some(column) => Draw::of_cell(row.field(column)).unwrap_or(Draw::Chosen),
            None if self.has_guesses => Draw::Chosen,
            None => Draw::Given,
        }
    }

    /// Returns the classes of a row as the table writes them.
    pub(super) fn classes_of(&self, row: &Row<'_>) -> Result<BTreeSet<String>, String> {
        match &self.class {
            ClassColumns::One(column) => super::classes_of_cell(row.field(*column)).ok_or_else(|| {
                row.refuse(
                    "has JSON without choices, a taxonomy or labelled boxes in place of a class",
                    "name another column with --class-column",
                )
            }),
            ClassColumns::OneHot(columns) => {
                let marked = columns.iter().filter(|(column, class)| {
                    flag(row.field(*column)) == Some(true) && !means_unlabelled(class)
                });
                Ok(marked.map(|(_, class)| (*class).to_owned()).collect())
            }
        }
    }
}

impl<'a> Body<'a> {
    /// The header is the last row with a known title before the first image. Title rows precede it.
    fn of(table: &'a Table<'a>, names: &ImageNames<'_>, options: &TableOptions) -> Self {
        let wanted = [&options.image_column, &options.class_column]
            .into_iter()
            .flatten();
        let wanted: Vec<String> = wanted
            .filter(|title| !is_number(title))
            .map(|title| key(title))
            .collect();

        let is_title = |cell: &String| {
            let key = key(cell);
            let mut known = OF_IMAGES.iter().chain(OF_CLASSES.iter().copied().flatten());
            known.any(|known| *known == key) || wanted.contains(&key)
        };
        let names_file =
            |cell: &String| is_image(cell) || (!is_number(cell) && names.find(cell) != Match::None);

        let above = table
            .rows
            .iter()
            .take_while(|row| !row.fields.iter().any(names_file));
        let is_header = |row: &Row<'_>| {
            let is_label = row.fields.iter().any(|cell| names.find(cell) != Match::None);
            row.n_cells() > 1 && !is_label && row.fields.iter().any(is_title)
        };
        let at = above.take(MAX_TITLE_ROWS).positions(is_header).last();

        let rows: Vec<_> = table.rows[at.map_or(0, |at| at + 1)..].iter().collect();
        let header = at.map(|at| &table.rows[at]);
        Self {
            example: header.or(rows.first().copied()).expect("the table has a row"),
            header,
            titles: header.map(titles_in).unwrap_or_default(),
            rows,
            n_columns: table.size().n_columns,
            split: None,
        }
    }

    fn named(&self, wanted: &str, option: &str) -> Result<usize, String> {
        let by_title = self.titled(&[&key(wanted)]).first().copied();
        let by_number = wanted
            .parse::<usize>()
            .ok()
            .filter(|number| (1..=self.n_columns).contains(number));
        let column = by_number.map(|number: usize| number - 1).or(by_title);
        column.ok_or_else(|| self.ambiguous(&format!("has no column {wanted}"), option))
    }

    /// Returns the column with the best [`Merit`], unless another one may be meant.
    fn image_column(&self, names: &ImageNames<'_>) -> Result<usize, String> {
        let merits = (0..self.n_columns)
            .map(|column| self.merit(column, names))
            .collect_vec();
        let best = merits.iter().max().copied().unwrap_or_default();
        if best.n_named == 0 {
            return Ok(self.titled(&OF_IMAGES).first().copied().unwrap_or(0));
        }

        // Numbers may be those of images, rows or classes. Without a header, only the first of two columns is clear.
        let column = merits.iter().position(|merit| *merit == best).unwrap_or(0);
        if column == 0 && self.n_columns == 2 && self.titled(OF_CLASSES[0]) != [0] {
            return Ok(column);
        }
        let has_names = self
            .cells(column)
            .any(|cell| !is_number(cell) && names.find(cell) != Match::None);

        let mut is_clear = best.n_exact > 0 || best.is_titled || has_names;
        for (other, merit) in merits.iter().enumerate() {
            let is_rival = if best.n_exact > 0 {
                2 * merit.n_exact > best.n_exact && (merit.is_titled || !best.is_titled)
            } else {
                let has_files = 2 * self.cells(other).filter(|cell| is_image(cell)).count() > self.rows.len();
                !has_names && (has_files || (merit.is_titled && 2 * merit.n_named > best.n_named))
            };
            if is_rival || *merit == best {
                let mut pairs = self.cells(column).zip(self.cells(other));
                is_clear &= pairs.all(|(one, other)| names.find(one).image() == names.find(other).image());
            }
        }

        match is_clear {
            true => Ok(column),
            false => Err(self.ambiguous("does not say which column has the images", "--image-column")),
        }
    }

    fn merit(&self, column: usize, names: &ImageNames<'_>) -> Merit {
        let cells: HashSet<&str> = self.cells(column).collect();
        let matches = cells.into_iter().map(|cell| names.find(cell)).collect_vec();
        let n_named = matches.iter().filter(|found| **found != Match::None).count();

        Merit {
            n_exact: matches
                .iter()
                .filter(|found| matches!(found, Match::Exact(_)))
                .count(),
            is_titled: n_named > 0 && OF_IMAGES.contains(&&*key(self.header_of(column))),
            n_named,
        }
    }

    fn cells(&self, column: usize) -> impl Iterator<Item = &str> {
        self.rows.iter().map(move |row| row.field(column))
    }

    /// Drops titles, repeated headers, totals and comments: rows whose cell is not like the names of the images.
    /// Returns a note if any but the header was dropped.
    fn keep_labels(&mut self, image: usize, names: &ImageNames<'_>) -> Option<String> {
        let has_digit = |cell: &str| cell.bytes().any(|byte| byte.is_ascii_digit());
        let is_found = |row: &Row<'_>| names.find(row.field(image)) != Match::None;
        let found = self
            .rows
            .iter()
            .filter(|row| is_found(row))
            .map(|row| row.field(image))
            .collect_vec();
        let need_extension = !found.is_empty() && found.iter().all(|cell| is_image(cell));
        let need_digit = !found.is_empty() && found.iter().all(|cell| has_digit(cell));

        let is_label = |row: &&Row<'_>| {
            let cell = row.field(image);
            let is_alike = !need_extension && (!need_digit || has_digit(cell)) && !cell.is_empty();
            let is_header = self.header.is_some_and(|header| header.fields == row.fields);
            is_found(row)
                || (!is_header && !cell.starts_with('#') && row.n_cells() > 1 && (is_image(cell) || is_alike))
        };
        let n_above = self.rows.iter().take_while(|row| !is_label(row)).count();
        let (labels, mut skipped): (Vec<_>, Vec<_>) = self.rows.iter().copied().partition(is_label);

        if self.header.is_none() && n_above > 0 && skipped[n_above - 1].n_cells() > 1 {
            // A header in other words than the known ones.
            let header = skipped.remove(n_above - 1);
            self.header = Some(header);
            self.titles = titles_in(header);
        }
        self.example = self.header.or(labels.first().copied()).unwrap_or(self.example);
        self.rows = labels;

        let n = skipped.len();
        let first = skipped.first()?.cite();
        Some(format!(
            "lines that name no image are skipped: {n}, such as {first}"
        ))
    }

    /// Returns the columns that may hold classes: not the images, the split, an empty one, or the row numbers of pandas or R.
    fn others(&self, image: usize) -> Vec<usize> {
        let is_used = |column: &usize| self.rows.iter().any(|row| !row.field(*column).is_empty());
        let is_index = |column: &usize| {
            let title = self.header.map(|header| key(header.field(*column)));
            *column < image && title.is_some_and(|title| matches!(&*title, "" | "unnamed0" | "index"))
        };

        let split = self.split.as_ref().map(|split| split.column);
        let columns = (0..self.n_columns).filter(is_used);
        columns
            .filter(|column| *column != image && Some(*column) != split && !is_index(column))
            .filter(|column| !self.is_bookkeeping(*column))
            .collect()
    }

    fn titled(&self, titles: &[&str]) -> Vec<usize> {
        let columns = titles.iter().filter_map(|title| self.titles.get(*title));
        columns.flatten().copied().sorted().collect()
    }

    fn title(&self, column: usize) -> String {
        match self.header.map(|header| header.field(column)) {
            None | Some("") => (column + 1).to_string(),
            Some(title) => format!("{} ({})", column + 1, title.escape_debug()),
        }
    }

    fn ambiguous(&self, problem: &str, option: &str) -> String {
        let advice = format!("give {option} a header, or a number from 1 to {}", self.n_columns);
        self.example.refuse(problem, &advice)
    }
}

/// Whether `cell` is the known header of a column of classes.
pub(super) fn is_class_title(cell: &str) -> bool {
    OF_CLASSES.iter().any(|titles| titles.contains(&&*key(cell)))
}

fn titles_in(header: &Row<'_>) -> HashMap<String, Vec<usize>> {
    header
        .fields
        .iter()
        .map(|title| key(title))
        .zip(0..)
        .into_group_map()
}

fn key(title: &str) -> String {
    title.to_lowercase().replace(|c: char| !c.is_alphanumeric(), "")
}

fn is_number(cell: &str) -> bool {
    cell.starts_with(|c: char| c.is_ascii_digit()) && cell.parse::<f64>().is_ok()
}
