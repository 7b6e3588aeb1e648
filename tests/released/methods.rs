//! The method and the history of stored runs, in both forms that these have had.

use m2t_common::recipe::Method;
use m2t_common::recipe::history::FirstWeights;
use m2t_run_files::{checkpoints, history};

#[test]
fn a_stored_run_keeps_its_method_its_changes_and_the_name_by_which_its_children_know_it() {
    // The second sample is the first, continued to its end. The names are those that release 0.18 gives them.
    for (sample, name) in [("history-1", "run ac1085f9"), ("method-1", "run f5f96c6a")] {
        let folder = checkpoints::find(&crate::root().join("tests/released").join(sample));
        let manifest = checkpoints::read_manifest(&folder).unwrap();
        assert_eq!(manifest.recipe.method(), Method::Dino);

        let experiment = history::experiment_of(&folder, &manifest);
        let changed = experiment
            .courses()
            .into_iter()
            .filter(|(_, course)| course.has_changed());
        let changed = Vec::from_iter(changed.map(|(key, course)| format!("{key} {course}")));
        assert_eq!(changed, ["loss_options.centre_momentum 0.9 → 0.5 at step 2"]);
        assert_eq!(FirstWeights::of_run(experiment, "").name, name);
    }
}
