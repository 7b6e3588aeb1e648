//! Reading tables, lists and trees at a usual size, and at ten times that.

use std::path::Path;

use anyhow::Result;
use serde_json::Value;
use testbed::measurement::Measurement;

use super::json_lines;
use super::speed::cargo_bench;

const CASES: [&str; 6] = ["table", "repeated_names", "wide_table", "json", "list", "tree"];

pub(super) fn run(folder: &Path, runs: u32) -> Result<()> {
    for case in CASES {
        let mut usual = Vec::new();
        let mut large = Vec::new();
        for _ in 0..runs {
            usual.extend(json_lines(cargo_bench("inputs").arg(folder).args([case, "1"]))?);
            large.extend(json_lines(cargo_bench("inputs").arg(folder).args([case, "10"]))?);
        }

        let median = |lines: &[Value], field| sorted(lines, field)[lines.len() / 2];
        let growth = |field| median(&large, field) / median(&usual, field);
        let line = Measurement::new("inputs", case, "s", &sorted(&large, "cpu_seconds"))
            .with("peak_mb", median(&large, "peak_mb"))
            .with("cpu_growth", growth("cpu_seconds"))
            .with("memory_growth", growth("peak_mb"));
        println!("{line}");
    }
    Ok(())
}

fn sorted(lines: &[Value], field: &str) -> Vec<f64> {
    let mut values = Vec::from_iter(lines.iter().filter_map(|line| line[field].as_f64()));
    values.sort_by(f64::total_cmp);
    values
}
