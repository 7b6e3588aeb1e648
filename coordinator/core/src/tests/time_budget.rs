//! Runs with a deadline, on a simulated clock.

mod accidents;

use m2t_common::protocol::machine::RunOutcome;
use m2t_common::protocol::operator_command::OperatorCommand;
use m2t_common::protocol::status::PhaseName;
use m2t_common::quality::evaluation::Method;
use m2t_common::recipe::random::RandomStream;
use m2t_common::recipe::schedule::{Rates, Stretch};
use m2t_common::records::ledger::Deadline;

use super::evaluations::evaluation;
use super::verification::order;
use super::*;
use crate::DrainReason;

const SECOND: u64 = 1_000;
const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;
const N_SAMPLES: u64 = 4_000;
const STEPS_PER_EPOCH: u64 = 500;

/// Two ranks on the machines `m0` and `m1`, whose streams have their numbers.
struct TimedRun {
    story: Story,
    /// Milliseconds for a rank, and for an evaluation of one rank's share.
    rank_time: u64,
    evaluation_time: u64,
    /// Milliseconds that an evaluation spends on masks before that.
    mask_time: u64,
    /// Standard deviation of a step's time, as a share of it.
    jitter: f64,
    noise: RandomStream,
    /// Milliseconds that the next step waits for its images, and that the next evaluation hangs.
    stall: u64,
    evaluation_stall: u64,
    /// Of each step with metrics.
    rates: Vec<Rates>,
}

fn timed_settings(steps: u64, now: u64, budget: Option<u64>) -> CoreSettings {
    let toml =
        &format!("world = 2\nbatch = 8\nsteps = {steps}\nwarmup_epochs = 0\n[run]\nkeep_checkpoints = 9");
    CoreSettings {
        recipe: resolve(RecipeSource::Experiment { name: "test", toml }, &[], None).unwrap(),
        start_devices: 2,
        deadline: budget.map(|budget| {
            Deadline::new(
                Timestamp(now),
                Timestamp(now + budget),
                Some(format!("--time {budget}ms")),
            )
        }),
        ..settings(1)
    }
}

impl TimedRun {
    /// Begins a run whose recipe has `steps`, at the time 0.
    fn new(steps: u64, budget: Option<u64>, rank_time: u64) -> Self {
        let settings = timed_settings(steps, 0, budget);
        let mut run = Self {
            story: Story::resumed_at(0, settings, Vec::new(), DiskState::default()),
            rank_time,
            evaluation_time: 10 * rank_time,
            jitter: 0.0,
            stall: 0,
            evaluation_stall: 0,
            mask_time: 0,
            noise: RandomStream::new("jitter", &[0]),
            rates: Vec::new(),
        };
        run.attach(0);
        run.attach(1);
        run
    }

    /// Starts the coordinator of a stopped run again.
    fn restart(&mut self, now: u64, budget: Option<u64>) {
        let core = &self.story.core;
        let steps = core.progress.plan.as_ref().unwrap().schedule.planned_steps();
        let found = |report: &CheckpointReport| FoundCheckpoint {
            n_samples: N_SAMPLES,
            ..found(report.step.0)
        };
        let disk = DiskState {
            found: core.journal.checkpoints.values().map(found).collect(),
            metrics: core.progress.committed,
            ..DiskState::default()
        };

        let stored = serde_json::to_string(&self.story.journal).unwrap();
        let journal = serde_json::from_str(&stored).unwrap();
        self.story = Story::resumed_at(now, timed_settings(steps, now, budget), journal, disk);
        self.attach(0);
        self.attach(1);
    }

    fn attach(&mut self, stream: u64) {
        let data = DatasetInfo {
            n_samples: N_SAMPLES,
            ..facts()
        };
        self.story.hello(stream, &format!("m{stream}"), 1);
        self.story.say(stream, FromMachine::Ready(data));
        self.story.warm(stream, 1);
    }

    fn stop(&mut self) {
        self.story.input(Input::Stop);
        self.run_until(u64::MAX);
    }

