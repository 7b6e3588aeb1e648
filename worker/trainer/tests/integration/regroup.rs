//! Trainers that outlive generations: real processes under a fake daemon (`daemon.rs`).
//!
//! Devices are killed, quiesced during each kind of wait, added and removed. Every step must have the bits of an undisturbed
//! run. A test that must control each operation of a device plays it itself.

use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use m2t_common::protocol::machine::{StateSource, StopRequest};
use m2t_common::protocol::manifest::CheckpointName;
use m2t_common::protocol::report::{DeviceEvent, Rendezvous};
use m2t_common::{Generation, Rank, Step};
use m2t_encoder::state::State;
use m2t_torch::collective::{Collective, Gloo, GlooEndpoint, GlooTimeouts, RendezvousStore};
use m2t_weights::state_spec::StateSpec;
use rustix::fs::{CWD, FileType, Mode, mknodat};

use crate::daemon::{Device, HERE, Run, STEPS_PER_EPOCH, begin, from_peer, gather, meet, place};

const TIMEOUT: Duration = Duration::from_secs(300);

#[test]
fn a_group_that_is_held_killed_shrunk_grown_and_stopped_takes_the_steps_of_one_device() {
    let run = Run::new(&[]);
    let mut devices = Vec::from_iter((0..3).map(|number| Device::warm(&run, number)));

    // One device has trained further than another, and the third has no state.
    let mut newest = Step(0);
    for alone in devices.chunks_mut(1).take(2) {
        meet(&run, 1, alone, &StateSource::Initial);
        alone[0].hear_step(newest.0 + 2);
        alone[0].hold(1);
        newest = alone[0].hear_held(1).0;
    }
    assert_eq!(meet(&run, 2, &mut devices, &from_peer(1, newest)), newest);

    // A hold comes in the midst of steps.
    hear_steps(&mut devices, newest);
    devices.iter_mut().for_each(|device| device.hold(2));
    let (newest, donor) = newest_held(&mut devices, 2);
    assert_eq!(meet(&run, 3, &mut devices, &from_peer(donor, newest)), newest);

    // The device with the rendezvous is killed, and the others notice that by themselves.
    hear_steps(&mut devices, newest);
    drop(devices.remove(0));
    let (newest, donor) = newest_held(&mut devices, 3);
    assert_eq!(meet(&run, 4, &mut devices, &from_peer(donor, newest)), newest);

    // Messages about other generations are ignored.
    for device in &mut devices {
        device.hold(3);
        device.boundary(5, StopRequest::Stop);
    }
    hear_steps(&mut devices, newest);

    // One device's request is enough, and a weaker one has no effect afterwards.
    devices[1].boundary(4, StopRequest::Quiesce);
    devices[1].boundary(4, StopRequest::Continue);
    let (held, broken) = devices[0].hear_held(4);
    assert_eq!(
        [devices[1].hear_held(4), (held, broken)],
        [(held, None), (held, None)]
    );
    assert!(held.0 % STEPS_PER_EPOCH == 0 || !run.has_checkpoint(held));

    // With a newcomer, one device must quiesce and another stop. The stop wins everywhere.
    devices.insert(0, Device::warm(&run, 0));
    begin(&run, 5, &mut devices, &from_peer(1, held));
    devices[1].boundary(5, StopRequest::Stop);
    devices[2].boundary(5, StopRequest::Quiesce);
    assert_eq!(gather(5, &mut devices), held);
    let stopped = Vec::from_iter(devices.iter_mut().map(|device| device.hear_stopped(5)));
    assert_eq!(stopped, [stopped[0]; 3]);
    assert!(run.has_checkpoint(stopped[0]));

    // The newcomer wrote that checkpoint, so the next step shows the state that it received.
    let mut resumed = [Device::warm(&run, 0)];
    meet(
        &run,
        6,
        &mut resumed,
        &StateSource::Checkpoint(CheckpointName::new(stopped[0])),
    );
    hear_steps(&mut resumed, stopped[0]);
    resumed[0].hold(6);
    assert_undisturbed(devices.iter().chain(&resumed));
}

