//! Random histories of the core, with model machines, a network that loses, repeats, reorders and delays
//! messages, and crashes of machines and coordinators at any point. `invariants` checks every event. At the
//! end all faults are repaired, and the run must finish.
//!
//! A history follows from its seed. For more histories than those of the gate, run a soak:
//! `M2T_HISTORIES=1000000 cargo test --release -p m2t-coordinator-core --test simulation`.
//!
//! A history that fails prints its seed, the actions that matter, and the command that replays it:
//! `M2T_SEED=chaos:4711 cargo test --release -p m2t-coordinator-core --test simulation one_history`.
//!
//! Proptest is not used: its value trees cost more than the worlds, and its seeds work in no other test.

#![allow(
    clippy::unwrap_used,
    reason = "tests; clippy knows only the functions marked as such"
)]

mod action;
mod arithmetic;
mod history;
mod invariants;
mod machine;
mod mutations;
mod network;
mod observed;
mod rdma;
mod seen;
mod shell;
mod spool;
mod storage;
mod timing;
mod trainer;
mod world;

use history::{History, Kind};
use m2t_coordinator_core::Rare;
use seen::Seen;

/// Number of chaotic histories, over all parts.
const CHAOTIC: u64 = 2_000;
/// Number of gentle histories. Each is longer than a chaotic one.
const GENTLE: u64 = 200;
/// Number of histories with devices that compute wrongly.
const FAULTY: u64 = 500;
/// Number of histories with two runs and an operator.
const OPERATED: u64 = 300;
/// Number of histories with slow machines and long epochs.
const UNEVEN: u64 = 40;
/// Number of histories with deadlines.
const TIMED: u64 = 150;
/// Number of histories in which the training itself goes wrong.
const UNATTENDED: u64 = 200;
/// Number of histories in which nobody comes to help. Each lasts for up to some hours.
const NEGLECTED: u64 = 60;
/// Number of histories of each kind in which GPUs lose their network, or trainers freeze.
const RDMA: u64 = 100;
/// Chaotic histories are split into parallel tests, each with every fourth seed.
const PARTS: u64 = 4;

fn seeds(n_usual: u64) -> Vec<u64> {
    let n = std::env::var("M2T_HISTORIES").map_or(n_usual, |number| number.parse().unwrap());
    (0..n).collect()
}

#[expect(clippy::print_stdout, reason = "the figures are for people")]
fn live_through(kind: Kind, seeds: Vec<u64>) -> Seen {
    let begun = std::time::Instant::now();
    let (mut all, mut n) = (Seen::default(), 0);
    for seed in seeds {
        all.add(History::new(kind, seed).check());
        n += 1;
    }
    let seconds = begun.elapsed().as_secs_f64();
    println!("{n} histories, {:.0} a second: {all:?}", f64::from(n) / seconds);
    all
}

/// Runs one part of the chaotic histories. The assertions show that they get far enough to mean something.
fn chaos(part: u64) {
    let mut seeds = seeds(CHAOTIC);
    seeds.retain(|seed| seed % PARTS == part);
    let n = seeds.len() as u64;
    let seen = live_through(Kind::Chaos, seeds);
    assert!(seen.steps > 10 * n, "{seen:?}");
    assert!(seen.generations > 2 * n, "{seen:?}");
    assert!(seen.from_checkpoint > n / 4, "{seen:?}");
    assert!(seen.from_memory > n / 4, "{seen:?}");
    assert!(seen.went_on > n / 10, "{seen:?}");
    assert!(seen.delivered > n, "{seen:?}");
    assert!(seen.fetched > n / 10, "{seen:?}");
    assert!(seen.unwanted > n / 100, "{seen:?}");
    assert!(seen.crashes > n, "{seen:?}");
    assert!(seen.set_aside > n / 100, "{seen:?}");
    assert!(seen.cut_off > n / 100, "{seen:?}");
    assert!(seen.damaged > n / 20, "{seen:?}");
    assert!(seen.imported > n / 500, "{seen:?}");
    assert!(seen.other_writer > n / 20, "{seen:?}");
    assert!(seen.other_versions > n / 20, "{seen:?}");
}

#[test]
fn the_run_survives_everything_and_finishes_part_1() {
    chaos(0);
}

#[test]
fn the_run_survives_everything_and_finishes_part_2() {
    chaos(1);
}

#[test]
fn the_run_survives_everything_and_finishes_part_3() {
    chaos(2);
}

#[test]
fn the_run_survives_everything_and_finishes_part_4() {
    chaos(3);
}

#[test]
fn one_fault_at_a_time_loses_no_step() {
    live_through(Kind::Gentle, seeds(GENTLE));
}

#[test]
fn no_sound_device_is_blamed_and_no_spoilt_step_survives() {
    let seeds = seeds(FAULTY);
    let n = seeds.len() as u64;
    let seen = live_through(Kind::Faulty, seeds);
    assert!(seen.went_back > n / 4, "{seen:?}");
    assert!(seen.discarded > n / 20, "{seen:?}");
}

