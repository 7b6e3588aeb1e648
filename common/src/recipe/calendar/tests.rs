//! The steps at which runs of many shapes measure, evaluate and save.

use itertools::Itertools;

use super::*;
use crate::recipe::resolve;
use crate::recipe::resolve::RecipeSource;
use crate::recipe::schedule::Stretch;

struct Run {
    recipe: Recipe,
    plan: TrainingPlan,
}

impl Run {
    /// A step has 8 images.
    fn new(steps_per_epoch: u64, sets: &str) -> Self {
        let toml = "world = 1\nbatch = 8\nwarmup_epochs = 0";
        let sets = Vec::from_iter(sets.split(' ').map(str::to_owned));
        let recipe = resolve(RecipeSource::Experiment { name: "test", toml }, &sets, None).unwrap();
        let plan = recipe.plan(8 * steps_per_epoch).unwrap();
        Self { recipe, plan }
    }

    fn stretched(mut self, stretches: &[(u64, u64)]) -> Self {
        let stretch = |&(from, last)| Stretch::new(Step(from), Step(last));
        self.plan = self.plan.stretched(&stretches.iter().map(stretch).collect_vec());
        self
    }

    fn calendar(&self) -> Calendar<'_> {
        Calendar::new(&self.recipe, &self.plan)
    }

    fn steps<'a>(&'a self, is_due: impl Fn(Calendar<'a>, Step) -> bool) -> Vec<u64> {
        let all = 0..=self.plan.schedule.total_steps;
        all.filter(|step| is_due(self.calendar(), Step(*step))).collect()
    }

    fn measured(&self) -> Vec<u64> {
        self.steps(Calendar::measures)
    }

    fn saved(&self) -> Vec<u64> {
        self.steps(|calendar, step| step.0 > 0 && calendar.saves(step).is_some())
    }
}

/// The recipe has 1,000 epochs of 10 steps.
fn evaluating(every: u64, stretches: &[(u64, u64)]) -> Run {
    let sets = format!("epochs=1000 run.evaluate=light run.evaluate_every={every}");
    Run::new(10, &sets).stretched(stretches)
}

fn evaluated(every: u64, stretches: &[(u64, u64)]) -> Vec<u64> {
    evaluating(every, stretches).steps(Calendar::evaluates)
}

#[test]
fn any_run_is_measured_about_twenty_times_and_saves_each_measured_state() {
    for run in [
        Run::new(1, "epochs=50"),
        Run::new(3, "epochs=1000"),
        Run::new(40, "epochs=20"),
        Run::new(97, "epochs=7"),
        Run::new(1000, "epochs=1"),
        Run::new(100_000, "steps=300"),
        Run::new(10, "epochs=1000").stretched(&[(0, 230)]),
        Run::new(10, "epochs=1000").stretched(&[(0, 900), (300, 1100), (700, 1000)]),
    ] {
        let measured = run.measured();
        let last = run.plan.schedule.total_steps;
        let longest_gap = measured.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap();

        assert!((15..=30).contains(&measured.len()), "{measured:?}");
        assert!(longest_gap * 10 <= last, "{measured:?}");
        assert_eq!(run.saved(), measured[1..]);
    }
}

#[test]
fn a_few_steps_are_measured_only_at_the_ends_of_epochs() {
    assert_eq!(Run::new(4, "epochs=3").measured(), [0, 4, 8, 12]);
    assert_eq!(Run::new(25, "epochs=1").measured(), [0, 13, 25]);
}

#[test]
fn a_long_run_measures_one_image_for_256_that_it_trains_on_at_most() {
    for (per_epoch, n_epochs) in [(1, 100_000), (64, 10_000), (1200, 800), (160_000, 100)] {
        let run = Run::new(per_epoch, &format!("epochs={n_epochs}"));
        let n_measured = run.calendar().n_measurements() * run.calendar().n_measured_images();
        let n_trained = 8 * per_epoch * n_epochs;

        assert!(n_measured * 250 <= n_trained, "{n_measured} of {n_trained}");
    }
    assert_eq!(Run::new(160_000, "epochs=100").calendar().n_measurements(), 100);
}

