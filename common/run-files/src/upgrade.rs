//! The history of a run that 0.17 or an earlier release began, from what its other records say.

use m2t_common::Step;
use m2t_common::recipe::history::{RecipeChange, Settings};
use m2t_common::records::branch::BranchPoint;

/// `length` is the key `epochs` or `steps`, whose value before an extension was not recorded.
pub(crate) fn changes(branch: Option<&BranchPoint>, extended: &[Step], length: &str) -> Vec<RecipeChange> {
    let change = |step, key: &str, value: &str| RecipeChange {
        step,
        before: Settings::from([(key.to_owned(), value.replace('"', ""))]),
    };

    let mut changes = Vec::new();
    for sentence in branch.iter().flat_map(|point| &point.earlier) {
        if let Some((setting, step)) = sentence.rsplit_once(" up to step ")
            && let Some(((key, value), step)) = setting.split_once(' ').zip(step.parse().ok())
        {
            changes.push(change(Step(step), key, value));
        }
    }
    if let Some(point) = branch {
        changes.extend(
            point
                .changed
                .iter()
                .map(|(key, _, before)| change(point.step, key, before)),
        );
    }
    changes.extend(extended.iter().map(|step| change(*step, length, "fewer")));
    changes
}
