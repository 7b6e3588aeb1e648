//! What the output folder knows of a run whose journal was deleted, damaged, or replaced by an older copy. Machines may still
//! train it, and the folder's metrics and checkpoints are not those of a new run.

use std::path::Path;

use m2t_common::protocol::machine::{DatasetInfo, StateSource};
use m2t_common::protocol::manifest::CheckpointName;
use m2t_common::protocol::verification::MismatchReport;
use m2t_common::recipe::schedule::Stretch;
use m2t_common::records::journal::{JournalState, Ruling, RulingKind};
use m2t_common::records::ledger::{Deadline, LEDGER_FILE, LedgerSpan, RunLedger};
use m2t_common::records::{COORDINATOR_FILE, CoordinatorFile};
use m2t_common::{Generation, Recipe, Step, Timestamp, refuse};
use m2t_coordinator_core::JournalRecord;
use m2t_run_files::checkpoints::CheckpointFolder;
use m2t_run_files::journal::{JOURNAL, OUTDATED, read_whole};
use m2t_run_files::{METRICS, RECIPE};
use serde::de::DeserializeOwned;

use crate::output::failed;

/// Moves a damaged journal away, so that it counts as lost. Refuses it unless `output` holds a run.
pub(crate) fn set_damaged_aside(state: &Path, output: &Path) -> anyhow::Result<()> {
    let path = state.join(JOURNAL);
    // A crash may leave an empty file, which is a new journal.
    let has_content = path.metadata().is_ok_and(|file| file.len() > 0);
    if !has_content || !read_whole(&path).is_err_and(|error| error.is_damage()) {
        return Ok(());
    }

    let shown = path.display();
    if !output.join(RECIPE).exists() && !output.join(METRICS).metadata().is_ok_and(|file| file.len() > 0) {
        refuse!(
            "could not open the journal {shown}: it is damaged; choose another folder with m2t-coordinator --state"
        );
    }

    std::fs::rename(&path, state.join(OUTDATED)).map_err(failed("write", &path))?;
    tracing::warn!("the journal {shown} is damaged, and was renamed to {OUTDATED}");
    Ok(())
}

/// Returns the records that are missing after `known`.
pub(crate) fn missing_records(known: &[JournalRecord], output: &Path) -> Vec<JournalRecord> {
    let Some(mut ledger) = read::<RunLedger>(output, LEDGER_FILE) else {
        return Vec::new();
    };

    let end = ledger.ledger.end();
    let last_digest = ledger.state_digest_at(end).map(str::to_owned);
    let recipe = read::<Recipe>(output, RECIPE).map(Box::new);
    let known = JournalState::of(known);
    let (generation, start) = known.starts.last_key_value().unzip();
    let committed = known.ledger.end().max(start.copied().unwrap_or_default());

    // A journal that is ahead of the ledger may have undone its skipped steps.
    let mut spans = ledger.ledger.spans.iter().chain(&ledger.begun);
    let is_current = spans.any(|span| Some(&span.generation) >= generation);

    let mut missing = Vec::new();
    if generation.is_none() && (end > committed || ledger.begun.is_some()) {
        missing.extend(recipe.clone().map(|recipe| JournalRecord::Run { recipe }));
        if !ledger.fingerprint.is_empty() {
            missing.push(JournalRecord::Data(DatasetInfo {
                n_samples: ledger.n_samples,
                fingerprint: ledger.fingerprint,
            }));
        }
        if let Some(name) = ledger.instruction_set {
            missing.push(JournalRecord::InstructionSet { name });
        }
        missing.extend(ledger.libtorch.map(|build| JournalRecord::Libtorch { build }));
        missing.extend(ledger.replaced.into_iter().map(JournalRecord::Replaced));
    }

    let mut extended = ledger.extended.into_iter().skip(known.extended.len()).peekable();
    for span in ledger.ledger.spans.into_iter().chain(ledger.begun) {
        let LedgerSpan { from, upto, .. } = span;
        while let Some(step) = extended.next_if(|step| *step <= from) {
            missing.extend(extension(step, recipe.as_deref(), &ledger.stretches));
        }
        if span.generation == Generation(0) {
            // The steps of a given checkpoint had no group, for which the run could wait.
            let is_missing = generation.is_none() && upto > committed;
            missing.extend(is_missing.then_some(JournalRecord::Committed { upto }));
        } else if Some(&span.generation) > generation {
            missing.extend([
                generation_of(span, &ledger.stretches),
                JournalRecord::Committed { upto },
            ]);
        } else if Some(&span.generation) == generation && upto > committed {
            missing.push(JournalRecord::Committed { upto });
        }
    }
    missing.extend(extended.filter_map(|step| extension(step, recipe.as_deref(), &ledger.stretches)));

    ledger
        .skipped
        .retain(|step| is_current && !known.skipped.contains(step));
    let skipped = ledger.skipped.into_iter();
    missing.extend(skipped.map(|step| JournalRecord::Skipped { step }));
    let gaps = ledger.unlogged.0.difference(&known.unlogged.0);
    missing.extend(gaps.copied().map(JournalRecord::Unlogged));

    if !missing.is_empty() {
        missing.push(JournalRecord::Rebuilt {
            random_init: ledger.random_init,
            states: ledger.states,
        });
        missing.extend(ledger.initial_weights.map(JournalRecord::InitialWeights));
        missing.extend(ledger.versions.into_iter().map(JournalRecord::Versions));
        if let option @ Some(_) = ledger.removed_option {
            // Only its option still counts.
            let deadline = Some(Deadline::new(Timestamp::default(), Timestamp::default(), option));
            missing.extend([
                JournalRecord::Deadline { deadline },
                JournalRecord::DeadlineRemoved,
            ]);
        }
        if let deadline @ Some(_) = ledger.deadline {
            missing.push(JournalRecord::Deadline { deadline });
        }
    }

    let mismatches = ledger.mismatches.into_iter().skip(known.checks.rulings.len());
    missing.extend(mismatches.map(ruling_of));
    if known.finished.is_none() {
        missing.extend(finished(output, end, last_digest));
    }

    missing
}

