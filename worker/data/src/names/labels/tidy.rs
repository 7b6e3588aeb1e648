//! Makes texts equal that look equal, such as a cell of a table and the name of an image.

use itertools::Itertools;
use unicode_normalization::UnicodeNormalization;

/// Removes what nobody sees: spaces of any kind beyond single ones, characters without a width, and the two ways to
/// write an accent.
pub(super) fn tidy(cell: &str) -> String {
    let is_invisible = |c: &char| {
        matches!(
            c,
            '\u{ad}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{2060}' | '\u{feff}'
        )
    };
    let visible: String = cell.chars().filter(|c| !is_invisible(c)).nfc().collect();
    visible.split_whitespace().join(" ")
}
