//! Turns the bytes of a table into rows of cells: encoding, line ends, separator and invisible characters.

use csv::ReaderBuilder;
use encoding_rs::{Encoding, UTF_8};

use super::images::{ImageNames, Match, tidy};
use super::records::Entry;
use super::size::Size;
use super::{FORMULA_SIGNS, LabelFile};

/// In the order in which they win a tie. A space separates only the first two cells.
const SEPARATORS: [u8; 5] = *b",\t;| ";
/// Most characters of a line that a message quotes.
const MAX_QUOTED: usize = 200;

pub(super) struct Table<'a> {
    pub(super) file: &'a str,
    /// Without the empty ones.
    pub(super) rows: Vec<Row<'a>>,
    /// Whether it has one column, which names no image.
    pub(super) is_list: bool,
}

pub(super) struct Row<'a> {
    file: &'a str,
    /// What `line` counts: lines, or the entries of JSON or XML.
    unit: &'static str,
    line: usize,
    pub(super) typed: &'a str,
    /// Tidy, and without the empty ones at the end.
    pub(super) fields: Vec<String>,
}

/// Returns the text of an annotation, or `None` if it is binary. What is not UTF-8 becomes U+FFFD, because it often lies in a field
/// that nothing reads, such as the path on the author's machine.
pub fn text_of(bytes: &[u8]) -> Option<String> {
    let (text, ..) = UTF_8.decode(bytes);
    (!text.contains('\0')).then(|| with_plain_line_ends(&text))
}

/// Returns the text of a table, with "\n" at the ends of its lines. A byte order mark wins over the option.
pub(super) fn decode(file: LabelFile<'_>) -> Result<String, String> {
    let LabelFile { name, bytes, options } = file;
    if bytes.starts_with(b"PK\x03\x04") || bytes.starts_with(b"\xD0\xCF\x11\xE0") {
        return Err(format!(
            "{name} is a workbook or an archive, not text; save the table as CSV"
        ));
    }

    let label = options.encoding.as_deref().unwrap_or(UTF_8.name());
    let encoding = Encoding::for_label(label.as_bytes()).ok_or_else(|| {
        format!("--encoding {label} is not known; write a name such as utf-8, windows-1251 or shift_jis")
    })?;

    let (text, encoding, is_malformed) = encoding.decode(bytes);
    let text = with_plain_line_ends(&text);
    // UTF-16 without its mark has both faults, and the zeros tell more.
    let (wrong, problem, example) = if text.contains('\0') {
        ('\0', "has a zero byte".to_owned(), "utf-16")
    } else if is_malformed {
        let problem = format!("is not text in {}", encoding.name());
        (char::REPLACEMENT_CHARACTER, problem, "windows-1252")
    } else {
        return check_cells(name, &text).map(|()| text);
    };
    let line = text.lines().take_while(|line| !line.contains(wrong)).count();
    Err(format!(
        "line {} of {name} {problem}; save the file in UTF-8, or name its encoding, as in --encoding {example}",
        line + 1
    ))
}

fn with_plain_line_ends(text: &str) -> String {
    // Old programs end a file with Ctrl-Z.
    text.trim_end_matches('\x1a')
        .replace("\r\n", "\n")
        .replace('\r', "\n")
}

/// Refuses a text with too many cells at any separator, before they take memory.
fn check_cells(file: &str, text: &str) -> Result<(), String> {
    let mut counts = [0; 256];
    for byte in text.bytes() {
        counts[usize::from(byte)] += 1;
    }

    let others = SEPARATORS.into_iter().filter(|byte| *byte != b' ');
    let n_separators = others.map(|byte| counts[usize::from(byte)]).max().unwrap_or(0);
    let n_cells = n_separators + counts[usize::from(b'\n')];
    let size = Size {
        n_rows: n_cells,
        n_columns: 1,
        n_written: n_cells,
    };
    size.check(file)
}

impl<'a> Table<'a> {
    pub(super) fn size(&self) -> Size {
        let lengths = self.rows.iter().map(|row| row.fields.len());
        Size {
            n_rows: self.rows.len(),
            n_columns: lengths.clone().max().unwrap_or(0),
            n_written: lengths.sum(),
        }
    }

