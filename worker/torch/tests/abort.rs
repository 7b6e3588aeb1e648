//! Groups that lose a device or are aborted: the survivors continue in a new group, in the same process.
//!
//! Each device is a process of its own: this program again, controlled through its standard
//! input (`abort/device.rs`). Every wait has a deadline (`abort/process.rs`) far below the
//! group's timeout of 300 s, so no operation can have waited for that timeout when a case ends.

mod device;
mod process;

use m2t_common::recipe::random::RandomStream;
use process::{Device, meet, sum};
use rustix::process::Signal;

/// Elements of a tensor: SMALL fits into the kernel's socket buffers, LARGE does not.
const SMALL: usize = 4;
const LARGE: usize = 1 << 20;

#[test]
fn a_killed_device_is_survived() {
    // The first device also serves the rendezvous.
    for victim in [0, 2] {
        let mut devices = Device::start(3);
        let mut before = counts_after_a_first_group(&mut devices);
        before.remove(victim);
        meet(&mut devices);
        loop_all(&mut devices, LARGE);
        devices.remove(victim).signal(Signal::KILL);
        for device in &mut devices {
            let broken = device.await_line("broke");
            assert!(broken.starts_with("broke lost"), "{broken}");
        }
        abort_all(&mut devices);
        for (device, before) in devices.iter_mut().zip(&before) {
            assert_eq!(device.ask("sum 1"), "failed aborted");
            device.ask("drop");
            assert_eq!(&device.ask(&format!("settle {before}")), before, "left behind");
        }
        meet(&mut devices);
        assert_eq!(sum(&mut devices, &[5, 7]), ["sum 12", "sum 12"]);
    }
}

#[test]
fn a_silent_device_is_left_behind() {
    let mut devices = Device::start(3);
    meet(&mut devices);
    loop_all(&mut devices, LARGE);
    let mut silent = devices.remove(0);
    silent.stop();
    abort_all(&mut devices);
    for device in &mut devices {
        let broken = device.await_line("broke");
        assert!(broken.starts_with("broke aborted"), "{broken}");
        device.ask("drop");
    }

    meet(&mut devices);
    assert_eq!(sum(&mut devices, &[5, 7]), ["sum 12", "sum 12"]);
    loop_all(&mut devices, LARGE);
    silent.signal(Signal::CONT);
    let broken = silent.await_line("broke");
    assert!(broken.starts_with("broke lost"), "{broken}");
    assert_eq!(silent.ask("sum 1").split(' ').next(), Some("failed"));

    // The new group is not affected: its loop ends on request, without a failure.
    for device in &mut devices {
        device.tell("enough");
    }
    for device in &mut devices {
        assert!(device.await_line("broke").starts_with("broke never"));
    }
    assert_eq!(sum(&mut devices, &[1, 2]), ["sum 3", "sum 3"]);
}

/// The stopped device never starts the operation, which is therefore certain to be pending.
#[test]
fn a_pending_operation_is_woken() {
    let mut devices = Device::start(3);
    for n_elements in [SMALL, LARGE] {
        meet(&mut devices);
        let mut silent = devices.remove(1);
        silent.stop();
        for device in &mut devices {
            device.tell(&format!("loop {n_elements}"));
            device.await_line("started");
        }
        abort_all(&mut devices);
        for device in &mut devices {
            assert_eq!(device.await_line("broke"), "broke aborted 0");
            device.ask("drop");
        }

        silent.signal(Signal::CONT);
        assert_eq!(silent.ask("sum 1").split(' ').next(), Some("failed"));
        silent.ask("drop");
        devices.insert(1, silent);
    }
}

#[test]
fn an_abort_at_any_moment_ends_nothing_but_the_group() {
    const LATEST_MICROS: u64 = 60_000;
    const MICROS_APART: u64 = 3_000;
    let mut devices = Device::start(3);
    for has_summed in [false, true] {
        meet(&mut devices);
        if has_summed {
            assert_eq!(sum(&mut devices, &[1, 2, 3]), ["sum 6"; 3]);
        }
        abort_all(&mut devices);
        for device in &mut devices {
            assert_eq!(device.ask("sum 1"), "failed aborted");
            device.ask("drop");
        }
    }

    let mut random = RandomStream::new("moments of aborts", &[]);
    for n_elements in [SMALL, LARGE].repeat(8) {
        meet(&mut devices);
        let about = random.below(LATEST_MICROS);
        for device in &mut devices {
            device.tell(&format!("loop {n_elements}"));
            device.tell(&format!("abort_in {}", about + random.below(MICROS_APART)));
        }
        for device in &mut devices {
            device.await_line("aborted");
            let broken = device.await_line("broke");
            assert!(!broken.starts_with("broke never"), "after {about} µs: {broken}");
            assert_eq!(device.ask("sum 1"), "failed aborted", "after {about} µs");
            device.ask("drop");
        }
    }
}

#[test]
fn regroups_leave_no_thread_or_descriptor_behind() {
    let mut devices = Device::start(2);
    let before = counts_after_a_first_group(&mut devices);
    for round in 0..10 {
        meet(&mut devices);
        assert_eq!(sum(&mut devices, &[1, 2]), ["sum 3"; 2]);
        // Odd rounds end their group without an abort.
        if round % 2 == 0 {
            loop_all(&mut devices, SMALL);
            abort_all(&mut devices);
        }
        for (device, before) in devices.iter_mut().zip(&before) {
            device.ask("drop");
            assert_eq!(&device.ask(&format!("settle {before}")), before, "round {round}");
        }
    }
}

/// Numbers of threads and descriptors. A process's first group may leave some open.
fn counts_after_a_first_group(devices: &mut [Device]) -> Vec<String> {
    meet(devices);
    for device in &mut *devices {
        device.ask("drop");
    }
    devices.iter_mut().map(|device| device.ask("count")).collect()
}

/// Starts an endless series of all-reduces on all devices, and waits for the first.
fn loop_all(devices: &mut [Device], n_elements: usize) {
    for device in &mut *devices {
        device.tell(&format!("loop {n_elements}"));
    }
    for device in devices {
        device.await_line("looping");
    }
}

/// Aborts on all devices, and waits until every loop is over.
fn abort_all(devices: &mut [Device]) {
    for device in &mut *devices {
        device.tell("abort_in 0");
    }
    for device in devices {
        device.await_line("aborted");
        device.ask("rest");
    }
}
