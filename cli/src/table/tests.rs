//! The table as printed.

use m2t_common::protocol::manifest::CheckpointName;
use m2t_common::protocol::pace::StepTimes;
use m2t_common::protocol::report::{CheckpointCost, CheckpointReport};
use m2t_common::quality::evaluation::{Counts, EvaluationLine, Method};
use m2t_common::{DeviceIndex, Generation, Step, Timestamp};

use super::*;

pub(crate) fn device(index: u32, ranks: &[u32], shard: std::ops::Range<u64>) -> DeviceStatus {
    DeviceStatus {
        index: DeviceIndex(index),
        kind: "cpu".to_owned(),
        ranks: ranks.iter().copied().map(Rank).collect(),
        shard,
        step: Step(128),
        data_wait: 0.031,
        ..DeviceStatus::default()
    }
}

pub(crate) fn machine(
    name: &str,
    activity: MachineActivity,
    state: &str,
    devices: Vec<DeviceStatus>,
) -> MachineStatus {
    MachineStatus {
        name: name.parse().unwrap(),
        address: "10.0.0.1".to_owned(),
        state: state.to_owned(),
        activity,
        silent_for: Duration::from_millis(400),
        network: None,
        devices,
    }
}

pub(crate) fn status() -> Status {
    Status {
        experiment: "demo".to_owned(),
        phase: PhaseName::Training,
        reason: "4 of 4 devices".to_owned(),
        generation: Generation(2),
        world: 4,
        batch_per_rank: 16,
        min_devices: 2,
        machines: vec![
            machine(
                "a",
                MachineActivity::Training,
                "training",
                vec![device(0, &[0, 1], 0..32), device(1, &[2, 3], 32..64)],
            ),
            machine(
                "spare-machine",
                MachineActivity::Spare,
                "spare",
                vec![device(0, &[], 0..0)],
            ),
        ],
        progress: Some(RunProgress {
            step: Step(128),
            total_steps: 1_240,
            epoch: 2,
            step_in_epoch: 4,
            steps_per_epoch: 62,
            loss: Some(3.214_56),
            learning_rate: 0.037_5,
            parameter_momentum: 0.991_2,
            statistics_momentum: 0.973,
            images_per_second: 212.34,
            data_wait: 0.031,
            bottleneck: None,
            remaining: Some(Duration::from_secs(751)),
            replaced: 0,
        }),
        checkpoint: Some(CheckpointReport {
            name: CheckpointName::new(Step(124)),
            step: Step(124),
            state_digest: "0123456789abcdef0123456789abcdef".to_owned(),
            is_fallback: false,
            cost: CheckpointCost::default(),
        }),
        evaluations: vec![EvaluationLine {
            step: Step(124),
            epoch: 2,
            generation: Generation(1),
            n_memory: 4000,
            seconds: 1.5,
            ..EvaluationLine::new(
                Method::Knn,
                Counts {
                    n_classified: 400,
                    n_correct: 225,
                    n_correct5: 360,
                },
            )
        }],
        events: vec![RunEvent {
            at: Timestamp(45_296_000),
            kind: "generation_formed".to_owned(),
            text: "generation 2 formed\x1b[2J".to_owned(),
        }],
        name: "my_run".to_owned(),
        ..Status::default()
    }
}

