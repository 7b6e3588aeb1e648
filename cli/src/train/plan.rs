//! What `m2t train` prints about its recipe before the run starts.

use std::path::Path;

use m2t_common::counted;
use m2t_common::recipe::TrainingPlan;
use m2t_decision::{checkpoints, optimizer};
use m2t_program::log::write_stderr;
use m2t_program::rows::Row;
use m2t_run_files::RECIPE;

use super::decision::Decision;
use super::invocation::Invocation;

/// Tells the user what m2t has decided for them.
pub(super) fn announce(invocation: &Invocation<'_>, decision: &Decision, plan: &TrainingPlan) {
    for caveat in decision.caveats() {
        write_stderr(&format!("warning: {caveat}"));
    }

    let file = &invocation.experiment();
    if let Some(overview) = decision.overview(invocation, plan) {
        write_stderr(&overview.in_full(Path::new(file)));
    } else if decision.decided.branch.is_some() {
        // The coordinator's log names the parent.
    } else if decision.decided.is_resumed {
        write_stderr(&format!(
            "m2t: the run has begun, so it keeps the recipe in {}",
            invocation.output.join(RECIPE).display()
        ));
    } else {
        for line in decision.decided.adjustments() {
            write_stderr(&format!("m2t: {line}"));
        }
    }
}

/// Returns the plan as a terminal shows it, for any recipe. Its first row says which recipe is taken.
pub(super) fn brief(invocation: &Invocation<'_>, decision: &Decision, plan: &TrainingPlan) -> Vec<Row> {
    let recipe = decision.recipe();
    let file = &invocation.experiment();
    let mut rows = Vec::new();

    if let Some(overview) = decision.overview(invocation, plan) {
        rows.push(("recipe", format!("automatic, saved in {file}")));
        rows.extend(overview.essentials(recipe));
    } else if let Some(branch) = &decision.decided.branch {
        rows.push(("recipe", format!("a branch of {}", branch.point)));
    } else if invocation.request.is_automatic() {
        let stored = invocation.output.join(RECIPE);
        rows.push((
            "recipe",
            format!("as the run began with it, from {}", stored.display()),
        ));
    } else {
        let options = invocation.options;
        let origin = if options.run.experiment.is_none() && options.images.is_empty() {
            ", the published default; for one that suits your images, run m2t train DATA"
        } else {
            ""
        };
        rows.push(("recipe", format!("{}{origin}", recipe.name)));
        let followed = decision.decided.resolved.followed();
        rows.extend(followed.map(|line| ("note", line)));

        let pixels = recipe.training.pixels;
        rows.push(("encoder", format!("{} at {pixels} pixels", recipe.model.name())));
        rows.extend(m2t_decision::module_rows(recipe));
        let steps = match decision.decided.facts.time {
            Some(_) => "until the deadline, in steps".to_owned(),
            None => counted(plan.schedule.total_steps, "step"),
        };
        rows.push(("length", format!("{steps} of {} images", recipe.global_batch())));
        rows.push(("optimizer", optimizer(recipe)));
        rows.push(("saves", checkpoints(recipe, plan)));
        rows.push(("output", invocation.output.display().to_string()));
    }

    rows.extend(decision.caveats().into_iter().map(|text| ("warning", text)));
    rows
}
