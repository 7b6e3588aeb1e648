//! Names that a short run does not always show: optional JSON fields, values of enums, and kinds of events.
//!
//! Another test keeps `docs/json.md` equal to the types that are written. Fields are listed by their path, because
//! the names of types are no part of the interface.

use std::fs;

use super::Names;
use crate::root;

/// Each document, and the heading of its table.
const DOCUMENTS: [(&str, &str); 5] = [
    ("status", "Status"),
    ("metrics.jsonl", "MetricsLine"),
    ("events.jsonl", "LoggedEvent"),
    ("evaluations.jsonl", "EvaluationLine"),
    ("log", "Lines of the log"),
];
/// The table of all kinds of events.
const EVENTS: &str = "coordinator/core/src/notice/severity.rs";

pub(super) fn list() -> Names {
    let mut names = Names::new();
    let page = fs::read_to_string(root().join("docs/json.md")).unwrap();
    for (document, heading) in DOCUMENTS {
        add_table(&page, heading, document, &mut names);
    }
    let events = fs::read_to_string(root().join(EVENTS)).unwrap();
    let kinds = events
        .split("(\"")
        .skip(1)
        .filter_map(|rest| rest.split('"').next());
    names.extend(kinds.map(|kind| format!("event {kind}")));
    names
}

/// Adds the rows below `heading`, if there is one, and those of the types that they name.
fn add_table(page: &str, heading: &str, path: &str, names: &mut Names) {
    let Some((_, after)) = page.split_once(&format!("# {heading}\n")) else {
        return;
    };
    let section = after.split("\n#").next().unwrap();
    let is_enum = section.contains("| text | meaning |");
    for row in section.lines().filter_map(|line| line.strip_prefix("| `")) {
        let (name, rest) = row.split_once("` | ").unwrap();
        if is_enum {
            names.insert(format!("value {path} = {name}"));
            continue;
        }
        let path = format!("{path} .{name}");
        let kind = rest.split('|').next().unwrap();
        for word in kind.split([' ', ',', ';']) {
            add_table(page, word, &path, names);
        }
        names.insert(format!("field {path}"));
    }
}
