//! Stalls, restarts and clock steps of timed runs, and their extensions.

use m2t_common::protocol::manifest::Origin;

use super::*;

impl TimedRun {
    /// Returns the largest share of the schedule that a step took, as a multiple of the median one.
    fn unevenness(&self) -> f64 {
        let schedule = &self.story.core.progress.plan.as_ref().unwrap().schedule;
        let share = |step| schedule.share_after(Step(step)) - schedule.share_after(Step(step + 1));
        let mut shares = Vec::from_iter((0..schedule.total_steps).map(share));
        shares.sort_by(f64::total_cmp);
        shares[shares.len() - 1] / shares[shares.len() / 2]
    }

    fn cut_short_at(&self) -> Option<Step> {
        self.story.core.run_ledger().deadline?.cut_short_at
    }
}

/// `M2T_HISTORIES` sets the number of runs.
#[test]
fn runs_of_eight_hours_with_stalls_and_lost_machines_end_on_time_at_an_even_pace() {
    let n_runs = std::env::var("M2T_HISTORIES").map_or(5, |n| n.parse().unwrap());
    for seed in 0..n_runs {
        let draw = &mut RandomStream::new("eight hours", &[seed]);
        let mut run = TimedRun::new(1_000, Some(8 * HOUR), SECOND + draw.below(9 * SECOND));
        run.jitter = 0.1;

        let mut events =
            Vec::from_iter((0..=draw.below(3)).map(|_| (draw.below(5 * HOUR), 1 + draw.below(HOUR))));
        events.extend((0..=draw.below(4)).map(|_| (draw.below(8 * HOUR - 15 * MINUTE), 0)));
        events.sort_unstable();
        for (at, stall) in events {
            run.run_until(at.max(run.story.now + MINUTE));
            match stall {
                0 if run.n_ranks_each() == 1 => run.story.wait(3 * SECOND, &[0]),
                0 => run.attach(1),
                _ => run.stall = stall.min((6 * HOUR).saturating_sub(run.story.now)),
            }
        }

        run.finishes_between(7 * HOUR + 35 * MINUTE, 8 * HOUR);
        assert!(run.unevenness() <= 5.0, "seed {seed}: {:?}", run.stretches());
        assert_eq!(run.cut_short_at(), None, "seed {seed}");
    }
}

#[test]
fn a_stall_in_the_first_steps_or_in_an_evaluation_is_no_speed_either() {
    for (at, is_in_evaluation) in [
        (0, false),
        (41 * SECOND, false),
        (45 * SECOND, false),
        (0, true),
        (4 * HOUR, true),
    ] {
        let mut run = TimedRun::new(1_000, Some(8 * HOUR), 4 * SECOND);
        run.run_until(at);
        if is_in_evaluation {
            run.evaluation_stall = HOUR;
        } else {
            run.stall = HOUR;
        }

        run.finishes_between(7 * HOUR + 40 * MINUTE, 8 * HOUR);
        assert!(run.unevenness() < 3.5, "{at}: {:?}", run.stretches());
    }
}

#[test]
fn goodput_books_a_stall_while_it_lasts_and_afterwards() {
    let mut run = TimedRun::new(1_000, None, SECOND);
    let lost = |run: &TimedRun| {
        run.story
            .core
            .status()
            .goodput
            .unwrap()
            .losses()
            .map(|(_, n_images)| n_images)
    };
    run.run_until(MINUTE);
    run.stall = 100 * SECOND;
    run.run_until(5 * MINUTE);
    assert_eq!(lost(&run), [0, 0, 0, 0, 800, 0]);

    run.story.wait(21 * SECOND, &[0, 1]);
    assert_eq!(lost(&run), [0, 0, 0, 0, 800, 160]);
}

#[test]
fn a_command_that_could_not_be_checked_is_refused_later_whatever_restarts() {
    let mut run = TimedRun::new(1_000, None, SECOND);
    order(&mut run.story, OperatorCommand::Deadline(Duration::from_secs(5)));
    run.stop();
    run.restart(SECOND, None);

    run.run_until(HOUR);
    assert_eq!((run.rates.len(), run.stretches()), (1_000, Vec::new()));
}

