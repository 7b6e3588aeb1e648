//! What an output folder holds of a run that may be continued.

use std::path::{Path, PathBuf};

use m2t_common::protocol::machine::DatasetInfo;
use m2t_common::recipe::automatic::NAME;
use m2t_common::recipe::{Base, Facts, Request, ResolvedRecipe, decide, resume};
use m2t_common::records::branch::BranchPoint;
use m2t_common::{Recipe, UsageError, refuse, usage};
use m2t_run_files::imported::ImportRecord;
use m2t_run_files::journal::{JOURNAL, STATE};
use m2t_run_files::{
    InitRecord, SEAL, WeightsSource, begun_recipe, branch, checkpoint_recipe, foreign_file, trained_data,
};

use crate::branch::Parent;

/// The default is an empty folder.
#[derive(Clone, Default)]
pub struct StoredRun {
    /// Present once the run has a step or a checkpoint.
    pub begun: Option<Recipe>,
    /// Known once the run has committed a step.
    pub data: Option<DatasetInfo>,
    pub(crate) init: Option<InitRecord>,
    pub(crate) import: Option<ImportRecord>,
    pub(crate) progress: Progress,
    /// Present if the run is a branch.
    pub(crate) branch: Option<BranchPoint>,
    /// Present if the output folder has no run yet, and the other fields are those of the run to branch from.
    pub(crate) parent: Option<Box<Parent>>,
    pub folder: PathBuf,
}

/// What is left of a run that has begun.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Progress {
    /// It has no checkpoint.
    #[default]
    Lost,
    Saved,
    Finished,
}

impl StoredRun {
    pub fn read(output: &Path) -> Result<Self, UsageError> {
        Self::with_journal_in(&output.join(STATE), output)
    }

    pub fn with_journal_in(state: &Path, output: &Path) -> Result<Self, UsageError> {
        let progress = match checkpoint_recipe(output) {
            None => Progress::Lost,
            Some(_) if output.join(SEAL).exists() => Progress::Finished,
            Some(_) => Progress::Saved,
        };

        let begun = begun_recipe(output);
        if begun.is_none()
            && !state.join(JOURNAL).exists()
            && let Some(file) = foreign_file(output)
        {
            refuse!(
                "{} is not a file of an m2t run, so it is not replaced; use another output folder",
                file.display()
            );
        }

        let branch = branch::point(output)?.filter(|_| begun.is_some());
        Ok(Self {
            begun,
            data: trained_data(output).or_else(|| branch.as_ref()?.inherited.data.clone()),
            branch,
            parent: None,
            init: InitRecord::with_journal_in(state, output)?,
            import: ImportRecord::of(output),
            progress,
            folder: output.to_owned(),
        })
    }

    /// Returns the parent in place of an empty folder, if a command names a checkpoint to `branch` from.
    pub fn or_parent(self, branch: Option<&WeightsSource>) -> Result<Self, UsageError> {
        let Some(source) = branch.filter(|_| self.begun.is_none()) else {
            return Ok(self);
        };
        if self.init.is_some() {
            refuse!(
                "{} belongs to a run from other weights; use another output folder",
                self.folder.display()
            );
        }

        let parent = Parent::open(source)?;
        Ok(Self {
            begun: Some(parent.recipe()),
            data: parent.inherited.data.clone(),
            progress: Progress::Saved,
            folder: parent.folder().to_owned(),
            parent: Some(Box::new(parent)),
            ..Self::default()
        })
    }

    pub fn is_finished(&self) -> bool {
        self.progress == Progress::Finished
    }

    /// Returns the recipe that a start continues. A linear evaluation without a step is still open to its images.
    pub(crate) fn resumed(&self) -> Option<&Recipe> {
        let begun = self.begun.as_ref();
        begun.filter(|recipe| recipe.training.linear.is_none() || self.data.is_some())
    }

    /// Lays the request over the stored recipe, or else decides that of a new run.
    pub fn resolve(&self, request: &Request, facts: &Facts) -> Result<ResolvedRecipe, UsageError> {
        let resolved = match self.resumed() {
            Some(stored) => resume(stored, request),
            None => decide(request, facts),
        };
        resolved.map_err(|error| usage!("{error}"))
    }

    /// Reads `automatic.toml`.
    pub fn recorded_base(&self) -> Result<Base, UsageError> {
        let file = automatic_file(&self.folder);
        let base = Base::named(&file.to_string_lossy(), None, |path| {
            std::fs::read_to_string(path)
        });
        base.map_err(|error| usage!("{error}"))
    }
}

/// Returns the file that records the automatic recipe of the run in `output`.
pub fn automatic_file(output: &Path) -> PathBuf {
    output.join(format!("{NAME}.toml"))
}