#[test]
fn measurements_that_the_user_asks_for_all_happen() {
    for every in [1, 7] {
        let mut run = Run::new(2, &format!("epochs=700 run.measure_every={every}"));
        run.recipe.name = automatic::NAME.to_owned();
        let expected = Vec::from_iter((0..=1400).step_by(2 * every));

        assert_eq!(run.measured(), expected);
        assert_eq!(run.steps(Calendar::compares), expected);
    }
}

#[test]
fn the_estimates_count_what_the_trainer_does() {
    for per_epoch in [1, 9, 45, 700] {
        for sets in [
            "epochs=1",
            "epochs=13",
            "steps=777",
            "epochs=64 run.measure_every=5",
        ] {
            let run = Run::new(
                per_epoch,
                &format!("{sets} run.evaluate=light run.evaluate_every=3"),
            );
            let calendar = run.calendar();
            let done = [
                run.measured(),
                run.steps(Calendar::compares),
                run.steps(Calendar::evaluates),
            ];

            assert_eq!(
                done.map(|steps| steps.len() as u64 - 1),
                [
                    calendar.n_measurements(),
                    calendar.n_comparisons(),
                    calendar.n_evaluations()
                ],
                "{per_epoch} {sets}"
            );
        }
    }
}

#[test]
fn a_run_without_measurements_saves_at_the_ends_of_epochs_and_when_it_is_asked_to() {
    let saved = |per_epoch, sets: &str| Run::new(per_epoch, &format!("run.measured_images=0 {sets}")).saved();
    assert_eq!(saved(100, "epochs=2"), [100, 200]);
    assert_eq!(
        saved(100, "epochs=2 run.checkpoint_every=80"),
        [80, 100, 160, 200]
    );
    assert_eq!(saved(1, "epochs=200"), Vec::from_iter((10..=200).step_by(10)));

    let keeping = Run::new(1, "epochs=200 run.keep_every=77");
    assert_eq!(
        keeping.steps(|calendar, step| calendar.saves(step) == Some(Saving::Kept)),
        [77, 154]
    );
}

#[test]
fn the_plan_describes_the_checkpoints_that_are_written() {
    for (per_epoch, sets, expected) in [
        (40, "epochs=20", "per epoch"),
        (160_000, "epochs=100", "per epoch"),
        (1000, "epochs=1", "about every 50 steps"),
        (1000, "epochs=1 run.measured_images=0", "per epoch"),
        (3, "epochs=100", "every 5 epochs (more if they take long)"),
    ] {
        let described = Run::new(per_epoch, sets).calendar().describe_checkpoints();
        assert_eq!(described, format!("a checkpoint {expected}"));
    }
}

#[test]
fn a_run_that_a_deadline_shortens_is_still_evaluated_on_the_way() {
    assert_eq!(evaluated(100, &[(0, 200)]), [0, 70, 140, 200]);
    assert_eq!(evaluated(100, &[(0, 200), (60, 110)]), [0, 70, 90, 110]);
}

#[test]
fn an_evaluation_counts_until_its_step_is_over() {
    for last in [200, 2_500] {
        let run = evaluating(100, &[(0, last)]);
        let due = evaluated(100, &[(0, last)]);

        for from in 1..last - FEWEST_STEPS {
            let n_due = due.iter().filter(|step| (from..last).contains(step)).count();
            let counted = run.calendar().n_evaluations_between(Step(from), Step(last));
            assert_eq!(counted, n_due as u64, "from {from} to {last}");
        }
    }
}

#[test]
fn other_runs_keep_their_interval_of_evaluations() {
    assert_eq!(evaluated(400, &[]), [0, 4_000, 8_000, 10_000]);
    assert_eq!(evaluated(100, &[(0, 2_500)]), [0, 1_000, 2_000, 2_500]);
    assert_eq!(evaluated(5_000, &[(0, 200)]), [0, 200]);
    assert_eq!(evaluated(100, &[(0, 30)]), [0, 30]);
}
