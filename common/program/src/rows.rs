//! Rows of a name and a text, as the plan and the summary of a run have them.

/// The column at which the texts begin.
pub const INDENT: usize = 10;

pub type Row = (&'static str, String);

/// Returns one line per row, for a pipe or a file.
pub fn lines(rows: &[Row]) -> String {
    let lines = Vec::from_iter(rows.iter().map(|(name, text)| format!("{name:<INDENT$}{text}")));
    lines.join("\n")
}
