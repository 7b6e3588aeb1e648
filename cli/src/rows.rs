//! The layout of rows for a terminal.

use m2t_program::rows::INDENT;
use m2t_run_files::quality::EXPORT;
use textwrap::core::display_width;

/// Longer lines are hard to read.
const WIDEST: usize = 120;
const NARROWEST: usize = 40;

/// Lays out a row for the terminal. The command that exports stays on one line.
pub(crate) fn fitted(name: &str, text: &str) -> String {
    let text = match name {
        EXPORT => text.to_owned(),
        _ => broken(text, width() - INDENT).join(&format!("\n{:INDENT$}", "")),
    };
    format!("{name:<0$} {text}", INDENT - 1)
}

/// Leaves the last column free, where terminals differ in when they wrap.
fn width() -> usize {
    let columns = crossterm::terminal::size().map_or(0, |(columns, _)| usize::from(columns));
    columns.checked_sub(1).unwrap_or(WIDEST).clamp(NARROWEST, WIDEST)
}

fn broken(text: &str, width: usize) -> Vec<String> {
    let mut lines = Vec::new();
    for paragraph in text.lines() {
        let mut line = String::new();
        for phrase in phrases(paragraph) {
            if !line.is_empty() && display_width(&line) + 1 + display_width(&phrase) > width {
                lines.push(std::mem::take(&mut line));
            }
            if !line.is_empty() {
                line.push(' ');
            }
            line += &phrase;
        }
        lines.push(line);
    }
    lines
}

/// Splits at spaces, except within a command or a series of options up to the next punctuation, and before `%`.
fn phrases(text: &str) -> Vec<String> {
    let mut phrases: Vec<String> = Vec::new();
    // Words that still belong to the last phrase, unless an option lengthens it.
    let mut n_awaited = 0;
    let mut is_typed = false;

    for word in text.split_whitespace() {
        let is_option = word.starts_with("--");
        let continues = n_awaited > 0 || (is_typed && is_option);
        match phrases.last_mut() {
            Some(last) if continues || word.starts_with('%') => *last += &format!(" {word}"),
            _ => phrases.push(word.to_owned()),
        }

        let ends = word.ends_with([',', ';', ':']);
        is_typed = !ends && (continues || is_option || word == "m2t");
        n_awaited = match word {
            _ if ends => 0,
            "m2t" => 2,
            _ if is_option => 1,
            _ => 0.max(n_awaited - 1),
        };
    }
    phrases
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn breaks_between_words_but_not_within_commands() {
        let text = "it has 63 %; try --set a=1 --set b=2, or run m2t readmit node1";
        let expected = [
            "it has",
            "63 %;",
            "try",
            "--set a=1 --set b=2,",
            "or run",
            "m2t readmit node1",
        ];
        assert_eq!(broken(text, 8), expected);
    }
}
