//! Placement by speed, elastic batches and goodput, with devices whose time grows with their images.

use m2t_common::protocol::operator_command::OperatorCommand;
use m2t_common::protocol::status::PhaseName;
use m2t_common::recipe::random::RandomStream;

use super::verification::order;
use super::*;

/// Seconds that a typical device needs for a rank of 32 images.
const RANK_SECONDS: f64 = 0.4;

/// A long run. Machine `m3` has stream 3.
struct Fleet {
    story: Story,
    slowdowns: Vec<f64>,
    /// Standard deviation of a device's time, as a share of it.
    jitter: f64,
    /// What the sums add to each step.
    network: Duration,
    noise: RandomStream,
    /// Whether a group that is left alone writes its checkpoints.
    saves: bool,
}

impl Fleet {
    fn new(world: u32, devices: &[u32], run: &str) -> Self {
        let toml = &format!(
            "world = {world}\nbatch = {}\nsteps = 99000\nwarmup_epochs = 1\n[run]\n{run}",
            32 * world
        );
        let settings = CoreSettings {
            recipe: resolve(RecipeSource::Experiment { name: "test", toml }, &[], None).unwrap(),
            start_devices: world.min(devices.iter().sum()),
            ..settings(1)
        };

        let mut fleet = Self {
            story: Story::resumed_at(1_000, settings, Vec::new(), DiskState::default()),
            slowdowns: vec![1.0; devices.len()],
            jitter: 0.0,
            saves: true,
            network: Duration::ZERO,
            noise: RandomStream::new("jitter", &[0]),
        };
        for (stream, n_devices) in (0..).zip(devices) {
            fleet.attach(stream, *n_devices);
        }
        fleet.story.wait(3_000, &Vec::from_iter(0..devices.len() as u64));
        fleet
    }

    fn attach(&mut self, stream: u64, n_devices: u32) {
        self.attach_as(stream, hello(&format!("m{stream}"), 7, n_devices));
    }

    fn attach_as(&mut self, stream: u64, hello: Hello) {
        let n_devices = hello.devices.len() as u32;
        self.story.say(stream, FromMachine::Hello(hello));
        self.story.say(
            stream,
            FromMachine::Ready(DatasetInfo {
                n_samples: 40_960,
                ..facts()
            }),
        );
        self.story.warm(stream, n_devices);
    }

    fn lose(&mut self, stream: u64) {
        let others = Vec::from_iter((0..self.slowdowns.len() as u64).filter(|other| *other != stream));
        self.story.wait(3_000, &others);
    }

    /// Returns the stream, index and images of each device with a share.
    fn shares(&self) -> Vec<(u64, u32, u64)> {
        let devices = self.story.core.journal.placement.devices.iter();
        devices
            .map(|placed| {
                (
                    placed.device.machine.as_str()[1..].parse().unwrap(),
                    placed.device.index.0,
                    placed.n_images(32),
                )
            })
            .collect()
    }

    fn generation(&self) -> u64 {
        self.story.core.journal.generation.0
    }

    /// Returns the speed of the last step, as a share of that with a typical device for each rank.
    fn run(&mut self, n_steps: u64) -> f64 {
        let mut duration = Duration::ZERO;
        for _ in 0..n_steps {
            let step = self.story.core.progress.committed;
            if matches!(
                self.story.core.phase(),
                PhaseName::Draining | PhaseName::Regrouping
            ) {
                let generation = self.generation();
                for (stream, index, _) in self.shares() {
                    self.story.news_of(
                        generation,
                        stream,
                        index,
                        DeviceEvent::Quiesced { step, broken: None },
                    );
                }
            }
            duration = self.step(step.next());
        }
        RANK_SECONDS / duration.as_secs_f64()
    }

    fn step(&mut self, step: Step) -> Duration {
        let mut own = Vec::new();
        for (stream, _, n_images) in self.shares() {
            let noise = (1.0 + self.jitter * self.noise.normal()).max(0.1);
            own.push(Duration::from_secs_f64(
                RANK_SECONDS * n_images as f64 / 32.0 * self.slowdowns[stream as usize] * noise,
            ));
        }

        let duration = *own.iter().max().unwrap() + self.network;
        self.story.now += duration.as_millis() as u64;
        for ((stream, index, _), own) in self.shares().into_iter().zip(own) {
            let report = StepReport {
                duration,
                peer_wait: duration.checked_sub(own),
                exchange: Some(m2t_common::protocol::report::Exchange {
                    n_bytes: 8_000_000,
                    duration: self.network + own / 2,
                }),
                ..report(step.0)
            };
            self.story
                .news_of(self.generation(), stream, index, DeviceEvent::Stepped(report));
        }
        assert_eq!(self.story.core.progress.committed, step);

        if self.saves && self.story.core.journal.is_left_alone && step.0.is_multiple_of(50) {
            let (stream, index, _) = self.shares()[0];
            self.story
                .news(stream, index, DeviceEvent::Checkpointed(checkpoint(step.0)));
            self.story.input(Input::CheckpointVerified(checkpoint(step.0)));
        }
        duration
    }
}

