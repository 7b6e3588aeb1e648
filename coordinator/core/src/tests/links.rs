//! Machines that keep their connection to the coordinator and lose the one to the others.

use m2t_common::protocol::machine::UnreachablePeer;
use m2t_common::protocol::sockets::ConnectionFailure;
use m2t_common::protocol::status::PhaseName;

use super::*;
use crate::StreamEnds;

/// Answers the newest probes of machine a (stream 1) and b (stream 2).
fn answer(story: &mut Story, number: u64, unreachable: [&[&str]; 2]) {
    for (stream, names) in (1..).zip(unreachable) {
        let peer = |name: &&str| UnreachablePeer {
            machine: name.parse().unwrap(),
            address: "10.0.0.1:7".parse().unwrap(),
            failure: ConnectionFailure::Silent,
        };
        let unreachable = names.iter().map(peer).collect();
        story.say(stream, FromMachine::Probed { number, unreachable });
    }
}

#[test]
fn a_machine_that_is_cut_off_is_left_out_and_returns() {
    let mut story = Story::training(1);
    for _ in 0..6 {
        story.step();
    }
    story.wait(23_900, &[1, 2]);
    assert!(!story.effects().contains(&"to 1: probe b".to_owned()));
    story.wait(100, &[1, 2]);
    assert_eq!(story.effects(), ["to 1: probe b", "to 2: probe a"]);
    answer(&mut story, 1, [&["b"], &["a"]]);
    assert_eq!(story.notices(), ["machine_cut_off"]);
    story.wait(3_000, &[1, 2]);
    story.wait(3_000, &[1, 2]);
    assert_eq!(story.core.status().phase, PhaseName::Regrouping, "30 s are over");
    story.hold(&[(1, 0), (1, 1), (2, 0), (2, 1)], 6);
    let placed = "persist generation 2 from 6 of a:0: a:0=0,1 a:1=2,3";
    assert!(
        story.effects().contains(&placed.to_owned()),
        "{:?}",
        story.effects()
    );
    let state = story.core.status().machines[1].state.clone();
    assert_eq!(state, "cut off: machine a cannot reach machine b at 10.0.0.1:7");
    let activity = story.core.status().machines[1].activity;
    assert_eq!(activity, m2t_common::protocol::status::MachineActivity::CutOff);

    let rendezvous = Rendezvous(b"h:1".to_vec());
    story.news(1, 0, DeviceEvent::Rendezvous { rendezvous });
    for device in [0, 1] {
        story.news(1, device, DeviceEvent::Ready { step: Step(6) });
        story.news(1, device, DeviceEvent::Stepped(report(7)));
    }
    story.warm(2, 2);
    assert_eq!(
        story.core.status().phase,
        PhaseName::Training,
        "the machine is still cut off"
    );
    answer(&mut story, 2, [&[], &[]]);
    assert_eq!(story.notices(), ["machine_back_in_reach", "draining"]);
}

#[test]
fn of_two_machines_the_smaller_is_left_out_and_a_run_for_which_one_is_too_few_says_what_to_open() {
    let mut story = Story::new(4);
    story.hello(1, "a", 1);
    story.say(1, FromMachine::Ready(facts()));
    story.warm(1, 1);
    story.hello(2, "b", 3);
    story.say(2, FromMachine::Ready(facts()));
    story.warm(2, 3);
    let broken = Some("cannot connect".to_owned());
    story.news(
        1,
        0,
        DeviceEvent::Quiesced {
            step: Step(0),
            broken,
        },
    );
    story.hold(&[(2, 0), (2, 1), (2, 2)], 0);
    answer(&mut story, 1, [&["b"], &[]]);
    assert_eq!(
        story.phase_and_reason(),
        "Regrouping: generation 1 is over; 3 of 4 devices; waiting for 1 (a is cut off: machine a cannot reach machine b \
         at 10.0.0.1:7: there is no answer, so a firewall drops the port, or the network is down; open the range of the \
         workers' --ports (without it, all TCP ports), or choose another network with m2t-worker --address)"
    );
}

