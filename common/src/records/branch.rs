//! Where a run has left the run that it branched from.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::Step;
use crate::protocol::machine::{DatasetInfo, ObjectVersions};
use crate::quality::MeasureLog;
use crate::recipe::schedule::Stretch;

pub const BRANCH_FILE: &str = "branch.json";
/// Version of the file that this program writes.
pub const FORMAT: u32 = 1;

/// Content of `branch.json`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BranchPoint {
    pub format: u32,
    /// The value of `--init`, absolute.
    pub source: String,
    /// The name of the parent's output folder.
    pub parent: String,
    pub step: Step,
    pub state_digest: String,
    /// The keys that decide the result and differ, as (key, own value, the parent's).
    pub changed: Vec<(String, String, String)>,
    /// The changes of earlier branches, if the recipe has no history.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier: Vec<String>,
    /// The parent's measures up to `step`, so that the branch is judged as the parent would be.
    #[serde(default, skip_serializing_if = "MeasureLog::is_empty")]
    pub measures: MeasureLog,
    #[serde(flatten)]
    pub inherited: Inheritance,
}

/// What binds a branch besides its state and its recipe.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inheritance {
    /// `None` if the parent has never trained.
    pub data: Option<DatasetInfo>,
    pub versions: Vec<ObjectVersions>,
    /// How deadlines had fitted the schedule up to the branch point, oldest first.
    pub stretches: Vec<Stretch>,
}

impl fmt::Display for BranchPoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at step {}", self.parent, self.step)?;
        for (key, own, parents) in &self.changed {
            write!(f, ", {key} {own} instead of {parents}")?;
        }
        if self.changed.is_empty() {
            f.write_str(", with the same recipe")?;
        }
        Ok(())
    }
}