#[test]
fn an_elastic_run_keeps_a_proportional_speed_and_returns_to_its_ranks() {
    for (n_machines, n_each, least) in [(4, 8, 0.72), (16, 8, 0.9), (128, 1, 0.95)] {
        let mut fleet = Fleet::new(
            n_machines * n_each,
            &vec![n_each; n_machines as usize],
            "elastic = true",
        );
        let whole = fleet.story.core.journal.placement.clone();
        fleet.run(1);
        fleet.lose(1);
        let speed = fleet.run(2);
        assert!(speed >= least, "{speed} on {n_machines} machines");
        assert!((fleet.story.core.status().speed_share.unwrap() - speed).abs() < 1e-6);

        fleet.attach(1, n_each);
        fleet.run(2);
        assert_eq!(fleet.story.core.journal.placement, whole);
    }
}

#[test]
fn a_machine_at_half_speed_gets_half_a_share_until_it_recovers() {
    let mut fleet = Fleet::new(8, &[2; 4], "elastic = true");
    fleet.slowdowns[0] = 2.0;
    assert!(fleet.run(40) >= 0.92 * 3.5 / 4.0);

    fleet.jitter = 0.2;
    fleet.run(1_000);
    assert_eq!(fleet.generation(), 2);

    fleet.jitter = 0.0;
    fleet.slowdowns[0] = 1.0;
    assert_eq!(fleet.run(100), 1.0);
}

#[test]
fn whole_ranks_follow_the_speeds_which_outlive_the_coordinator() {
    let mut fleet = Fleet::new(8, &[1, 1], "");
    fleet.slowdowns[0] = 3.0;
    fleet.run(40);
    assert_eq!(fleet.shares(), [(0, 0, 64), (1, 0, 192)]);

    let stored = serde_json::to_string(&fleet.story.journal).unwrap();
    let records: Vec<JournalRecord> = serde_json::from_str(&stored).unwrap();
    let restarted = Core::new(fleet.story.core.settings.clone(), records).unwrap();
    assert_eq!(restarted.journal.slowdowns, fleet.story.core.journal.slowdowns);
}

#[test]
fn a_device_that_holds_the_group_up_stands_by_and_is_tried_again() {
    for n_slow in [1, 2] {
        let mut fleet = Fleet::new(n_slow as u32 + 1, &vec![1; n_slow + 1], "");
        fleet.slowdowns[..n_slow].fill(5.0);
        fleet.run(400);
        assert_eq!(
            (fleet.generation(), fleet.shares()),
            (2, vec![(n_slow as u64, 0, 32 * (n_slow as u64 + 1))])
        );

        fleet.slowdowns.fill(1.0);
        assert_eq!(fleet.run(500), 1.0);
    }
}

#[test]
fn floating_point_sums_on_cpus_keep_their_placement() {
    let mut fleet = Fleet::new(8, &[1, 1], "");
    fleet.story.core.settings.recipe.training.reduction = m2t_common::recipe::Reduction::Float;
    fleet.slowdowns[0] = 3.0;
    fleet.run(100);
    assert_eq!(fleet.generation(), 1);
}

#[test]
fn jitter_causes_no_regroup_in_10_000_steps() {
    for (world, n_devices, run) in [
        (8, 8, "elastic = true"),
        (2, 2, "elastic = true"),
        (4, 3, "elastic = true"),
        (8, 3, ""),
    ] {
        let mut fleet = Fleet::new(world, &[n_devices], run);
        fleet.jitter = 0.2;
        fleet.run(10_000);
        assert_eq!(fleet.generation(), 1, "{world} ranks on {n_devices} devices");
    }
}

#[test]
fn a_slowed_run_reports_its_losses_and_what_elastic_batches_gain() {
    let mut fleet = Fleet::new(4, &[1; 4], "");
    fleet.run(10);
    assert_eq!(fleet.story.core.status().elastic_gain, None);
    fleet.lose(3);
    assert_eq!(fleet.run(10), 0.5);

    // The full cluster does 320 images per second, and the loss took 3 s to notice.
    let status = fleet.story.core.status();
    let goodput = status.goodput.unwrap();
    assert_eq!(goodput.trained, 20 * 128);
    assert_eq!(
        goodput.losses(),
        [
            ("missing", 640),
            ("imbalance", 640),
            ("recovery", 960),
            ("repeated", 0),
            ("data_stalls", 0),
            ("other_stalls", 0)
        ]
    );

    order(&mut fleet.story, OperatorCommand::Elastic);
    assert!((fleet.run(2) - 0.5 * status.elastic_gain.unwrap()).abs() < 1e-6);
}

