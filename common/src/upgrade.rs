//! Turns what earlier releases stored into today's forms, in memory. No other module knows of releases.

pub mod history;
pub mod recipe;
pub mod records;
