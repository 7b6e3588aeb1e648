//! Steps that were trained, but have no line in the metrics or the log. Workers can save a checkpoint and then die before
//! they report the steps that led to it.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::Step;

/// The steps after `after`, up to and including `upto`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MetricsGap {
    pub after: Step,
    pub upto: Step,
}

impl fmt::Display for MetricsGap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let first = self.after.next();
        if first == self.upto {
            write!(f, "step {first}")
        } else {
            write!(f, "steps {first} to {}", self.upto)
        }
    }
}

/// All gaps of a run. A rollback keeps them, because an operator can restore the undone steps.
/// A gap can therefore include steps that the run later repeated and logged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct UnloggedSteps(pub BTreeSet<MetricsGap>);

impl UnloggedSteps {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the last of the unlogged steps that directly follow `step`; `step` itself if none does.
    pub fn end_after(&self, step: Step) -> Step {
        let mut end = step;
        for gap in &self.0 {
            if gap.after <= end {
                end = end.max(gap.upto);
            }
        }
        end
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_that_touch_are_one_and_a_logged_step_parts_them() {
        let gaps = [(10, 12), (3, 5), (5, 9), (4, 6)].map(|(after, upto)| MetricsGap {
            after: Step(after),
            upto: Step(upto),
        });
        let unlogged = UnloggedSteps(gaps.into());

        let ends = [2, 3, 7, 9, 10, 12].map(|step| unlogged.end_after(Step(step)).0);
        assert_eq!(ends, [2, 9, 9, 9, 12, 12]);
    }
}