#[test]
fn a_start_is_a_new_trial_for_machines_that_were_set_aside() {
    let machine = || "a".parse().unwrap();
    let aside = JournalRecord::SetAside {
        machine: machine(),
        reason: "its trainers failed".to_owned(),
    };
    let mut story = Story::resumed(2, vec![aside], DiskState::default());
    assert!(
        story
            .journal
            .contains(&JournalRecord::Readmitted { machine: machine() })
    );
    story.join(1, "a");
    story.wait(3_000, &[1]);
    assert_eq!(story.core.status().phase, PhaseName::Forming);
}

#[test]
fn a_machine_that_is_cut_off_with_the_newest_state_writes_it_to_disk() {
    let mut story = Story::training(1);
    for _ in 0..6 {
        story.step();
    }
    story.wait(24_000, &[1, 2]);
    answer(&mut story, 1, [&["b"], &["a"]]);
    story.wait(3_000, &[1, 2]);
    story.wait(3_000, &[1, 2]);
    story.hold(&[(1, 0), (1, 1)], 6);
    story.hold(&[(2, 0), (2, 1)], 7);
    let effects = story.effects();
    assert!(
        effects.contains(&"to 2: train 2 then stop".to_owned()),
        "{effects:?}"
    );
    let reason = story.phase_and_reason();
    assert!(reason.contains("cannot continue, and saves it"), "{reason}");
}

/// Attaches a machine that announces `address`, and whose connection leads from `seen` to the coordinator's `arrived_at`.
fn attach(story: &mut Story, stream: u64, name: &str, [address, seen, arrived_at]: [&str; 3]) {
    let ends = StreamEnds {
        machine: seen.parse().unwrap(),
        coordinator: arrived_at.parse().unwrap(),
    };
    story.input(Input::StreamOpened {
        stream: StreamId(stream),
        ends,
    });

    let address = address.parse().unwrap();
    story.say(
        stream,
        FromMachine::Hello(Hello {
            address,
            ..hello(name, stream, 2)
        }),
    );
}

#[test]
fn a_daemon_beside_the_coordinator_learns_where_the_others_arrive() {
    let beside = ("a", ["192.168.5.10", "127.0.0.1", "127.0.1.1"]);
    let apart = ("b", ["10.1.0.2", "10.1.0.2", "10.1.0.1"]);
    for (order, stream) in [([beside, apart], 1), ([apart, beside], 2)] {
        let mut story = Story::new(4);
        for (stream, (name, addresses)) in (1..).zip(order) {
            attach(&mut story, stream, name, addresses);
        }

        let mut sent = story.effects();
        sent.retain(|effect| effect.contains("reached at"));
        assert_eq!(sent, [format!("to {stream}: reached at 10.1.0.1")]);

        let address = "10.1.0.1".parse().unwrap();
        story.say(stream, FromMachine::Moved { address });
        assert_eq!(story.core.status().machines[0].address, "10.1.0.1");
    }
}

#[test]
fn the_machine_behind_nat_is_left_out_and_the_cause_is_named() {
    let mut story = Story::new(4);
    attach(&mut story, 1, "a", ["172.17.0.2", "10.1.0.3", "10.1.0.1"]);
    attach(&mut story, 2, "b", ["10.1.0.2", "10.1.0.2", "10.1.0.1"]);
    for stream in [1, 2] {
        story.say(stream, FromMachine::Ready(facts()));
        story.warm(stream, 2);
    }

    let broken = Some("cannot connect".to_owned());
    let step = Step(0);
    story.news(2, 0, DeviceEvent::Quiesced { step, broken });
    story.hold(&[(1, 0), (1, 1), (2, 1)], 0);
    answer(&mut story, 1, [&["b"], &["a"]]);

    let reason = story.phase_and_reason();
    assert!(
        reason.contains("a is cut off: machine b cannot reach machine a"),
        "{reason}"
    );
    assert!(reason.contains("from 10.1.0.3, so it is behind NAT"), "{reason}");
}
