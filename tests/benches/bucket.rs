//! Fetching and listing data in a distant bucket, against `rclone copy`.

use std::path::Path;

use anyhow::Result;
use serde_json::Value;
use testbed::measurement::{Measurement, median, rounded};

use super::speed::cargo_bench;
use super::{json_lines, largest, numbers, of_case};

pub(super) fn run(folder: &Path, runs: u32) -> Result<()> {
    let lines = json_lines(cargo_bench("bucket").arg(folder).arg(runs.to_string()))?;
    for case in ["objects", "pack", "tar_listing"] {
        let lines = of_case(&lines, case);
        let of = |side: &str, field: &str| {
            let results: Vec<Value> = lines.iter().map(|line| line[side].clone()).collect();
            numbers(&results, field)
        };
        let typical = |side, field| rounded(median(&of(side, field)));
        let line = Measurement::new("bucket", case, "s", &of("m2t", "seconds"))
            .against("rclone", &of("rclone", "seconds"))
            .with("bytes", largest(&lines, "bytes"))
            .with("requests", typical("m2t", "requests"))
            .with("peak_mb", typical("m2t", "peak_mb"))
            .with("baseline_requests", typical("rclone", "requests"))
            .with("baseline_peak_mb", typical("rclone", "peak_mb"));
        println!("{line}");
    }
    Ok(())
}
