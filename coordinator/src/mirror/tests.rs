//! A simulation: random histories of an output folder, a spool and a mirror.
//!
//! The real `open`, core, disk writer and mirror work on a real folder, one operation at a time, with a model machine
//! and a store in memory. A history has several starts of the same command. Each is struck by two faults (`faults`),
//! and ends with a stop or with a crash between any two operations. `invariants` is checked after each operation. At
//! the end the faults cease, and the run must finish.
//!
//! A history follows from its seed. For more than the soak runs:
//! `M2T_HISTORIES=10000 cargo test --release -p m2t-coordinator --lib mirror::tests::soak`. `M2T_SEED=4711` replays one.

mod coordinator;
mod faults;
mod invariants;
mod machine;
mod store;
mod turns;
mod world;

use m2t_common::Step;
use m2t_common::protocol::manifest::{CheckpointName, STATE_FILE};
use m2t_run_files::checkpoints::CheckpointFolder;

use super::head::in_checkpoint;
use coordinator::Coordinator;
use store::Trouble;
use world::{Opened, Seen, World};

fn number_in(variable: &str) -> Option<u64> {
    Some(std::env::var(variable).ok()?.parse().unwrap())
}

#[expect(clippy::print_stdout, reason = "the figures are for people")]
fn live_through(n: u64) {
    let seeds = number_in("M2T_SEED").map_or(0..n, |seed| seed..seed + 1);
    let mut seen = Seen::default();
    let mut violations = Vec::new();
    for seed in seeds {
        let mut world = World::new(seed, &mut seen);
        if let Err(violation) = world.live() {
            if violations.is_empty() {
                println!("{}", world.story.join("\n"));
            }
            violations.push(format!("M2T_SEED={seed}: {violation:#}"));
        }
    }
    assert!(violations.is_empty(), "\n{}", violations.join("\n"));
    println!("{seen:?}");
    if number_in("M2T_SEED").is_none() {
        // The histories get far enough to mean something.
        assert!(seen.finished > n * 9 / 10 && seen.extended > n / 20, "{seen:?}");
        assert!(seen.crashes > n && seen.crashes_in_requests > n / 10, "{seen:?}");
        assert!(seen.crashes_in_restorations > n / 50, "{seen:?}");
        assert!(seen.continued_from_mirror > n / 10, "{seen:?}");
        assert!(seen.other_runs_refused > n / 50, "{seen:?}");
    }
}

#[test]
fn folder_and_mirror_survive_two_faults_at_a_time() {
    live_through(80);
}

mod soak {
    #[test]
    fn folder_and_mirror_survive_many_more_histories() {
        super::live_through(super::number_in("M2T_HISTORIES").unwrap_or(600));
    }
}

#[test]
fn a_line_of_metrics_that_is_damaged_before_the_mirror_has_it_is_mended() {
    let mut seen = Seen::default();
    let mut world = World::new(0, &mut seen);
    let mut coordinator = started(&mut world);
    let path = world.output.join(m2t_run_files::METRICS);
    while std::fs::read(&path).unwrap().is_empty() {
        coordinator.step();
        coordinator.write_all();
    }
    let damaged = std::fs::read_to_string(&path)
        .unwrap()
        .replace("\"loss\":1", "\"loss\":9");
    std::fs::write(&path, damaged).unwrap();
    coordinator.run_to_end().unwrap();
    coordinator.complete_mirror().unwrap();
    world.check_result(&coordinator.digest().unwrap()).unwrap();
}

#[test]
fn a_slow_link_does_not_leave_out_a_checkpoint_that_the_run_keeps_for_longer() {
    let mut seen = Seen::default();
    let mut world = World::new(0, &mut seen);
    let mut coordinator = started(&mut world);
    train_until_newest_is(Step(6), &mut coordinator);

    coordinator.mirror.as_mut().unwrap().pass().unwrap();
    let mirrored = world.snapshot().unwrap().checkpoints;
    assert_eq!(Vec::from_iter(mirrored.iter().map(|name| name.step().0)), [2, 6]);
}

#[test]
fn the_mirror_keeps_a_whole_checkpoint_that_the_run_has_lost_but_no_broken_one() {
    for (is_lost_in_mirror, expected) in [(false, 4), (true, 2)] {
        let mut seen = Seen::default();
        // With this seed, the run keeps two checkpoints.
        let mut world = World::new(2, &mut seen);
        let mut coordinator = started(&mut world);
        train_until_newest_is(Step(4), &mut coordinator);
        coordinator.mirror.as_mut().unwrap().pass().unwrap();
        assert_eq!(world.mirrored_step(), Some(Step(4)));

        let newer = CheckpointName::new(Step(4));
        std::fs::remove_dir_all(CheckpointFolder::of(&world.output).path(&newer)).unwrap();
        if is_lost_in_mirror {
            world.bucket.objects().remove(&in_checkpoint(&newer, STATE_FILE));
        }
        coordinator.machine.fail("the trainer was killed");
        train_until_newest_is(Step(2), &mut coordinator);

        coordinator.mirror.as_mut().unwrap().pass().unwrap();
        assert_eq!(world.mirrored_step(), Some(Step(expected)));
    }
}

#[test]
fn an_object_that_is_damaged_under_its_old_version_is_replaced_at_the_end() {
    let mut seen = Seen::default();
    let mut world = World::new(0, &mut seen);
    let mut coordinator = started(&mut world);
    coordinator.run_to_end().unwrap();
    coordinator.mirror.as_mut().unwrap().pass().unwrap();

    let last = CheckpointName::new(coordinator.newest_checkpoint().unwrap());
    let name = in_checkpoint(&last, STATE_FILE);
    world.bucket.objects().get_mut(&name).unwrap().0[0] ^= 1;
    coordinator.complete_mirror().unwrap();
    world.check_result(&coordinator.digest().unwrap()).unwrap();
}

fn started(world: &mut World<'_>) -> Coordinator {
    let Ok(Opened::Running(coordinator)) = world.start(Trouble::None) else {
        panic!("the run does not start");
    };
    *coordinator
}

fn train_until_newest_is(step: Step, coordinator: &mut Coordinator) {
    for _ in 0..40 {
        if coordinator.newest_checkpoint() == Some(step) {
            return;
        }
        coordinator.step();
        coordinator.deliver();
        coordinator.write_all();
    }
    panic!("the newest checkpoint is {:?}", coordinator.newest_checkpoint());
}