    fn run_until(&mut self, end: u64) {
        while self.story.now < end && self.story.core.phase.outcome().is_none() {
            let core = &self.story.core;
            let step = core.progress.committed;
            let saves = [DrainReason::Stop, DrainReason::Rollback];

            if core.phase.drains_for(DrainReason::LastStep) {
                let state_digest = format!("d{step}");
                self.evaluate(step);
                self.save(step);
                self.tell(&DeviceEvent::Finished { step, state_digest });
            } else if saves.into_iter().any(|why| core.phase.drains_for(why)) {
                self.save(step);
                self.tell(&DeviceEvent::Stopped { step });
            } else if matches!(core.phase(), PhaseName::Draining | PhaseName::Regrouping) {
                self.story.now += SECOND;
                self.tell(&DeviceEvent::Quiesced { step, broken: None });
            } else {
                self.step(step);
            }
        }
    }

    fn step(&mut self, from: Step) {
        assert!(
            self.story.core.phase.group().is_some(),
            "{}",
            self.story.phase_and_reason()
        );
        let mut began = self.story.now;
        if from.0.is_multiple_of(STEPS_PER_EPOCH) {
            self.save(from);
            self.evaluate(from);
        }

        if self.story.core.phase.group().unwrap().start() == from {
            began = self.story.now;
        }
        let stall = std::mem::take(&mut self.stall);
        self.story.now += stall;

        let noise = (1.0 + self.jitter * self.noise.normal()).max(0.1);
        self.story.now += (noise * (self.rank_time * self.n_ranks_each()) as f64) as u64;
        self.tell(&DeviceEvent::Stepped(StepReport {
            duration: Duration::from_millis(self.story.now - began),
            data_wait: Duration::from_millis(stall),
            ..report(from.0 + 1)
        }));

        self.rates.truncate(from.0 as usize);
        self.rates
            .push(self.story.core.progress.latest.as_ref().unwrap().rates);
    }

    fn evaluate(&mut self, step: Step) {
        if self.mask_time > 0 {
            let mut result = evaluation(step.0, Method::Segmentation, 5);
            result.seconds = Duration::from_millis(self.mask_time).as_secs_f64();
            self.story.now += self.mask_time;
            self.tell(&DeviceEvent::Evaluated {
                line: Box::new(result),
            });
        }

        let time = self.evaluation_time * self.n_ranks_each() + std::mem::take(&mut self.evaluation_stall);
        let mut result = evaluation(step.0, Method::Knn, 5);
        result.seconds = Duration::from_millis(time).as_secs_f64();

        self.story.now += time;
        self.tell(&DeviceEvent::Evaluated {
            line: Box::new(result),
        });
    }

    fn save(&mut self, step: Step) {
        if step > self.story.core.journal.start_step() {
            self.tell(&DeviceEvent::Checkpointed(checkpoint(step.0)));
            self.story.input(Input::CheckpointVerified(checkpoint(step.0)));
        }
    }

    /// Sends an event from each device of the newest generation.
    fn tell(&mut self, event: &DeviceEvent) {
        let generation = self.story.core.journal.generation.0;
        for placed in self.story.core.journal.placement.devices.clone() {
            let stream = placed.device.machine.as_str()[1..].parse().unwrap();
            self.story.news_of(generation, stream, 0, event.clone());
        }
    }

    fn n_ranks_each(&self) -> u64 {
        2 / self.story.core.journal.placement.devices.len() as u64
    }

    fn stretches(&self) -> Vec<Stretch> {
        self.story.core.run_ledger().stretches
    }

    /// Runs to the end, which must come between these times, with a whole schedule that the ledger explains.
    #[track_caller]
    fn finishes_between(&mut self, earliest: u64, latest: u64) {
        self.run_until(2 * latest);
        let end = self.story.now;
        assert_eq!(self.story.core.phase(), PhaseName::Finished);
        assert!(
            (earliest..=latest).contains(&end),
            "{end} ms: {:?}",
            self.stretches()
        );

        let plan = self.story.core.settings.recipe.plan(N_SAMPLES).unwrap();
        let schedule = plan.schedule.stretched(&self.stretches());
        assert!(
            (0..schedule.total_steps)
                .map(|step| schedule.at(Step(step)))
                .eq(self.rates.clone())
        );

        // A step takes at most a thirtieth of the cosine.
        let peak = schedule.peak_learning_rate;
        let drops = self
            .rates
            .windows(2)
            .map(|pair| pair[0].learning_rate - pair[1].learning_rate);
        assert!(drops.into_iter().all(|drop| (0.0..0.053 * peak).contains(&drop)));
        assert!(self.rates.last().unwrap().learning_rate < 0.003 * peak);
    }
}

