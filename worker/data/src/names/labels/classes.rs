//! Makes the names of folders of the classes in a table, without merging two classes or splitting one unnoticed.

use std::collections::BTreeMap;

use super::images::is_image;
use super::table::Row;

/// Longest name of a folder, in bytes.
const MAX_NAME: usize = 255;
/// What spreadsheets write into a cell without a value.
const NO_VALUE: [&str; 4] = ["N/A", "n/a", "#N/A", "#DIV/0!"];

/// The class that each folder stands for.
#[derive(Default)]
pub(super) struct ClassNames(BTreeMap<String, String>);

impl ClassNames {
    /// Returns the folder of the `class` that `row` names.
    pub(super) fn folder(&mut self, row: &Row<'_>, class: &str) -> Result<String, String> {
        // A quote that is never closed makes one cell of all following lines.
        let is_run_on = row.typed.contains('\n') && !row.typed.matches('"').count().is_multiple_of(2);
        if is_run_on {
            return Err(row.refuse("has a quote that is not closed", "close it"));
        }
        let is_name = !class.starts_with('.') && !class.contains(char::is_control) && class.len() <= MAX_NAME;
        if class.is_empty() || NO_VALUE.contains(&class) || !is_name || is_image(class) {
            let advice =
                "a label consists of an image's name and its class, which must do as the name of a folder";
            return Err(row.refuse("is not a label", advice));
        }
        let folder = class.replace(['/', '\\'], "_");
        let earlier = self.0.entry(folder.clone()).or_insert_with(|| class.to_owned());
        if earlier != class {
            let problem =
                format!("has a class that would share the folder {folder} with the class {earlier}");
            return Err(row.refuse(&problem, "rename one of them"));
        }
        Ok(folder)
    }

    /// Names the classes whose folders are called differently, and those that may be one class typed in two ways.
    pub(super) fn notes(&self) -> Vec<String> {
        let (mut notes, mut by_sound) = (Vec::new(), BTreeMap::new());
        for (folder, class) in &self.0 {
            if folder != class {
                notes.push(format!("the class {class} has the folder {folder}"));
            }
            let whole = class.strip_suffix(".0").unwrap_or(class);
            let sound = whole.to_lowercase().replace([' ', '_'], "");
            if let Some(other) = by_sound.insert(sound, class) {
                notes.push(format!(
                    "\"{other}\" and \"{class}\" are taken as two classes; if they are one, correct the table and arrange into an empty folder"
                ));
            }
        }
        notes
    }
}