#[test]
fn a_hold_is_answered_in_every_wait_and_costs_no_state() {
    let run = Run::new(&[]);
    let mut devices = [Device::warm(&run, 1)];
    hold_while_receiving(&run, &mut devices[0]);
    hold_while_the_disk_hangs(&run, &mut devices);

    meet(&run, 3, &mut devices, &from_peer(1, Step(0)));
    hear_steps(&mut devices, Step(0));
    devices[0].hold(3);
    let (kept, _) = devices[0].hear_held(3);
    hold_while_meeting(&run, &mut devices[0], kept);
    hold_while_sending(&run, &mut devices[0], kept);

    assert_eq!(meet(&run, 8, &mut devices, &from_peer(1, kept)), kept);
    hear_steps(&mut devices, kept);
    devices[0].boundary(8, StopRequest::Stop);
    devices[0].hear_stopped(8);
    assert_undisturbed(devices.iter());
}

#[test]
fn by_hand_a_device_trains_alone_and_another_state_than_the_assigned_one_is_refused() {
    let run = Run::new(&["steps=2".to_owned()]);
    let config = run.start(1, &place(&[0]), 0, &StateSource::Initial);
    let file = run.data().with_file_name("start.json");
    std::fs::write(&file, serde_json::to_vec(&config).unwrap()).unwrap();
    let mut program = Command::new(env!("CARGO_BIN_EXE_m2t-trainer"));
    let said = String::from_utf8(program.arg("run").arg(file).output().unwrap().stdout).unwrap();
    let last: DeviceEvent = serde_json::from_str(said.lines().last().unwrap()).unwrap();
    assert!(
        matches!(last, DeviceEvent::Finished { step: Step(2), .. }),
        "{said}"
    );

    for (from, words) in [
        (
            StateSource::Checkpoint(CheckpointName::new(Step(2))),
            "holds another state",
        ),
        (from_peer(0, Step(1)), "step 1"),
    ] {
        let mut start = run.start(2, &place(&[0]), 0, &from);
        start.start_digest = Some("of another run".to_owned());
        let mut device = Device::warm(&run, 0);
        device.start(start);
        let event = device.hear_event(2);
        assert!(
            matches!(&event, DeviceEvent::Failed { reason } if reason.contains(words)),
            "{event:?}"
        );
    }
}

/// Waits until each device is two steps beyond `step`.
fn hear_steps(devices: &mut [Device], step: Step) {
    devices.iter_mut().for_each(|device| device.hear_step(step.0 + 2));
}

/// Waits until all devices have quiesced. Returns the newest step, and a device that has it.
fn newest_held(devices: &mut [Device], generation: u64) -> (Step, u32) {
    let held = Vec::from_iter(
        devices
            .iter_mut()
            .map(|device| (device.hear_held(generation).0, device.number)),
    );
    let newest = *held.iter().max().unwrap();
    assert!(held.iter().all(|(step, _)| step.next() >= newest.0), "{held:?}");
    newest
}

fn assert_undisturbed<'a>(devices: impl Iterator<Item = &'a Device>) {
    let reported = Vec::from_iter(devices.flat_map(|device| &device.steps));
    let last = reported.iter().map(|(step, _)| step.0).max().unwrap();

    let run = Run::new(&[]);
    let mut calm = [Device::warm(&run, 0)];
    meet(&run, 1, &mut calm, &StateSource::Initial);
    calm[0].hear_step(last);
    for (step, numbers) in reported {
        assert_eq!(*numbers, calm[0].steps[step], "step {step}");
    }
}

