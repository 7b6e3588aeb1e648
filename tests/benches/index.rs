//! Indexing a tar of tars as large as ImageNet's, and a tenth of it.

use std::path::Path;

use anyhow::Result;
use serde_json::Value;
use testbed::measurement::Measurement;

use super::json_lines;
use super::speed::cargo_bench;

const IMAGENET: u64 = 1_281_167;

pub(super) fn run(folder: &Path, runs: u32) -> Result<()> {
    for (case, n_entries) in [("tenth", IMAGENET / 10), ("imagenet", IMAGENET)] {
        let numbers = [n_entries.to_string(), runs.to_string()];
        let lines = json_lines(cargo_bench("index").arg(folder).args(numbers))?;
        let sorted = |opening: &str, field: &str| {
            let mut values: Vec<f64> = lines
                .iter()
                .map(|line| &line[opening][field])
                .filter_map(Value::as_f64)
                .collect();
            values.sort_by(f64::total_cmp);
            values
        };
        let median = |opening, field| sorted(opening, field)[lines.len() / 2];
        let line = Measurement::new("index", case, "s", &sorted("first", "seconds"))
            .with("entries", n_entries)
            .with("cpu_seconds", median("first", "cpu_seconds"))
            .with("peak_mb", median("first", "peak_mb"))
            .with("reopen_seconds", median("again", "seconds"));
        println!("{line}");
    }
    Ok(())
}
