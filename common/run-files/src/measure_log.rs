//! The measures on which the verdict on a run rests, from all records that have any.
//!
//! The metrics of a branch begin after its branch point, and those of any run lack the steps whose reports were lost with a worker
//! while no coordinator ran. Neither may change a verdict.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::Path;

use m2t_common::quality::verdict::MeasureHistory;
use m2t_common::quality::{EFFECTIVE_RANK, MeasureLog, NOT_FINITE};
use m2t_common::records::ownership::Ownership;
use m2t_common::{Recipe, Step};

use crate::checkpoints::CheckpointFolder;
use crate::{METRICS, MetricsLine, branch, if_found};

/// Replays the measures of all steps of the run in `folder`.
pub fn history(folder: &Path, recipe: &Recipe) -> io::Result<MeasureHistory> {
    history_upto(folder, recipe, Step(u64::MAX))
}

/// Replays the measures up to the step `last`.
pub fn history_upto(folder: &Path, recipe: &Recipe, last: Step) -> io::Result<MeasureHistory> {
    Ok(MeasureHistory::of(read(folder, last)?, recipe))
}

pub(crate) fn read(folder: &Path, last: Step) -> io::Result<MeasureLog> {
    let mut log = of_newest_checkpoint(folder);
    // Whoever continues or reports a run names a damaged record.
    if let Ok(Some(point)) = branch::point(folder) {
        log.extend(point.measures);
    }
    log.extend(of_metrics(folder)?);

    log.retain(|step, _| *step <= last);
    Ok(log)
}

fn of_newest_checkpoint(folder: &Path) -> MeasureLog {
    let listing = CheckpointFolder::of(folder).list_by_ledger().unwrap_or_default();
    let newest_first = listing.0.into_iter().rev();
    let mut own = newest_first.filter(|listed| listed.ownership == Ownership::Own);
    let newest = own.find_map(|listed| listed.manifest);
    newest.map(|manifest| manifest.measures).unwrap_or_default()
}

fn of_metrics(folder: &Path) -> io::Result<MeasureLog> {
    let mut log = MeasureLog::new();
    let Some(file) = if_found(File::open(folder.join(METRICS)))? else {
        return Ok(log);
    };

    let names = [EFFECTIVE_RANK, NOT_FINITE];
    for line in BufReader::new(file).split(b'\n') {
        let line = line?;
        // Few lines have any, and parsing all of a long run would delay its start.
        if let Ok(line) = str::from_utf8(&line)
            && names.iter().any(|name| line.contains(name))
            && let Ok(line) = MetricsLine::parse(line)
        {
            let both = [(Step(0), line.initial_measures), (Step(line.step), line.measures)];
            log.extend(
                both.into_iter()
                    .filter(|(_, measures)| names.iter().any(|name| measures.contains_key(*name))),
            );
        }
    }
    Ok(log)
}

#[cfg(test)]
mod tests {
    use m2t_common::quality::{FEATURE_SPREAD, Measures};
    use m2t_common::recipe::resolve::{RecipeSource, resolve};

    use super::*;

    #[test]
    fn the_history_of_measures_keeps_a_collapse_that_has_passed() {
        let measures =
            |spread| Measures::from([(FEATURE_SPREAD.into(), spread), (EFFECTIVE_RANK.into(), 400.0)]);
        let mut lines = [1, 2, 3, 4].map(|step| MetricsLine {
            step,
            ..MetricsLine::default()
        });
        lines[0].initial_measures = measures(0.5);
        lines[1].measures = measures(0.01);
        lines[2].measures = measures(0.6);

        let folder = tempfile::tempdir().unwrap();
        let text = lines.map(|line| serde_json::to_string(&line).unwrap() + "\n");
        std::fs::write(folder.path().join(METRICS), text.concat()).unwrap();

        let recipe = resolve(RecipeSource::Preset("8x_v100_100e"), &[], None).unwrap();
        let expected = MeasureHistory {
            initial: measures(0.5),
            later: [(Step(2), measures(0.01)), (Step(3), measures(0.6))].into(),
            newest: measures(0.6),
            newest_step: Step(3),
            first_collapse: Some(Step(2)),
            healthy_ranks: [(Step(2), None), (Step(3), Some(400.0))].into(),
            collapsed_ranks: [].into(),
        };
        assert_eq!(history(folder.path(), &recipe).unwrap(), expected);
    }
}
