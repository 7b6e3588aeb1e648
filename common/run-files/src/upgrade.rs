//! The history of a run that 0.17 or an earlier release began, from what its other records say.

use m2t_common::Step;
use m2t_common::recipe::Method;
use m2t_common::recipe::history::RecipeChange;
use m2t_common::recipe::history::first_format::{change, extension};
use m2t_common::records::branch::BranchPoint;

pub(crate) fn changes(branch: Option<&BranchPoint>, extended: &[Step], method: Method) -> Vec<RecipeChange> {
    let mut changes = Vec::new();
    for sentence in branch.iter().flat_map(|point| &point.earlier) {
        if let Some((setting, step)) = sentence.rsplit_once(" up to step ")
            && let Some(((key, value), step)) = setting.split_once(' ').zip(step.parse().ok())
        {
            changes.push(change(Step(step), [(key.to_owned(), value.to_owned())], method));
        }
    }
    if let Some(point) = branch {
        let texts = point
            .changed
            .iter()
            .map(|(key, _, before)| (key.clone(), before.clone()));
        changes.push(change(point.step, texts, method));
    }
    changes.extend(extended.iter().copied().map(extension));
    changes
}