#[test]
fn wrong_devices_that_agree_outvote_no_machine_and_rollbacks_can_be_taken_back() {
    let seeds = seeds(FAULTY);
    let n = seeds.len() as u64;
    let seen = live_through(Kind::Disputed, seeds);
    assert!(seen.undecided > n / 20, "{seen:?}");
    assert!(seen.restored > n / 50, "{seen:?}");
}

#[test]
fn two_runs_share_their_workers_and_survive_every_command() {
    let seeds = seeds(OPERATED);
    let n = seeds.len() as u64;
    let seen = live_through(Kind::Operated, seeds);
    assert!(seen.sliced > n / 100 && seen.rebalanced > n / 100, "{seen:?}");
    assert!(seen.retimed > n / 10, "{seen:?}");
    assert!(seen.went_back > n / 4, "{seen:?}");
    assert!(seen.restored > n / 50, "{seen:?}");
    assert!(seen.went_on > n / 10, "{seen:?}");
}

#[test]
fn slow_machines_leave_little_work_at_risk() {
    let seeds = seeds(UNEVEN);
    let n = seeds.len() as u64;
    let seen = live_through(Kind::Uneven, seeds);
    assert!(seen.rebalanced > n / 3, "{seen:?}");
}

#[test]
fn a_drained_machine_with_a_full_disk_does_not_hold_the_run() {
    History::new(Kind::Faulty, 19_147).check();
}

#[test]
fn a_stop_of_an_earlier_coordinator_does_not_tie_the_run_to_a_full_disk() {
    History::new(Kind::Faulty, 5216).check();
}

#[test]
fn a_saved_state_that_is_damaged_is_saved_again_from_memory() {
    History::new(Kind::Faulty, 5571).check();
}

#[test]
fn a_leaving_device_does_not_hand_its_state_to_a_distrusted_one_for_ever() {
    History::new(Kind::Faulty, 13_774).check();
}

#[test]
fn a_machine_can_be_readmitted_to_write_the_last_checkpoint() {
    History::new(Kind::Disputed, 945).check();
}

#[test]
fn the_checkpoint_of_step_0_of_another_run_does_not_count() {
    History::new(Kind::Operated, 1007).check();
}

#[test]
fn a_spooled_checkpoint_after_damaged_ones_leaves_the_written_metrics_out_of_its_gap() {
    History::new(Kind::Operated, 1124).check();
}

#[test]
fn deadlines_hold_through_stalls_suspends_and_extensions() {
    let seen = live_through(Kind::Timed, seeds(TIMED));
    for branch in Rare::ALL {
        assert!(seen.rare[branch as usize] > 0, "no history reaches {branch:?}");
    }
}

#[test]
fn a_run_that_goes_wrong_keeps_a_healthy_checkpoint_and_frees_its_machines() {
    let seeds = seeds(UNATTENDED);
    let n = seeds.len() as u64;
    let seen = live_through(Kind::Unattended, seeds);
    assert!(seen.pauses_ended > n / 10, "{seen:?}");
    assert!(seen.collapses_ended > n / 10, "{seen:?}");
    assert!(seen.healthy_named > n / 10, "{seen:?}");
}

#[test]
fn with_its_defaults_a_run_loses_no_spooled_step_and_holds_no_idle_machine() {
    let seeds = seeds(NEGLECTED);
    let n = seeds.len() as u64;
    let seen = live_through(Kind::Neglected, seeds);
    assert!(seen.rescued > n / 10, "{seen:?}");
    assert!(seen.idle_ended > n / 4, "{seen:?}");
    assert!(seen.measures_rescued > 0 && seen.evaluated_again > 0, "{seen:?}");
}

#[test]
fn dead_ports_and_frozen_trainers_cost_no_step_and_no_healthy_machine() {
    let seeds = seeds(RDMA);
    let n = seeds.len() as u64;
    let seen = live_through(Kind::Rdma, seeds);
    assert!(seen.restarted > n / 4 && seen.searched > n / 10, "{seen:?}");
    assert!(seen.left_out > n / 20 && seen.slow_aborts > n / 10, "{seen:?}");
}

#[test]
fn restarts_and_searches_keep_all_invariants_in_chaos() {
    let seeds = seeds(RDMA);
    let n = seeds.len() as u64;
    let seen = live_through(Kind::RdmaChaos, seeds);
    assert!(seen.restarted > n / 20 && seen.searched > n / 50, "{seen:?}");
    assert!(seen.slow_aborts > n / 20, "{seen:?}");
}

#[test]
fn one_history() {
    let asked = std::env::var("M2T_SEED").unwrap_or_else(|_| "chaos:0".to_owned());
    let history: History = asked.parse().unwrap();
    history.check();
}
