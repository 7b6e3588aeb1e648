//! Tests of the audit: valid ledgers, and one ledger for each error.

use std::collections::BTreeMap;

use super::*;
use crate::ids::{DeviceId, DeviceIndex};

/// 4 ranks of 2 images, from a data set of 43: 5 steps and 40 positions per epoch, 3 images dropped.
const SHARDS: DistributedSampler = DistributedSampler {
    n_kept_out: 0,
    seed: 7,
    n_samples: 43,
    world: 4,
    batch_per_rank: 2,
};

fn on(n_devices: u32) -> Placement {
    let devices: Vec<DeviceId> = (0..n_devices)
        .map(|index| DeviceId {
            machine: "a".parse().unwrap(),
            index: DeviceIndex(index),
        })
        .collect();
    Placement::place(4, &devices, &BTreeMap::new()).unwrap()
}

/// A run that lost a device in its second epoch, repeated two steps, and got the device back.
fn eventful() -> Ledger {
    let mut ledger = Ledger::default();
    ledger.extend(Generation(1), &on(4), Step(5));
    ledger.extend(Generation(1), &on(4), Step(8));
    ledger.truncate_after(Step(6));
    ledger.extend(Generation(2), &on(3), Step(9));
    ledger.extend(Generation(4), &on(4), Step(12));
    ledger
}

#[test]
fn every_position_of_an_eventful_run_counted_once() {
    let ledger = eventful();
    let spans: Vec<_> = ledger
        .spans
        .iter()
        .map(|span| (span.generation.0, span.from.0, span.upto.0))
        .collect();
    assert_eq!(spans, [(1, 0, 6), (2, 6, 9), (4, 9, 12)]);
    let audit = audit(&ledger, &SHARDS).unwrap();
    assert_eq!(
        audit.to_string(),
        "12 steps by 3 generations: 2 whole epochs, each of their 40 positions exactly once, and 16 positions of the next, each once"
    );
}

#[test]
fn nothing_done_and_a_whole_run_are_both_clean() {
    assert_eq!(audit(&Ledger::default(), &SHARDS).unwrap().steps, 0);
    let mut ledger = Ledger::default();
    ledger.extend(Generation(1), &on(1), Step(10));
    let audit = audit(&ledger, &SHARDS).unwrap();
    assert_eq!((audit.whole_epochs, audit.positions_of_last_epoch), (2, 0));
}

#[test]
fn steps_that_counted_are_not_counted_again_and_a_cut_to_nothing_leaves_nothing() {
    let mut ledger = eventful();
    let before = ledger.clone();
    ledger.extend(Generation(9), &on(4), Step(12));
    assert_eq!(ledger, before);
    ledger.truncate_after(Step(0));
    assert_eq!(ledger, Ledger::default());
}

#[test]
fn each_fault_is_found_and_named() {
    type Spoil = fn(&mut Ledger);
    let spoils: [(Spoil, &str); 7] = [
        (|ledger| drop(ledger.spans.remove(1)), "steps 6 to 9 are missing"),
        (
            |ledger| ledger.spans[1].from = Step(5),
            "step 6 counts twice, the second time in generation 2",
        ),
        (
            |ledger| ledger.spans[1].upto = Step(4),
            "generation 2 goes from step 6 back to step 4",
        ),
        (
            |ledger| ledger.spans[2].generation = Generation(1),
            "generation 1 comes after a later one",
        ),
        (
            |ledger| drop(ledger.spans[0].placement.devices.pop()),
            "rank 3 of 4 is hosted by 0 devices",
        ),
        (
            |ledger| ledger.spans[0].placement.devices[1].ranks = vec![Rank(0)],
            "rank 0 of 4 is hosted by 2 devices",
        ),
        (|ledger| ledger.spans[0].upto = Step(7), "step 7 counts twice"),
    ];
    for (spoil, expected) in spoils {
        let mut ledger = eventful();
        spoil(&mut ledger);
        let fault = audit(&ledger, &SHARDS).unwrap_err().to_string();
        assert!(fault.contains(expected), "{fault}, and not {expected}");
    }
}

#[test]
fn a_rank_beyond_the_world_would_repeat_positions_of_the_next_step() {
    let mut ledger = eventful();
    ledger.spans[0].placement.devices[0].ranks.push(Rank(4));
    let fault = audit(&ledger, &SHARDS).unwrap_err().to_string();
    assert!(fault.contains("hosts rank 4, but the run has 4 ranks"), "{fault}");
}

#[test]
fn an_imported_run_is_audited_from_its_first_own_step() {
    let mut ledger = Ledger::default();
    ledger.extend(Generation(0), &Placement::default(), Step(7));
    ledger.extend(Generation(1), &on(4), Step(12));
    let found = audit(&ledger, &SHARDS).unwrap();
    assert_eq!(
        (found.steps, found.whole_epochs, found.positions_of_last_epoch),
        (12, 1, 16)
    );
}

#[test]
fn slices_must_fill_the_batch_exactly() {
    for (last, is_valid) in [
        (vec![2], true),
        (vec![1], false),
        (vec![3], false),
        (vec![], false),
    ] {
        let devices = on(3).devices.into_iter().map(|placed| placed.device);
        let mut placement = Placement::of_slices(devices.zip([vec![3], vec![3], vec![2]]), 2);
        placement.devices[if last.is_empty() { 1 } else { 2 }]
            .slices
            .clone_from(&last);

        let mut ledger = Ledger::default();
        ledger.extend(Generation(1), &placement, Step(5));
        assert_eq!(audit(&ledger, &SHARDS).is_ok(), is_valid, "{last:?}");
    }
}
