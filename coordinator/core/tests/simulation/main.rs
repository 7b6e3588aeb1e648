//! Random histories of the core, with model machines, a network that loses, repeats, reorders and delays
//! messages, and crashes of machines and coordinators at any point. `invariants` checks every event. At the
//! end all faults are repaired, and the run must finish.
//!
//! A history follows from its seed. The gate runs few enough to be quick, and its assertions show that they still reach
//! the rare cases. The soak runs ten times as many, and `M2T_HISTORIES` sets any number of each kind:
//! `M2T_HISTORIES=1000000 cargo test --release -p m2t-coordinator-core --test simulation soak::`.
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

/// Number of histories of each kind in the gate.
const SIZES: [(Kind, u64); 12] = [
    (Kind::Chaos, 400),
    (Kind::Gentle, 40),
    (Kind::Faulty, 120),
    (Kind::Disputed, 120),
    (Kind::Operated, 100),
    (Kind::Uneven, 10),
    (Kind::Timed, 150),
    (Kind::Unattended, 60),
    (Kind::Neglected, 30),
    (Kind::Rdma, 40),
    (Kind::RdmaChaos, 40),
    (Kind::DeadPorts, 60),
];

/// Returns what the histories of a kind have reached, and their number.
fn live_through(kind: Kind) -> (Seen, u64) {
    let (_, n) = SIZES.into_iter().find(|(sized, _)| *sized == kind).unwrap();
    let mut all = Seen::default();
    for seed in 0..n {
        all.add(History::new(kind, seed).check());
    }
    (all, n)
}

#[test]
fn the_run_survives_everything_and_finishes() {
    let (seen, n) = live_through(Kind::Chaos);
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
fn one_fault_at_a_time_loses_no_step() {
    let (seen, n) = live_through(Kind::Gentle);
    assert!(seen.from_memory > n / 2, "{seen:?}");
}

#[test]
fn no_sound_device_is_blamed_and_no_spoilt_step_survives() {
    let (seen, n) = live_through(Kind::Faulty);
    assert!(seen.went_back > n / 4, "{seen:?}");
    assert!(seen.discarded > n / 20, "{seen:?}");
}

#[test]
fn wrong_devices_that_agree_outvote_no_machine_and_rollbacks_can_be_taken_back() {
    let (seen, n) = live_through(Kind::Disputed);
    assert!(seen.undecided > n / 20, "{seen:?}");
    assert!(seen.restored > n / 50, "{seen:?}");
}

#[test]
fn two_runs_share_their_workers_and_survive_every_command() {
    let (seen, n) = live_through(Kind::Operated);
    assert!(seen.sliced > n / 100 && seen.rebalanced > n / 100, "{seen:?}");
    assert!(seen.retimed > n / 10, "{seen:?}");
    assert!(seen.went_back > n / 4, "{seen:?}");
    assert!(seen.restored > n / 50, "{seen:?}");
    assert!(seen.went_on > n / 10, "{seen:?}");
}

#[test]
fn slow_machines_leave_little_work_at_risk() {
    let (seen, n) = live_through(Kind::Uneven);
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
    let (seen, _) = live_through(Kind::Timed);
    for branch in Rare::ALL {
        assert!(seen.rare[branch as usize] > 0, "no history reaches {branch:?}");
    }
}

#[test]
fn a_run_that_goes_wrong_keeps_a_healthy_checkpoint_and_frees_its_machines() {
    let (seen, n) = live_through(Kind::Unattended);
    assert!(seen.pauses_ended > n / 10, "{seen:?}");
    assert!(seen.collapses_ended > n / 10, "{seen:?}");
    assert!(seen.healthy_named > n / 10, "{seen:?}");
}

#[test]
fn with_its_defaults_a_run_loses_no_spooled_step_and_holds_no_idle_machine() {
    let (seen, n) = live_through(Kind::Neglected);
    assert!(seen.rescued > n / 10, "{seen:?}");
    assert!(seen.idle_ended > n / 4, "{seen:?}");
    assert!(seen.measures_rescued > 0 && seen.evaluated_again > 0, "{seen:?}");
}

#[test]
fn dead_ports_and_frozen_trainers_cost_no_step_and_no_healthy_machine() {
    let (seen, n) = live_through(Kind::Rdma);
    assert!(seen.restarted > n / 4 && seen.searched > n / 10, "{seen:?}");
    assert!(seen.left_out > n / 20 && seen.slow_aborts > n / 10, "{seen:?}");
}

#[test]
fn restarts_and_searches_keep_all_invariants_in_chaos() {
    let (seen, n) = live_through(Kind::RdmaChaos);
    assert!(seen.restarted > n / 20 && seen.searched > n / 50, "{seen:?}");
    assert!(seen.slow_aborts >= n / 20, "{seen:?}");
}

#[test]
fn any_dead_ports_that_leave_enough_devices_end_in_a_finished_run() {
    let (seen, n) = live_through(Kind::DeadPorts);
    assert!(seen.searched > n && seen.left_out > n / 4, "{seen:?}");
}

#[test]
fn one_history() {
    let asked = std::env::var("M2T_SEED").unwrap_or_else(|_| "chaos:0".to_owned());
    let history: History = asked.parse().unwrap();
    history.check();
}

mod soak {
    use super::{History, SIZES};

    #[test]
    fn many_more_histories_keep_all_invariants() {
        let asked = std::env::var("M2T_HISTORIES").ok();
        let asked = asked.map(|number| number.parse().unwrap());

        std::thread::scope(|threads| {
            for (kind, n_usual) in SIZES {
                threads.spawn(move || {
                    for seed in 0..asked.unwrap_or(10 * n_usual) {
                        History::new(kind, seed).check();
                    }
                });
            }
        });
    }
}