fn extension(from: Step, recipe: Option<&Recipe>, stretches: &[Stretch]) -> Option<JournalRecord> {
    let recipe = Box::new(recipe?.clone());
    let is_timed = stretches.first() == Some(&Stretch::new(Step(0), from));
    Some(JournalRecord::Extended {
        from,
        recipe,
        is_timed,
    })
}

/// Returns the record of the run's end if its last coordinator announced it.
fn finished(output: &Path, step: Step, recorded_digest: Option<String>) -> Option<JournalRecord> {
    let announced = read::<CoordinatorFile>(output, COORDINATOR_FILE)?;
    let last = CheckpointFolder::of(output)
        .manifest(&CheckpointName::new(step))
        .ok()?;

    // A user may have copied another run's checkpoint over this one.
    let state_digest = recorded_digest.unwrap_or(last.state_digest);
    (announced == CoordinatorFile::Finished).then_some(JournalRecord::Finished { step, state_digest })
}

/// The ledger does not say who was faulty, so steps that are still in doubt wait for an operator.
fn ruling_of(report: MismatchReport) -> JournalRecord {
    let kind = RulingKind::Fault {
        faulty: Vec::new(),
        is_undecided: report.is_open,
    };
    JournalRecord::Ruled(Box::new(Ruling {
        generation: Generation(0),
        kind,
        report,
    }))
}

fn generation_of(span: LedgerSpan, stretches: &[Stretch]) -> JournalRecord {
    let stretch = stretches.iter().find(|stretch| stretch.from == span.from);
    let first = span.placement.devices.first().filter(|_| span.from.0 > 0);
    let start_from = first.map_or(StateSource::Initial, |first| StateSource::Peer {
        device: first.device.clone(),
        step: span.from,
        desynced: Default::default(),
    });

    JournalRecord::Generation {
        generation: span.generation,
        placement: span.placement,
        start_from,
        last_step: stretch.map(|stretch| stretch.last),
        reopens: stretch.is_some_and(|stretch| stretch.reopens),
    }
}

fn read<T: DeserializeOwned>(output: &Path, name: &str) -> Option<T> {
    let text = std::fs::read(output.join(name)).ok()?;
    serde_json::from_slice(&text).ok()
}
