//! Reads the phases of a recovery from `events.jsonl`: the events between a fault and the next step.
//!
//! Each kind of event is reported under its own name, so a new kind needs no change here.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use m2t_run_files::LoggedEvent;

/// Returns the seconds from the fault to the first event of each kind. Ignores events after the next step,
/// which came `took` after the fault. The coordinator runs on this machine, so both use the same clock.
pub fn after(events: &Path, fault: SystemTime, took: Duration) -> Result<BTreeMap<String, f64>> {
    let text =
        std::fs::read_to_string(events).with_context(|| format!("cannot read {}", events.display()))?;
    let since_epoch = fault.duration_since(UNIX_EPOCH).unwrap_or_default();
    Ok(first_of_each(
        &text,
        since_epoch.as_secs_f64(),
        took.as_secs_f64(),
    ))
}

fn first_of_each(text: &str, fault: f64, took: f64) -> BTreeMap<String, f64> {
    let mut phases = BTreeMap::new();
    // An incomplete last line is ignored: its event is later than the step.
    for event in text
        .lines()
        .filter_map(|line| serde_json::from_str::<LoggedEvent>(line).ok())
    {
        let after = event.at.0 as f64 / 1000.0 - fault;
        // Events have times in whole milliseconds, so one right after the fault may seem to be earlier.
        if after > -0.001 && after <= took {
            phases.entry(event.kind).or_insert(after.max(0.0));
        }
    }
    phases
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_event_of_each_kind_between_fault_and_step_counts() {
        let event = |at: u64, kind: &str| format!(r#"{{"at":{at},"kind":"{kind}","text":"…"}}"#) + "\n";
        let text = event(9_000, "generation_formed")
            + &event(10_100, "generation_ended")
            + &event(10_500, "generation_formed")
            + &event(10_700, "generation_formed")
            + &event(19_000, "machine_ready")
            + r#"{"at":190"#;
        let phases = first_of_each(&text, 10.0, 2.0);
        let rounded: Vec<(&str, i64)> = phases
            .iter()
            .map(|(kind, after)| (kind.as_str(), (after * 1000.0).round() as i64))
            .collect();
        assert_eq!(rounded, [("generation_ended", 100), ("generation_formed", 500)]);
    }
}
