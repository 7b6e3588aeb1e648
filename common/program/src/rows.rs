//! Rows of a name and a text, as the plan and the summary of a run have them.

/// The column at which the texts begin.
pub const INDENT: usize = 10;

pub type Row = (&'static str, String);

/// Lays out the rows for a pipe or a file. It breaks no line, but indents the further lines of a text.
pub fn lines(rows: &[Row]) -> String {
    let mut lines = Vec::new();
    for (name, text) in rows {
        let text = text.replace('\n', &format!("\n{:INDENT$}", ""));
        lines.push(format!("{name:<INDENT$}{text}"));
    }
    lines.join("\n")
}
