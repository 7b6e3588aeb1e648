//! Slow and lossy networks. In bad weather no generation ends, and in a storm no step is lost.

use std::time::Duration;

use m2t_common::Step;
use testbed::{Cluster, ClusterSettings, Network};

use crate::{HELD, N_STEPS, event_kinds, finish, finish_but_for_metrics, four_machines_held, start};

const N_SLOW: u64 = 12;

/// Trains [`N_SLOW`] steps on the bad network, then finishes the run on a good one.
fn bear(mut cluster: Cluster) {
    let until = HELD + N_SLOW;
    cluster.control.hold(until);
    let status = cluster.wait_for("some steps on the bad network", |status| {
        status
            .progress
            .as_ref()
            .is_some_and(|progress| progress.step == Step(until))
    });
    assert_eq!(status.generation.0, 1, "{:#?}", status.events);
    cluster.network().delay(Duration::ZERO);
    cluster.network().loss(0.0);
    finish(&mut cluster);
    let kinds = event_kinds(&cluster);
    for bad in ["machine_lost", "generation_ended"] {
        assert!(!kinds.iter().any(|kind| kind == bad), "{kinds:?}");
    }
}

#[test]
fn a_delay_of_200_ms_each_way_is_borne() {
    let Some(cluster) = four_machines_held() else {
        return;
    };
    cluster.network().delay(Duration::from_millis(200));
    bear(cluster);
}

#[test]
fn a_loss_of_5_percent_is_borne() {
    let Some(cluster) = four_machines_held() else {
        return;
    };
    cluster.network().loss(5.0);
    bear(cluster);
}

/// Leaves the machines on a network that hardly works, then repairs it. The run may wait meanwhile.
fn survive(storm: impl Fn(&Network)) {
    let Some(mut cluster) = four_machines_held() else {
        return;
    };
    storm(cluster.network());
    cluster.control.hold(HELD + N_SLOW);
    std::thread::sleep(Duration::from_secs(8));
    cluster.network().delay(Duration::ZERO);
    cluster.network().loss(0.0);
    cluster.network().largest_packet(usize::MAX);

    // A machine may return with a step that only it has finished, after the end of the generation that would have logged it.
    let logged = finish_but_for_metrics(&mut cluster);
    let n_gaps = cluster.events("metrics_lost").len();
    assert!(logged.is_sorted_by(|a, b| a < b), "{logged:?}");
    assert_eq!((logged.len() + n_gaps) as u64, N_STEPS, "{logged:?}");
}

#[test]
fn a_delay_of_a_second_loses_no_step() {
    survive(|network| network.delay(Duration::from_secs(1)));
}

#[test]
fn a_daemon_joins_over_a_link_whose_round_trip_takes_more_than_a_second() {
    let Some(network) = Network::new(1) else {
        return;
    };
    network.delay(Duration::from_millis(600));
    let mut cluster = Cluster::new(ClusterSettings::fake()).within(network);
    cluster.start_coordinator();
    start(&mut cluster, 0);
    cluster.coordinator().wait_for_text("machine m0 attached");
}

#[test]
fn a_link_that_drops_large_packets_loses_no_step() {
    survive(|network| network.largest_packet(600));
}

#[test]
fn a_loss_of_30_percent_loses_no_step() {
    survive(|network| network.loss(30.0));
}
