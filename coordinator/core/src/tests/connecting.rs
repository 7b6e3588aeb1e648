//! GPUs that cannot connect, and the network that they use.

use m2t_common::protocol::gpu::GpuNetwork;
use m2t_common::protocol::status::PhaseName;

use super::*;

const ALL: [(u64, u32); 4] = [(1, 0), (1, 1), (2, 0), (2, 1)];

fn gpu_hello(machine: &str) -> Hello {
    let mut hello = hello(machine, 7, 2);
    for device in &mut hello.devices {
        device.kind = "H100".to_owned();
    }
    hello
}

/// Returns a run that needs one device, and whose first generation forms on the four GPUs of two machines.
fn forming() -> Story {
    let settings = CoreSettings {
        start_devices: 4,
        ..settings(1)
    };
    let mut story = Story::resumed_at(1_000, settings, Vec::new(), DiskState::default());
    for (stream, machine) in [(1, "a"), (2, "b")] {
        story.say(stream, FromMachine::Hello(gpu_hello(machine)));
        story.say(stream, FromMachine::Ready(facts()));
        story.warm(stream, 2);
    }
    story
}

/// Ends the forming generation by these devices' failures, each reported twice as after a reconnection.
fn fail_to_connect(story: &mut Story, devices: &[(u64, u32)]) {
    for &(stream, device) in devices.iter().chain(devices) {
        let reason = "no peer access".to_owned();
        story.news(stream, device, DeviceEvent::NotConnected { reason });
    }
    let step = story.core.status().progress.unwrap().step;
    story.hold(&ALL, step.0);
}

fn await_next_generation(story: &mut Story) {
    while story.core.status().phase != PhaseName::Forming {
        story.wait(1_000, &[1, 2]);
    }
}

fn n_placed(story: &Story) -> usize {
    let devices = story
        .core
        .status()
        .machines
        .into_iter()
        .flat_map(|machine| machine.devices);
    devices.filter(|device| !device.ranks.is_empty()).count()
}

#[test]
fn the_third_failure_in_a_row_puts_a_gpu_into_quarantine() {
    let mut story = forming();
    for n_expected in [4, 4, 3] {
        fail_to_connect(&mut story, &[(2, 1)]);
        await_next_generation(&mut story);
        assert_eq!(n_placed(&story), n_expected);
    }
    let state = &story.core.status().machines[1].state;
    assert!(
        state.contains("GPU 1 is in quarantine: device b:1 failed to connect 3 times"),
        "{state}"
    );
}

#[test]
fn a_failure_of_most_gpus_and_one_that_passes_blame_none() {
    let mut story = forming();
    for _ in 0..5 {
        fail_to_connect(&mut story, &ALL[..3]);
        await_next_generation(&mut story);
    }
    for step in 1..=2 {
        for _ in 0..2 {
            fail_to_connect(&mut story, &[(2, 1)]);
            await_next_generation(&mut story);
        }
        story.meet();
        story.step();
        story.hold(&ALL, step);
        await_next_generation(&mut story);
    }
    assert_eq!(n_placed(&story), 4);
}

#[test]
fn one_device_saves_the_state_at_once_if_the_group_did_no_step() {
    let mut story = forming();
    for _ in 0..4 {
        await_next_generation(&mut story);
        fail_to_connect(&mut story, &ALL);
    }
    story.input(Input::Stop);
    assert_eq!(
        (story.core.status().phase, n_placed(&story)),
        (PhaseName::Draining, 1)
    );
}

#[test]
fn a_device_that_leaves_without_a_state_ends_the_generation_and_is_not_awaited() {
    let mut story = forming();
    story.hold(&ALL, 0);
    await_next_generation(&mut story);
    story.news(2, 1, DeviceEvent::Standby);
    assert_eq!(story.core.status().phase, PhaseName::Regrouping);
    story.hold(&ALL[..3], 0);
    story.wait(0, &[1, 2]);
    let reason = story.core.status().reason;
    assert!(!reason.contains("to quiesce"), "{reason}");
}

#[test]
fn tcp_beside_rdma_is_a_warning() {
    let mut story = Story::new(4);
    let network = Some(GpuNetwork {
        name: "Socket".to_owned(),
        rdma_devices: vec!["mlx5_0".to_owned()],
    });
    let hello = Hello {
        network: network.clone(),
        ..gpu_hello("a")
    };
    story.say(1, FromMachine::Hello(hello));
    assert_eq!(story.notices(), ["machine_attached", "network_slow"]);
    assert_eq!(story.core.status().machines[0].network, network);
}

#[test]
fn unequal_machines_that_cannot_connect_try_equal_numbers_of_gpus() {
    let mut story = forming();
    for _ in 0..3 {
        fail_to_connect(&mut story, &[(2, 1)]);
        await_next_generation(&mut story);
    }
    assert_eq!(n_placed(&story), 3);

    // If equal numbers fail too, they were not the cause.
    for expected in [2, 3, 2] {
        fail_to_connect(&mut story, &ALL);
        await_next_generation(&mut story);
        assert_eq!(n_placed(&story), expected);
    }

    story.meet();
    story.step();
    assert_eq!(
        story.core.phase(),
        PhaseName::Training,
        "the spare GPU causes no regroup"
    );
}
