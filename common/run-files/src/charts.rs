//! The scripts and the style sheet with which the coordinator's page and the report draw a run.

pub const STYLE: &str = include_str!("../charts/page.css");
pub const ELEMENTS: &str = include_str!("../charts/elements.js");
pub const WORDS: &str = include_str!("../charts/words.js");
pub const CHART: &str = include_str!("../charts/chart.js");
