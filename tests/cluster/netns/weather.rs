//! Slow and lossy networks. In bad weather no generation ends, and in a storm no step is lost.

use std::time::Duration;

use testbed::{Cluster, Network};

use super::{HELD, finish, four_machines_held, start};
use crate::patient;

#[test]
fn a_delay_and_a_loss_of_packets_end_no_generation() {
    let Some(mut cluster) = four_machines_held("20s") else {
        return;
    };
    cluster.network().delay(Duration::from_millis(200));
    cluster.network().loss(5.0);
    cluster.control.hold(HELD + 4);
    cluster.wait_for_step(HELD + 4);

    cluster.network().delay(Duration::ZERO);
    cluster.network().loss(0.0);
    finish(&mut cluster);
    for kind in ["machine_lost", "generation_ended"] {
        assert_eq!(cluster.events(kind), [""; 0]);
    }
}

#[test]
fn a_daemon_joins_over_a_link_whose_round_trip_takes_more_than_a_second() {
    let Some(network) = Network::new(1) else {
        return;
    };
    network.delay(Duration::from_millis(600));
    let mut cluster = Cluster::new(patient()).within(network);
    cluster.start_coordinator();
    start(&mut cluster, 0);
    cluster.coordinator().wait_for_text("machine m0 attached");
}

mod soak {
    use super::*;
    use crate::N_STEPS;
    use crate::netns::finish_but_for_metrics;

    /// Leaves the machines on a network that hardly works, then repairs it. The run may wait meanwhile.
    fn survive(storm: impl Fn(&Network)) {
        let Some(mut cluster) = four_machines_held("1s") else {
            return;
        };
        storm(cluster.network());
        cluster.control.hold(HELD + 12);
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
    fn a_network_that_hardly_works_loses_no_step() {
        survive(|network| network.delay(Duration::from_secs(1)));
        survive(|network| network.largest_packet(600));
        survive(|network| network.loss(30.0));
    }
}