    pub(super) fn of_entries(file: &'a str, entries: &'a [Entry]) -> Self {
        let row = |entry: &'a Entry| Row {
            file,
            unit: "entry",
            line: entry.number,
            typed: &entry.shown,
            fields: entry.cells.iter().map(|cell| tidy(cell)).collect(),
        };
        Self {
            file,
            rows: entries.iter().map(row).collect(),
            is_list: false,
        }
    }

    /// Splits at the separator with which most rows name an image, or else at the first that the first line has.
    pub(super) fn split(file: &'a str, text: &'a str, names: &ImageNames<'_>) -> Self {
        let is_label = |row: &&Row<'_>| row.n_cells() > 1 && row.names_an_image(names);
        let mut best = Vec::new();
        let mut n_best = 0;
        for separator in SEPARATORS
            .into_iter()
            .filter(|byte| text.as_bytes().contains(byte))
        {
            let rows = rows(file, text, separator);
            let n_labels = rows.iter().filter(is_label).count();
            if n_labels > n_best {
                best = rows;
                n_best = n_labels;
            }
        }

        if n_best == 0 {
            let first = text.trim_start().lines().next().unwrap_or_default().trim_end();
            let separator = SEPARATORS
                .into_iter()
                .find(|byte| first.as_bytes().contains(byte));
            best = rows(file, text, separator.unwrap_or(b' '));
        }

        let is_list = n_best == 0 && best.first().is_some_and(|first| first.fields.len() == 1);
        Self {
            file,
            rows: best,
            is_list,
        }
    }
}

/// Returns the tidy text of a cell. Quotes that follow a space are still there, because the reader of CSV keeps them.
fn unquoted(cell: &str) -> String {
    let inner = cell
        .trim()
        .strip_prefix('"')
        .and_then(|rest| rest.strip_suffix('"'));
    let text = inner.filter(|inner| !inner.contains('"')).unwrap_or(cell);
    tidy(without_apostrophe(text))
}

/// Removes the apostrophe that keeps a spreadsheet from taking a name for a formula.
fn without_apostrophe(cell: &str) -> &str {
    let rest = cell.strip_prefix('\'');
    rest.filter(|rest| rest.starts_with(FORMULA_SIGNS))
        .unwrap_or(cell)
}

/// Returns the cells of `text` at every separator.
pub(super) fn all_cells(text: &str) -> impl Iterator<Item = String> {
    let rows = SEPARATORS
        .into_iter()
        .flat_map(|separator| rows("", text, separator));
    rows.flat_map(|row| row.fields)
}

fn rows<'a>(file: &'a str, text: &'a str, separator: u8) -> Vec<Row<'a>> {
    let mut rows = Vec::new();
    if separator == b' ' {
        for (line, typed) in (1..).zip(text.lines()) {
            rows.push(Row::new(file, line, typed, typed.trim().splitn(2, ' ')));
        }
    } else {
        let mut builder = ReaderBuilder::new();
        builder.delimiter(separator).has_headers(false).flexible(true);
        let mut reader = builder.from_reader(text.as_bytes());

        let mut record = csv::StringRecord::new();
        let mut start = 0;
        let mut line = 1;
        while reader
            .read_record(&mut record)
            .expect("text in memory is readable")
        {
            let end = reader.position().byte() as usize;
            // The reader skips empty lines.
            let typed = text[start..end].trim_start_matches('\n');
            line += end - start - typed.len();
            rows.push(Row::new(file, line, typed.trim_end_matches('\n'), record.iter()));
            line += typed.matches('\n').count();
            start = end;
        }
    }

    rows.retain(|row| !row.fields.is_empty());
    rows
}

impl<'a> Row<'a> {
    fn new<'b>(file: &'a str, line: usize, typed: &'a str, cells: impl Iterator<Item = &'b str>) -> Self {
        let mut fields: Vec<String> = cells.map(unquoted).collect();
        while fields.pop_if(|last| last.is_empty()).is_some() {}
        Self {
            file,
            unit: "line",
            line,
            typed,
            fields,
        }
    }

    pub(super) fn field(&self, column: usize) -> &str {
        self.fields.get(column).map_or("", String::as_str)
    }

    /// Number of cells that are not empty.
    pub(super) fn n_cells(&self) -> usize {
        self.fields.iter().filter(|field| !field.is_empty()).count()
    }

    fn names_an_image(&self, names: &ImageNames<'_>) -> bool {
        self.fields.iter().any(|field| names.find(field) != Match::None)
    }

    /// Returns the place and the text of the row: `line 3 of a.csv, "a.jpg,fox"`.
    pub(super) fn cite(&self) -> String {
        format!("{}, \"{}\"", self.place(), self.quoted())
    }

    pub(super) fn refuse(&self, problem: &str, advice: &str) -> String {
        format!("{} {problem}: \"{}\"; {advice}", self.place(), self.quoted())
    }

    pub(super) fn place(&self) -> String {
        format!("{} {} of {}", self.unit, self.line, self.file)
    }

    /// Returns the row as it was typed, without the control characters that a terminal would obey.
    fn quoted(&self) -> String {
        let shown = |c: char| if c.is_control() && c != '\t' { ' ' } else { c };
        let mut characters = self.typed.chars().map(shown);
        let quoted: String = characters.by_ref().take(MAX_QUOTED).collect();
        quoted + characters.next().map_or("", |_| "…")
    }
}