#[test]
fn the_status_reports_the_traffic_and_what_helps_if_the_network_is_the_limit() {
    let traffic = |n_devices: &[u32], network_share: f64| {
        let mut fleet = Fleet::new(4, n_devices, "");
        fleet.network = Duration::from_secs_f64(network_share * RANK_SECONDS);
        fleet.run(10);
        fleet.story.core.status().traffic
    };
    assert_eq!(traffic(&[4], 3.0), None);

    let fast = traffic(&[1; 4], 0.1).unwrap();
    assert_eq!((fast.bytes_per_step, fast.setting), (12_000_000, None));

    let slow = traffic(&[2, 2], 0.5).unwrap();
    assert_eq!(slow.bytes_per_second, (8e6 / RANK_SECONDS) as u64);
    assert_eq!(slow.setting.as_deref(), Some("reduction=exact16"));
    assert_eq!(slow.one_machine_gain, None);

    let slower = traffic(&[2, 2], 3.0).unwrap();
    assert!((slower.wait_share - 0.75).abs() < 1e-6);
    assert!((slower.one_machine_gain.unwrap() - 2.0).abs() < 1e-6);
}

#[test]
fn an_elastic_run_keeps_whole_ranks_if_its_loss_needs_the_images_of_one() {
    let mut fleet = Fleet::new(3, &[1; 3], "elastic = true");
    let training = &mut fleet.story.core.settings.recipe.training;
    training.loss = m2t_common::recipe::Method::Function;
    training.loss_sees = m2t_common::recipe::LossSees::Rank;
    training.loss_function =
        "m2t-loss 1 own;prediction;images;eq %1 32;require %2;term all %0;end".to_owned();
    fleet.run(1);

    fleet.lose(2);
    fleet.run(1);
    let placement = &fleet.story.core.journal.placement;
    assert!(
        placement.devices.len() == 2 && !placement.is_elastic(),
        "{placement:?}"
    );
}

#[test]
fn a_device_without_memory_for_a_larger_slice_gets_smaller_ones() {
    let mut fleet = Fleet::new(4, &[3], "elastic = true\nrestarts = 0");
    assert_eq!(fleet.story.core.journal.placement.devices[0].slices, [43]);

    fleet.story.news(0, 0, DeviceEvent::OutOfMemory { n_images: 43 });
    assert!(fleet.run(2) > 0.72);
    assert_eq!(fleet.story.core.journal.placement.devices[0].slices, [22, 21]);
}

/// A slice of 43 images needs more than 6 GiB, and a rank less.
#[test]
fn slices_after_a_loss_fit_the_smallest_remaining_gpu() {
    for (gibs, slices) in [
        ([16, 16, 16, 16], vec![43]),
        ([16, 16, 16, 6], vec![43]),
        ([16, 16, 6, 16], vec![22, 21]),
    ] {
        let mut fleet = Fleet::new(4, &[], "elastic = true");
        fleet.story.core.settings.start_devices = 4;
        fleet.slowdowns = vec![1.0; 4];
        for (stream, gib) in (0..).zip(gibs) {
            let mut machine = hello(&format!("m{stream}"), 7, 1);
            machine.devices[0].memory = Some(gib << 30);
            fleet.attach_as(stream, machine);
        }
        fleet.run(1);

        fleet.lose(3);
        fleet.run(1);
        assert_eq!(fleet.generation(), 2);
        assert_eq!(
            fleet.story.core.journal.placement.devices[0].slices, slices,
            "{gibs:?}"
        );
    }
}

#[test]
fn a_device_that_returns_with_a_step_of_other_slices_receives_the_state() {
    for (kept, must_receive) in [(1, false), (2, true)] {
        let mut fleet = Fleet::new(4, &[1; 4], "elastic = true");
        fleet.run(1);
        fleet.lose(0);
        fleet.run(1);

        fleet.attach(0, 1);
        fleet.story.hold(&[(0, 0)], kept);
        fleet.run(1);
        let Some(StateSource::Peer { device, desynced, .. }) = &fleet.story.core.journal.start_from else {
            panic!("the group grows from memory");
        };
        assert_eq!(
            (device.to_string(), !desynced.is_empty()),
            ("m1:0".to_owned(), must_receive)
        );
    }
}

#[test]
fn a_slow_machine_returns_if_the_checkpoints_of_the_other_are_overdue() {
    let mut fleet = Fleet::new(2, &[1, 1], "");
    fleet.slowdowns[1] = 3.0;
    fleet.run(40);
    let work = fleet.story.core.status().at_risk.unwrap();
    assert_eq!((work.steps, work.duration), (40, Duration::from_secs(32)));
    assert_eq!(
        (work.is_replicated, work.only_machine),
        (false, "m0".parse().ok())
    );

    fleet.saves = false;
    fleet.run(240);
    assert!(fleet.story.core.status().at_risk.unwrap().is_replicated);
}

#[test]
fn a_slow_machine_keeps_a_share_if_checkpoints_are_costly() {
    let mut fleet = Fleet::new(2, &[1, 1], "");
    fleet.story.core.risk = crate::run::storage::risk::Risk::new(10 << 30);
    fleet.slowdowns[1] = 3.0;
    fleet.run(100);
    assert_eq!((fleet.generation(), fleet.shares().len()), (1, 2));
}