/// Takes generation 1, and leaves the device without a state.
fn hold_while_receiving(run: &Run, device: &mut Device) {
    let store = RendezvousStore::open(HERE, TIMEOUT).unwrap();
    device.start(run.start(1, &place(&[0, 1]), 1, &from_peer(0, Step(5))));
    device.join(1, &Rendezvous(store.invitation().to_string().into_bytes()));
    let group = peer(store, 1, 0);

    // Sends only the first of several vectors.
    let spec = StateSpec::of(&run.recipe, None).unwrap();
    let state = State::initial(&run.recipe, &spec, &[Rank(0)], tch::Device::Cpu);
    group.broadcast(&state.student.flat, 0).unwrap().wait().unwrap();

    // The device repeats its status on request.
    for _ in 0..2 {
        device.hold(1);
        assert_eq!(device.hear_event(1), DeviceEvent::Standby);
    }
}

/// Takes generation 2, and leaves the device with the initial state.
fn hold_while_the_disk_hangs(run: &Run, devices: &mut [Device]) {
    let entries = |folder: &Path| folder.read_dir().unwrap().map(|entry| entry.unwrap().path());
    let images = Vec::from_iter(entries(&run.data()).flat_map(|class| entries(&class)));
    // Opening a pipe that nobody writes to blocks forever.
    for image in &images {
        std::fs::rename(image, image.with_extension("aside")).unwrap();
        mknodat(CWD, image, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).unwrap();
    }

    meet(run, 2, devices, &StateSource::Initial);
    devices[0].hold(2);
    assert_eq!(devices[0].hear_held(2), (Step(0), None));
    for image in &images {
        std::fs::rename(image.with_extension("aside"), image).unwrap();
    }
}

/// Takes the generations 4 to 6. A wait that ended by its timeout would report a broken group.
fn hold_while_meeting(run: &Run, device: &mut Device, kept: Step) {
    let assert_answers = |device: &mut Device, generation| {
        device.hold(generation);
        assert_eq!(device.hear_held(generation), (kept, None));
    };

    // The device opened the rendezvous, and nobody joins.
    device.start(run.start(4, &place(&[1, 2]), 1, &from_peer(1, kept)));
    device.hear_rendezvous(4);
    assert_answers(device, 4);

    // The device waits for the rendezvous.
    device.start(run.start(5, &place(&[0, 1]), 1, &from_peer(1, kept)));
    assert_answers(device, 5);

    // The device connected to the rendezvous, and nobody answers.
    let silent = TcpListener::bind((HERE, 0)).unwrap();
    device.start(run.start(6, &place(&[0, 1]), 1, &from_peer(1, kept)));
    let invitation = format!("{}/{}", silent.local_addr().unwrap(), "0".repeat(64));
    device.join(6, &Rendezvous(invitation.into_bytes()));
    let _connection = silent.accept().unwrap();
    assert_answers(device, 6);
}

/// Takes generation 7.
fn hold_while_sending(run: &Run, device: &mut Device, kept: Step) {
    device.start(run.start(7, &place(&[1, 2]), 1, &from_peer(1, kept)));
    let Rendezvous(point) = device.hear_rendezvous(7);
    let point = String::from_utf8(point).unwrap().parse().unwrap();
    let _group = peer(RendezvousStore::join(point, TIMEOUT).unwrap(), 7, 1);

    device.hold(7);
    let mut event = device.hear_event(7);
    if event == (DeviceEvent::Ready { step: kept }) {
        event = device.hear_event(7);
    }
    assert_eq!(
        event,
        DeviceEvent::Quiesced {
            step: kept,
            broken: None
        }
    );
}

/// Joins a group of two with the trainer, as a device in this process. Only the first device has the state.
fn peer(store: RendezvousStore, generation: u64, index: usize) -> Gloo {
    let endpoint = GlooEndpoint {
        generation: Generation(generation),
        ..HERE.into()
    };
    let timeouts = GlooTimeouts {
        connecting: TIMEOUT,
        operation: TIMEOUT,
    };
    let group = Gloo::connect(store, endpoint, (index, 2), timeouts).unwrap();

    // A device says whether it has the step, and gives the shape of its online probe.
    let own = [i64::from(index == 0), 0, 0];
    let rows = <dyn Collective>::gather(&group, &own).unwrap();
    assert_eq!([rows[0][0], rows[1][0]], [1, 0]);
    group
}