#[test]
fn a_run_that_has_not_trained_gets_its_time_again() {
    for restart_at in [HOUR - 5 * SECOND, 9 * HOUR] {
        let mut run = TimedRun::new(1_000, Some(HOUR), 2 * SECOND);
        run.stop();
        run.restart(restart_at, Some(HOUR));
        run.finishes_between(restart_at + 57 * MINUTE, restart_at + HOUR);
    }
}

#[test]
fn the_deadline_follows_the_time_of_day_and_records_a_cut() {
    for (lag, end, is_cut) in [(20, 40, false), (-20, 80, false), (120, 12, true)] {
        let mut run = TimedRun::new(1_000, Some(HOUR), 2 * SECOND);
        run.run_until(10 * MINUTE);
        run.story.input(Input::ClockMoved { lag_ms: lag * 60_000 });

        run.finishes_between((end - 3) * MINUTE, end * MINUTE);
        assert_eq!(run.cut_short_at().is_some(), is_cut);
    }
}

#[test]
fn a_removed_deadline_stays_removed_and_never_shortens_the_run() {
    for planned in [100, 3_000] {
        let mut run = TimedRun::new(planned, Some(HOUR), 2 * SECOND);
        run.run_until(10 * MINUTE);
        let fitted = run.stretches().last().unwrap().last.0;
        order(&mut run.story, OperatorCommand::RemoveDeadline);
        run.stop();
        run.restart(2 * HOUR, Some(HOUR));

        run.finishes_between(2 * HOUR, 4 * HOUR);
        assert_eq!(run.rates.len() as u64, fitted.max(planned));
    }
}

#[test]
fn an_extension_by_as_much_time_continues_in_the_middle_of_the_schedule() {
    for planned in [12, 10_000_000] {
        let mut run = TimedRun::new(planned, Some(HOUR), 2 * SECOND);
        run.finishes_between(57 * MINUTE, HOUR);
        let n_done = run.rates.len();

        let extension = crate::extend(&run.story.journal, &run.story.core.settings.recipe, true);
        run.story.journal.extend(extension.unwrap());
        run.restart(HOUR, Some(HOUR));
        run.run_until(2 * HOUR);

        let highest = run.rates[n_done..]
            .iter()
            .map(|rates| rates.learning_rate)
            .fold(0.0, f64::max);
        assert!(
            (0.45..0.55).contains(&(highest / run.rates[0].learning_rate)),
            "{highest}"
        );
        assert_eq!(run.story.core.phase(), PhaseName::Finished);
    }
}

#[test]
fn the_checkpoint_of_a_timed_run_needs_its_records_unless_it_is_the_result() {
    for (step, last, is_usable) in [
        (20, Some(90), false),
        (5, Some(5), false),
        (90, Some(90), true),
        (5, None, true),
    ] {
        let origin = Some(Origin {
            run: "another".into(),
            generation: Generation(2),
            data: "f".into(),
            last_step: last.map(Step),
        });
        let disk = DiskState {
            found: vec![FoundCheckpoint {
                origin,
                ..found(step)
            }],
            ..DiskState::default()
        };
        assert_eq!(
            crate::check_position(&Default::default(), &disk, &recipe()).is_ok(),
            is_usable,
            "{step}"
        );
    }
}

#[test]
fn a_branch_of_a_timed_run_goes_on_with_its_rates_and_ends_where_that_was_to_end() {
    let mut run = TimedRun::new(3_000, Some(HOUR), 2 * SECOND);
    run.run_until(10 * MINUTE);
    run.stop();
    let step = run.story.core.progress.committed;
    let parents = run.story.core.progress.plan.clone().unwrap().schedule;
    assert!(parents.total_steps < 2_000);

    let inherited = m2t_common::records::branch::Inheritance {
        data: run.story.core.journal.data.clone(),
        versions: Vec::new(),
        stretches: run.stretches(),
    };
    run.story.journal = vec![JournalRecord::Branched(Box::new(inherited))];
    run.restart(HOUR, None);
    run.finishes_between(HOUR, 3 * HOUR);
    assert_eq!(run.story.core.progress.plan.as_ref().unwrap().schedule, parents);
    assert_eq!(run.story.core.run_ledger().ledger.imported(), step);
}