#[test]
fn a_run_ends_shortly_before_its_deadline_whatever_the_length_of_its_recipe() {
    for steps in [12, 3_000, 10_000_000] {
        let mut run = TimedRun::new(steps, Some(10 * MINUTE), 200);
        run.run_until(MINUTE);
        let status = run.story.core.status();
        assert_eq!(status.deadline, Some(Timestamp(10 * MINUTE)));

        let expected = status.ends_at.unwrap().0;
        run.finishes_between(expected - 2 * SECOND, expected + 2 * SECOND);
        assert!(
            (9 * MINUTE + 30 * SECOND..10 * MINUTE).contains(&expected),
            "{expected}"
        );
        assert_eq!(run.story.core.journal.generation, Generation(2));
    }
}

#[test]
fn a_run_that_loses_half_its_machines_ends_on_time() {
    for lost_at in [5 * SECOND, 5 * MINUTE, 9 * MINUTE + 35 * SECOND] {
        let mut run = TimedRun::new(1_000, Some(10 * MINUTE), 200);
        run.run_until(lost_at);
        run.story.wait(3 * SECOND, &[0]);
        run.finishes_between(9 * MINUTE + 30 * SECOND, 10 * MINUTE);
        assert_eq!(run.n_ranks_each(), 2);
    }
}

#[test]
fn a_run_uses_a_machine_that_returns_for_more_steps() {
    let mut run = TimedRun::new(1_000, Some(HOUR), 500);
    run.run_until(10 * MINUTE);
    run.story.wait(3 * SECOND, &[0]);
    run.run_until(30 * MINUTE);
    run.attach(1);

    run.finishes_between(58 * MINUTE, HOUR);
    assert!(run.rates.len() > 5_500, "{}", run.rates.len());
}

#[test]
fn a_run_follows_a_change_of_speed_on_the_same_machines() {
    for rank_time in [300, 3_000] {
        let mut run = TimedRun::new(1_000, Some(HOUR), SECOND);
        run.run_until(40 * MINUTE);
        run.rank_time = rank_time;
        run.finishes_between(58 * MINUTE, HOUR);
    }
}

#[test]
fn without_a_deadline_the_expected_end_counts_each_evaluation_once() {
    let mut run = TimedRun::new(4 * STEPS_PER_EPOCH, None, 500);
    run.evaluation_time = MINUTE;

    // Before and just after an evaluation.
    let ends = [100, STEPS_PER_EPOCH + 2].map(|step| {
        while run.story.core.progress.committed < Step(step) {
            run.run_until(run.story.now + 1);
        }
        run.story.core.status().ends_at.unwrap().0
    });
    run.run_until(HOUR);
    assert!(
        ends.iter().all(|end| end.abs_diff(run.story.now) < SECOND),
        "{ends:?} for {}",
        run.story.now
    );
}

#[test]
fn long_evaluations_count() {
    let mut run = TimedRun::new(1_000, Some(HOUR), 500);
    run.evaluation_time = 3 * MINUTE;
    run.finishes_between(54 * MINUTE, HOUR);
    assert!(run.stretches().len() <= 3, "{:?}", run.stretches());
}

#[test]
fn evaluations_on_masks_count_beside_those_on_classes() {
    let mut run = TimedRun::new(1_000, Some(HOUR), 500);
    run.mask_time = 3 * MINUTE;
    run.finishes_between(54 * MINUTE, HOUR);
}

#[test]
fn noise_causes_few_changes() {
    let mut run = TimedRun::new(1_000, Some(8 * HOUR), 4 * SECOND);
    run.jitter = 0.3;
    for period in 1..47 {
        run.run_until(period * 10 * MINUTE);
        run.rank_time = 3_700 + run.noise.below(600);
    }

    run.finishes_between(7 * HOUR + 40 * MINUTE, 8 * HOUR);
    assert!(run.stretches().len() <= 6, "{:?}", run.stretches());
}

