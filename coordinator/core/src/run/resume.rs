//! Which recipes continue a run.

use m2t_common::recipe::keys::Key;
use m2t_common::records::journal::JournalState;
use m2t_common::records::ledger::Deadline;
use m2t_common::{Generation, Recipe, Step};

use crate::run::deadline::new_deadline;
use crate::{DiskState, JournalRecord};

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum ResumeError {
    #[error(
        "the run in the output folder was started with another recipe, which differs in {}; hint: {}",
        describe(differences),
        remedy(differences)
    )]
    OtherRecipe {
        /// Key, value now, and value when the run began.
        differences: Vec<(String, String, String)>,
    },
    #[error(
        "the run is at step {done}, and the new schedule ends at step {total}; --extend needs more epochs or steps, or a new --time"
    )]
    NotLonger { done: Step, total: u64 },
    #[error("the time of --until has passed; give a later one")]
    PastDeadline,
    #[error(
        "the checkpoint of step {step} is from a run with a deadline, and does not tell how far its schedule is; copy that \
         run's ledger.json and recipe.json into the output folder, or begin a new run with --init and the checkpoint"
    )]
    UnknownPosition { step: Step },
}

fn describe(differences: &[(String, String, String)]) -> String {
    let described = differences
        .iter()
        .map(|(key, now, then)| format!("{key} (now {now}, was {then})"));
    Vec::from_iter(described).join(", ")
}

/// The world is often mistaken for the number of devices, which may change at any time.
fn remedy(differences: &[(String, String, String)]) -> String {
    let world = differences.iter().find(|(key, ..)| key == "world");
    match world {
        Some((_, _, then)) => format!(
            "a run keeps its number of ranks, so continue with --world {then} on any number of devices, or use another output folder"
        ),
        None if differences.iter().all(is_of_schedule) => {
            "use the same schedule, train a finished run longer with --extend, or use another output folder"
                .to_owned()
        }
        None => "use the same recipe or another output folder".to_owned(),
    }
}

impl ResumeError {
    /// Refuses the recipe `now` if its mathematics differ from the recipe with which the run began.
    pub fn check(now: &Recipe, then: &Recipe) -> Result<(), Self> {
        // Listing the differences serialises both recipes, and the simulation resumes after every record.
        if now == then {
            return Ok(());
        }
        Self::unless_empty(now.differences(then))
    }

    fn unless_empty(differences: Vec<(String, String, String)>) -> Result<(), Self> {
        if differences.is_empty() {
            Ok(())
        } else {
            Err(Self::OtherRecipe { differences })
        }
    }
}

fn is_of_schedule((key, ..): &(String, String, String)) -> bool {
    Key::is_of_schedule(key)
}

/// Refuses the recipe `now` for a longer run if it differs from `then` in more than the schedule.
pub fn check_extension(now: &Recipe, then: &Recipe) -> Result<(), ResumeError> {
    let mut differences = now.differences(then);
    differences.retain(|difference| !is_of_schedule(difference));
    ResumeError::unless_empty(differences)
}

/// Returns the record with which a finished run trains on with `recipe`, given the records of its journal. Returns
/// `None` if the run is not finished, because it then only continues.
pub fn extend(
    records: &[JournalRecord],
    recipe: &Recipe,
    is_timed: bool,
) -> Result<Option<JournalRecord>, ResumeError> {
    let history = JournalState::of(records);
    let Some(then) = &history.recipe else {
        return Ok(None);
    };
    let Some((done, _)) = &history.finished else {
        return Ok(None);
    };
    let Some(data) = &history.data else {
        return Ok(None);
    };

    check_extension(recipe, then)?;
    let total = planned_steps(recipe, data.n_samples);
    if total <= done.0 && !(is_timed && total > 0) {
        return Err(ResumeError::NotLonger { done: *done, total });
    }

    Ok(Some(JournalRecord::Extended {
        from: *done,
        is_timed,
        recipe: Box::new(recipe.clone()),
    }))
}

/// Refuses to repeat a command that has extended a run both by its length and by `deadline`, once the run has that length.
/// A requeued job must not train on.
pub fn check_repetition(
    journal: &JournalState,
    recipe: &Recipe,
    deadline: &Deadline,
) -> Result<(), ResumeError> {
    let (Some(from), Some(done), Some(data)) =
        (journal.extended.last(), journal.finished_at(), &journal.data)
    else {
        return Ok(());
    };

    let total = planned_steps(recipe, data.n_samples);
    let has_recipe = journal
        .recipe
        .as_ref()
        .is_some_and(|then| recipe.differences(then).is_empty());
    let has_option = journal
        .deadline
        .as_ref()
        .is_some_and(|then| then.option == deadline.option);
    if has_recipe && has_option && from.0 < total && total <= done.0 {
        return Err(ResumeError::NotLonger { done, total });
    }
    Ok(())
}

/// Refuses another recipe, unless nothing of the run would be lost.
pub(crate) fn check(journal: &JournalState, recipe: &Recipe) -> Result<(), ResumeError> {
    // The run has a state beyond its first one, on disk, among undone steps, or perhaps in the memory of a device.
    let is_on_disk =
        !journal.checkpoints.is_empty() || journal.finished.is_some() || journal.rollbacks.has_any();
    let has_state = is_on_disk || !journal.is_ended() || journal.ledger.end() > Step(0);
    match &journal.recipe {
        Some(then) if has_state => ResumeError::check(recipe, then),
        _ => Ok(()),
    }
}

/// Refuses a new deadline that had passed when it was given.
pub(crate) fn check_deadline(journal: &JournalState, given: Option<&Deadline>) -> Result<(), ResumeError> {
    match new_deadline(journal, given) {
        Some(new) if new.at <= new.set_at && journal.finished.is_none() => Err(ResumeError::PastDeadline),
        _ => Ok(()),
    }
}

/// Refuses the checkpoint of a timed run without that run's records, unless it is the result.
pub fn check_position(journal: &JournalState, disk: &DiskState, recipe: &Recipe) -> Result<(), ResumeError> {
    let Some(newest) = disk
        .found
        .last()
        .filter(|_| journal.generation == Generation(0) && journal.extended.is_empty())
    else {
        return Ok(());
    };
    let Some(last) = newest.origin.as_ref().and_then(|origin| origin.last_step) else {
        return Ok(());
    };

    let step = newest.report.step;
    let planned = planned_steps(recipe, newest.n_samples);
    if step == Step(0) || step >= last.max(Step(planned)) {
        return Ok(());
    }
    Err(ResumeError::UnknownPosition { step })
}

/// Returns 0 if the recipe has no plan for so many samples.
fn planned_steps(recipe: &Recipe, n_samples: u64) -> u64 {
    recipe.plan(n_samples).map_or(0, |plan| plan.schedule.total_steps)
}