#[test]
fn a_training_run_is_shown_whole() {
    let expected = "\
run           my_run, generation 2
phase         ● training: 4 of 4 devices
world         4 ranks of 16 images (batch 64), on at least 2 devices
progress      ███░░░░░░░░░░░░░░░░░░░░░░░░░░░ 10.3 %, 12 min 31 s left
step          128 of 1240; epoch 3 of 20, step 4 of 62 in it
loss          3.2146
learning rate 0.037500; momenta: parameters 0.991200, statistics 0.973000
speed         212.3 images/s, 3.1 % of a step waiting for data
checkpoint    step-000000124  digest 0123456789abcdef
evaluation    k-NN 56.2 % on 400 images, after epoch 2

2 machines, 2 of 3 devices host the 4 ranks
● a  10.0.0.1  training (last seen 0.4 s ago)
  ● 0 cpu  ranks 0-1  images 0..32      step 128  data wait 3.1 %
  ● 1 cpu  ranks 2-3  images 32..64     step 128  data wait 3.1 %
○ spare-machine  10.0.0.1  spare (last seen 0.4 s ago)
  ○ 0 cpu  no rank

12:34:56 UTC  generation 2 formed\u{fffd}[2J";
    assert_eq!(render(&status()), expected);
}

#[test]
fn a_run_that_has_not_begun_says_what_is_missing() {
    let status = Status {
        machines: vec![],
        progress: None,
        checkpoint: None,
        evaluations: vec![],
        events: vec![],
        ..status()
    };
    let text = render(&status);
    assert!(
        text.contains("0 machines") && text.contains("checkpoint    none yet"),
        "{text}"
    );
}

#[test]
fn spans_are_read_at_a_glance() {
    for (seconds, expected) in [
        (0.42, "0.4 s"),
        (75.0, "1 min 15 s"),
        (7_260.0, "2 h 1 min"),
        (200_000.0, "2 d 7 h"),
    ] {
        assert_eq!(span(Duration::from_secs_f64(seconds)), expected);
    }
}

#[test]
fn what_a_run_waits_for_is_named() {
    let mut status = status();
    status.progress.as_mut().unwrap().bottleneck = Some(LoaderStage::Read);
    let device = &mut status.machines[0].devices[1];
    device.bottleneck = Some(LoaderStage::Read);
    device.slow_files = vec!["n01/a.JPEG".to_owned()];
    let text = render(&status);
    for expected in [
        "3.1 % of a step waiting for data, limited by reading from storage\n",
        "3.1 % read",
        "slow file n01/a.JPEG, read by device a/1\n",
    ] {
        assert!(text.contains(expected), "{expected}\n{text}");
    }
}

#[test]
fn moments_are_those_of_the_calendar() {
    for (milliseconds, day) in [
        (0, "1970-01-01"),
        (1_709_251_199_999, "2024-02-29"),
        (951_782_400_000, "2000-02-29"),
        (1_795_630_498_748, "2026-11-25"),
        (4_107_542_400_000, "2100-03-01"),
        (u64::MAX, "9999-12-31"),
    ] {
        assert_eq!(utc(milliseconds).date().to_string(), day);
    }
}

#[test]
fn the_sign_of_a_machine_follows_its_activity_and_not_its_words() {
    for (activity, sign) in [
        (MachineActivity::Training, GOOD),
        (MachineActivity::WaitingForData, PENDING),
        (MachineActivity::CutOff, BAD),
        (MachineActivity::Unknown, IDLE),
    ] {
        let lines = super::machine(&machine("a", activity, "set in other words", vec![]));
        assert!(lines[0].starts_with(sign), "{activity:?}: {lines:?}");
    }
}

#[test]
fn a_large_run_fits_a_screen_and_names_its_trouble_first() {
    let node = |m: u32| {
        let devices = (0..8).map(|d| DeviceStatus {
            data_wait: 0.0,
            ..device(d, &[m * 8 + d], 0..1)
        });
        machine(
            &format!("node-{m:03}"),
            MachineActivity::Training,
            "training",
            devices.collect(),
        )
    };
    let mut status = Status {
        machines: (0..128).map(node).collect(),
        ..status()
    };
    status.machines[99].devices[3].slowdown = Some(2.0);
    status.machines[120].activity = MachineActivity::ConnectionLost;
    let text = render(&status);
    let machines = Vec::from_iter(
        text.lines()
            .skip_while(|line| !line.starts_with("128 machines"))
            .skip(1),
    );
    for (line, start) in machines
        .iter()
        .zip(["✗ node-120", "◐ node-099", "  ◐ 3 ", "● node-000"])
    {
        assert!(line.starts_with(start), "{text}");
    }
    assert!(
        machines[16].starts_with("and 113 more machines (113 ●)"),
        "{text}"
    );
    assert_eq!(super::machines(&status).len(), 128);
}

#[test]
fn a_lost_machine_is_in_the_first_lines_with_its_cost() {
    let status = Status {
        at: Timestamp(3_720_000),
        lost_machines: vec![m2t_common::protocol::status::LostMachine {
            name: "node2".parse().unwrap(),
            at: Timestamp(60_000),
            cause: "silent for 3000 ms".to_owned(),
            n_devices: 2,
            has_left: false,
        }],
        speed_share: Some(0.5),
        ..status()
    };

    let expected = "\
run           my_run, generation 2  ✗ 2 of 3 machines, at about 50 % of full speed
phase         ● training: 4 of 4 devices
lost          ✗ node2, 1 h 1 min ago (1970-01-01 00:01 UTC): silent for 3000 ms
lost          restart its worker, or if it will not return, run: m2t dismiss node2
";
    assert!(render(&status).starts_with(expected), "{}", render(&status));

    let regrouping = render(&Status {
        phase: PhaseName::Regrouping,
        speed_share: Some(1.0),
        ..status
    });
    assert!(regrouping.contains("✗ 2 of 3 machines\n"), "{regrouping}");
}

#[test]
fn a_device_with_a_slice_trains_even_without_a_rank() {
    let mut status = Status {
        is_elastic: true,
        ..status()
    };
    let devices = vec![device(0, &[], 52..64)];
    status.machines[1] = machine("b", MachineActivity::Training, "training", devices);

    let text = render(&status);
    assert!(text.contains("3 of 3 devices share elastic batches"), "{text}");
    assert!(text.contains("● 0 cpu  ranks -    images 52..64"), "{text}");
}

#[test]
fn a_timed_run_shows_when_it_ends() {
    let now = status().at;
    let [end, deadline] = [60, 100_000].map(|seconds| now.after(Duration::from_secs(seconds)));
    let text = render(&Status {
        ends_at: Some(end),
        deadline: Some(deadline),
        ..status()
    });

    let end = m2t_program::time::time_of_day(end, now);
    let deadline = m2t_program::time::date_and_time(deadline);
    assert!(
        text.contains(&format!("ends          at {end}; the deadline is {deadline}\n")),
        "{text}"
    );
    assert!(deadline.contains(" on "), "another day has its date: {deadline}");
}

#[test]
fn a_run_that_the_network_limits_shows_what_would_help() {
    let text = render(&Status {
        traffic: Some(m2t_common::protocol::pace::Traffic {
            bytes_per_step: 48_000_000,
            bytes_per_second: 118_000_000,
            wait_share: 0.6,
            setting: Some("reduction=exact16".to_owned()),
            one_machine_gain: Some(1.3),
        }),
        ..status()
    });

    let expected = "\
network       48.0 MB per step at 944 Mbit/s; 60 % of a step waits for it
hint          the network is the limit; set reduction=exact16 in a new run
hint          one machine alone would be about 1.3 times as fast
";
    assert!(text.contains(expected), "{text}");
}

#[test]
fn a_slowed_run_shows_its_goodput_and_the_gain_of_elastic_batches() {
    let text = render(&Status {
        elastic_gain: Some(1.49),
        goodput: Some(m2t_common::protocol::pace::Goodput {
            trained: 6000,
            missing: 2500,
            imbalance: 1499,
            recovery: 1,
            repeated: 0,
            data_stalls: 0,
            other_stalls: 0,
        }),
        ..status()
    });

    for line in [
        "hint          m2t elastic would make the run about 1.5 times as fast\n",
        "goodput       60.0 %; lost 25.0 % to missing devices, 15.0 % to imbalance\n",
    ] {
        assert!(text.contains(line), "{text}");
    }
}

#[test]
fn the_device_that_sets_the_pace_shows_what_limits_a_run_on_gpus() {
    // Milliseconds of computing, and of waiting for data, peers and the GPU.
    let limit = |all: &[[u64; 4]], is_gpu: bool| {
        let devices = all.iter().map(|milliseconds| {
            let [compute, data, peers, gpu_wait] = milliseconds.map(Duration::from_millis);
            let gpu_wait = is_gpu.then_some(gpu_wait);
            DeviceStatus {
                times: Some(StepTimes {
                    compute,
                    data,
                    peers,
                    gpu_wait,
                }),
                ..device(0, &[0], 0..8)
            }
        });
        let machines = vec![machine(
            "a",
            MachineActivity::Training,
            "training",
            devices.collect(),
        )];
        let text = render(&Status { machines, ..status() });
        let row = text.lines().find_map(|line| line.strip_prefix("limited by"));
        row.map(|row| row.split(',').next().unwrap().trim().to_owned())
    };

    for (times, expected) in [
        (&[[40, 1, 1, 25]][..], "the GPU"),
        (&[[1200, 0, 0, 30]], "the GPU"),
        (&[[40, 1, 0, 1]], "the host"),
        (&[[40, 0, 30, 25], [40, 29, 1, 25]], "the loader"),
        (&[[40, 0, 30, 25], [40, 5, 25, 25]], "the network"),
        (&[[40, 0, 30, 25], [69, 0, 1, 50]], "the GPU"),
    ] {
        assert_eq!(limit(times, true).as_deref(), Some(expected), "{times:?}");
        assert_eq!(limit(times, false), None);
    }
}
