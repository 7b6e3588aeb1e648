//! The scripts and the style sheet with which the coordinator's page and the report draw a run.

pub const STYLE: &str = include_str!("../charts/page.css");
pub const ELEMENTS: &str = include_str!("../charts/elements.js");
pub const WORDS: &str = include_str!("../charts/words.js");
pub const CHART: &str = include_str!("../charts/chart.js");

/// The charts of every run as JSON, with their titles and axes. The type `Chart` of `m2t report` explains the keys.
pub const LIST: &str = include_str!("../charts/list.json");
/// The same as a script.
pub const LIST_SCRIPT: &str = concat!("export const CHARTS = ", include_str!("../charts/list.json"));
