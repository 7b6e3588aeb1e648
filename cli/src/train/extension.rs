//! The start of a machine that takes part in a run while machine 0 extends it.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use m2t_common::protocol::machine::RunOutcome;
use m2t_common::{Recipe, UsageError};
use m2t_run_files::Warnings;
use m2t_worker::endpoint::CoordinatorAddress;
use m2t_worker::task::{NoteWatch, Task};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A finished run that machine 0 trains longer, with another recipe.
#[derive(Debug, PartialEq)]
pub(super) struct RunExtension {
    pub(super) output: PathBuf,
    pub(super) recipe: Box<Recipe>,
}

impl RunExtension {
    /// Waits for machine 0. Until then the output folder says that the run is finished.
    pub(super) fn await_start(&self, task: Option<&Task>) -> Result<(), UsageError> {
        if self.is_awaited() {
            let output = self.output.display();
            let notice = format!("m2t: waiting for machine 0 to extend the run in {output}");
            m2t_program::log::write_stderr(&notice);
        }

        let mut notes = task.cloned().map(NoteWatch::new);
        while self.is_awaited() {
            if let Some(ending) = notes
                .as_mut()
                .and_then(|notes| notes.ending_of(0, Instant::now()))
            {
                return Err(UsageError::new(ending));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// The coordinator withdraws its word that the run is finished before it writes the new recipe. So a run that
    /// was finished, then had the new recipe, has begun or is finished again.
    pub(super) fn is_awaited(&self) -> bool {
        CoordinatorAddress::OfRun(self.output.clone()).outcome() == Some(RunOutcome::Finished)
            && !m2t_run_files::recipe(&self.output, &mut Warnings::default())
                .and_then(|found| found.recipe)
                .is_some_and(|recipe| recipe.differences(&self.recipe).is_empty())
    }
}