#[test]
fn a_restart_does_not_reset_the_clock_but_another_option_does() {
    for (budget, end) in [
        (Some(HOUR), HOUR),
        (None, HOUR),
        (Some(2 * HOUR), 2 * HOUR + 30 * MINUTE),
    ] {
        let mut run = TimedRun::new(1_000, Some(HOUR), 2 * SECOND);
        run.run_until(10 * MINUTE);
        run.stop();
        run.restart(30 * MINUTE, budget);
        run.finishes_between(end - 5 * MINUTE, end);
    }
}

#[test]
fn a_run_that_continues_after_its_deadline_decays_in_a_few_steps() {
    let mut run = TimedRun::new(1_000, Some(HOUR), SECOND);
    run.run_until(30 * MINUTE);
    run.stop();
    run.restart(2 * HOUR, Some(HOUR));
    run.finishes_between(2 * HOUR + 15 * SECOND, 2 * HOUR + MINUTE);
}

#[test]
fn a_command_sets_a_deadline_that_outlasts_the_repeated_option() {
    for (budget, within) in [
        (None, 20 * MINUTE),
        (Some(HOUR), 20 * MINUTE),
        (Some(HOUR), 2 * HOUR),
    ] {
        let mut run = TimedRun::new(1_000, budget, 2 * SECOND);
        run.run_until(10 * MINUTE);
        let end = run.story.now + within;
        order(
            &mut run.story,
            OperatorCommand::Deadline(Duration::from_millis(within)),
        );

        run.run_until(15 * MINUTE);
        run.stop();
        run.restart(16 * MINUTE, budget);
        run.finishes_between(end - within / 20, end);
    }
}

#[test]
fn a_command_with_too_little_time_changes_nothing() {
    let mut run = TimedRun::new(1_000, None, SECOND);
    run.run_until(MINUTE);
    let answer = order(&mut run.story, OperatorCommand::Deadline(Duration::from_secs(20)));
    assert!(answer.contains("the run needs at least 5"), "{answer}");

    run.run_until(HOUR);
    assert_eq!((run.rates.len(), run.stretches()), (1_000, Vec::new()));
}

#[test]
fn a_deadline_that_is_too_near_is_refused_with_a_time_that_suffices() {
    let refused = || {
        let mut run = TimedRun::new(1_000, Some(MINUTE), 3 * SECOND);
        run.run_until(HOUR);
        assert_eq!(run.story.core.phase.outcome(), Some(RunOutcome::Refused));
        run
    };

    let mut run = refused();
    let reason = run.story.core.reason();
    assert!(reason.contains("needs at least 3 min 29 s"), "{reason}");
    assert_eq!(run.story.core.journal.start_step(), Step(4));

    run.restart(HOUR, Some(MINUTE));
    run.run_until(2 * HOUR);
    assert_eq!(run.story.core.phase.outcome(), Some(RunOutcome::Refused));

    TimedRun::new(1_000, Some(209 * SECOND), 3 * SECOND).finishes_between(2 * MINUTE, 209 * SECOND);

    let mut untimed = refused();
    untimed.restart(HOUR, None);
    untimed.finishes_between(HOUR, 2 * HOUR);
    assert_eq!(untimed.rates.len(), 1_000);
}

#[test]
fn a_date_in_the_past_is_refused_at_once() {
    let refusal = Core::new(timed_settings(1_000, HOUR, Some(0)), Vec::new()).unwrap_err();
    assert_eq!(refusal, crate::ResumeError::PastDeadline);
}

#[test]
fn a_rollback_undoes_the_stretches_of_its_steps_and_the_run_still_ends_on_time() {
    let mut run = TimedRun::new(1_000, Some(HOUR), SECOND);
    run.run_until(20 * MINUTE);
    order(
        &mut run.story,
        OperatorCommand::Deadline(Duration::from_secs(1_200)),
    );
    run.run_until(25 * MINUTE);
    let undone = *run.stretches().last().unwrap();
    assert!(undone.from > Step(1_000));

    order(&mut run.story, OperatorCommand::ResumeFrom(Step(500)));
    let step = run.story.core.progress.committed;
    run.save(step);
    run.tell(&DeviceEvent::Stopped { step });
    run.story.input(Input::CheckpointVerified(checkpoint(500)));
    assert!(!run.stretches().contains(&undone));

    run.story.warm(0, 1);
    run.story.warm(1, 1);
    run.finishes_between(39 * MINUTE, 40 * MINUTE);
}
