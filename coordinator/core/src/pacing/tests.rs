//! Pacing alone, on one device. The tests play the core.

use m2t_common::recipe::resolve::RecipeSource;
use m2t_common::recipe::{TrainingPlan, resolve};
use m2t_common::records::journal::JournalState;
use m2t_common::{DeviceId, Recipe, Timestamp};

use super::*;
use crate::Marks;

/// A run with ten hours, whose usual step takes a second.
struct Run {
    recipe: Recipe,
    plan: TrainingPlan,
    journal: JournalState,
    now: Timestamp,
    step: Step,
    job_stop: Option<Timestamp>,
    marks: Marks,
}

impl Cluster for Run {
    fn placement_for(&self, _: &Slowdowns) -> Option<Placement> {
        None
    }

    fn all_devices(&self) -> Vec<DeviceId> {
        Vec::new()
    }

    fn has_gpus(&self) -> bool {
        false
    }

    fn has_group(&self) -> bool {
        true
    }

    fn is_paused(&self) -> bool {
        false
    }

    fn is_halting(&self) -> bool {
        false
    }

    fn is_stepping(&self) -> bool {
        true
    }

    fn lacks_data(&self) -> bool {
        false
    }
}

impl Run {
    fn after_100_steps() -> (Self, Pacing) {
        let toml = "world = 1\nbatch = 8\nsteps = 1000000";
        let recipe = resolve(RecipeSource::Experiment { name: "test", toml }, &[], None).unwrap();
        let mut run = Self {
            plan: recipe.plan(80).unwrap(),
            recipe,
            journal: JournalState::default(),
            now: Timestamp(0),
            step: Step(0),
            job_stop: None,
            marks: Marks::default(),
        };
        run.journal.deadline = Some(Deadline::new(Timestamp(0), Timestamp(36_000_000), None));

        let mut pacing = Pacing::default();
        run.steps(&mut pacing, 100, 1);
        (run, pacing)
    }

    fn view(&self) -> RunView<'_> {
        RunView {
            now: self.now,
            time_of_day: self.now,
            job_stop: self.job_stop,
            recipe: &self.recipe,
            journal: &self.journal,
            plan: Some(&self.plan),
            committed: self.step,
            evaluations: &[],
            cluster: self,
            marks: &self.marks,
        }
    }

    /// Returns the last step that the run has afterwards.
    fn steps(&mut self, pacing: &mut Pacing, n_steps: u64, seconds: u64) -> u64 {
        let duration = Duration::from_secs(seconds);
        for _ in 0..n_steps {
            self.now = self.now.after(duration);
            self.step = self.step.next();
            let placement = &self.journal.placement;
            let context = StepContext {
                now: self.now,
                placement,
                batch_per_rank: 8,
                evaluations: &[],
            };
            pacing.record(
                &[StepReport {
                    step: self.step,
                    duration,
                    ..StepReport::default()
                }],
                &context,
            );

            if pacing.propose(&self.view()) == Proposal::Retime {
                let length = pacing.length_for(placement, self.step, &self.view()).unwrap();
                self.journal.stretches.push(length.stretch);
                self.plan = self.plan.stretched(&self.journal.stretches);
                pacing.note(Change::Rewound);
            }
        }
        self.plan.schedule.total_steps
    }
}

#[test]
fn a_stall_costs_its_time_and_nothing_more() {
    let (mut run, mut pacing) = Run::after_100_steps();
    let before = run.plan.schedule.total_steps;

    assert_eq!(run.steps(&mut pacing, 1, 3_601), before - 3_600);
    assert_eq!(run.steps(&mut pacing, 10_000, 1), before - 3_600);
}

#[test]
fn a_lower_speed_counts_after_a_second_window_and_a_higher_one_at_once() {
    let (mut run, mut pacing) = Run::after_100_steps();
    let before = run.plan.schedule.total_steps;

    assert_eq!(run.steps(&mut pacing, 1_000, 4), before);
    assert!(run.steps(&mut pacing, 400, 4) < before / 3);
    assert!(run.steps(&mut pacing, 50, 1) > 3 * before / 4);
}

#[test]
fn a_stall_that_keeps_recurring_is_part_of_the_speed() {
    let (mut run, mut pacing) = Run::after_100_steps();
    for _ in 0..150 {
        run.steps(&mut pacing, 1, 21);
        run.steps(&mut pacing, 19, 1);
    }
    assert!(
        (17_000..19_000).contains(&run.plan.schedule.total_steps),
        "{:?}",
        run.plan
    );
}

#[test]
fn a_slow_first_step_is_kept_in_reserve() {
    let (mut run, mut pacing) = Run::after_100_steps();
    let before = run.plan.schedule.total_steps;
    pacing.note(Change::Rewound);
    run.steps(&mut pacing, 1, 41);
    run.steps(&mut pacing, 10, 1);

    assert_eq!(run.steps(&mut pacing, 1, 1_001), before - 1_000 - 2 * 40);
}

#[test]
fn a_job_that_stops_minutes_before_the_deadline_ends_the_run_before_that() {
    let (mut run, _) = Run::after_100_steps();
    for (stop, end) in [(35_800, 35_800), (18_000, 36_000), (40_000, 36_000)] {
        run.job_stop = Some(Timestamp(1_000 * stop));
        let left = run.view().time_until(run.journal.deadline.as_ref().unwrap());
        assert_eq!(left.as_secs() + 100, end);
    }
}
