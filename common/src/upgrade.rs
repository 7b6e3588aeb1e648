//! Turns what earlier releases stored into today's forms, in memory. Only this module and `upgrade` of `m2t-run-files` know of releases.

pub mod recipe;
pub mod records;
