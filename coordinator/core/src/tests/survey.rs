//! The survey that precedes an automatic recipe.

use m2t_common::protocol::machine::{ListingProgress, Welcome};
use m2t_common::protocol::operator_command::OperatorCommand;
use m2t_common::protocol::survey::{MachineFacts, SurveyAnswer, Trial};
use m2t_common::recipe::facts::{DataFacts, DeviceFacts, HeldOut, Processor};
use m2t_common::recipe::random::RandomStream;

use super::*;
use crate::{Quorum, RequestId, Survey, SurveySettings};

struct Bench {
    survey: Survey,
    now: u64,
    last: Vec<Effect>,
}

impl Bench {
    fn new(n_machines: u32, quiet_seconds: u64) -> Self {
        Self::expecting(n_machines, None, quiet_seconds)
    }

    fn expecting(n_machines: u32, n_expected_devices: Option<u32>, quiet_seconds: u64) -> Self {
        let run = Welcome {
            recipe: recipe(),
            data: "/data".into(),
            output: "/output".into(),
            bound: None,
            probe: "probe".into(),
            heartbeat_timeout: Duration::from_secs(3),
        };
        let quorum = Quorum {
            n_given_devices: 0,
            expected: crate::ExpectedCluster {
                n_devices: n_expected_devices,
                n_machines: Some(n_machines),
            },
            n_machines,
            n_devices: 1,
            quiet: Duration::from_secs(quiet_seconds),
        };
        let version = "1".into();
        Self {
            survey: Survey::new(SurveySettings { run, quorum, version }),
            now: 1_000,
            last: Vec::new(),
        }
    }

    fn input(&mut self, input: Input) -> Vec<String> {
        self.last.clear();
        self.survey.handle(Timestamp(self.now), input, &mut self.last);
        self.last.iter().filter_map(show).collect()
    }

    fn say(&mut self, stream: u64, message: FromMachine) -> Vec<String> {
        let stream = StreamId(stream);
        self.input(Input::Message { stream, message })
    }

    fn answer(&mut self, stream: u64, answer: SurveyAnswer) -> Vec<String> {
        self.say(stream, FromMachine::Surveyed(answer))
    }

    fn join(&mut self, stream: u64, hello: Hello, facts: MachineFacts) -> Vec<String> {
        self.say(stream, FromMachine::Hello(hello));
        self.answer(stream, SurveyAnswer::Facts(facts))
    }

    fn wait(&mut self, milliseconds: u64) -> Vec<String> {
        self.now += milliseconds;
        let mut said = Vec::from_iter((0..12).flat_map(|stream| self.say(stream, FromMachine::Heartbeat)));
        said.extend(self.input(Input::Tick));
        said
    }

    fn command(&mut self, command: OperatorCommand) -> Vec<String> {
        let request = RequestId(0);
        self.input(Input::Command { request, command })
    }

    fn devices(&self) -> Option<DeviceFacts> {
        Some(self.survey.findings()?.devices)
    }
}

fn found(n_samples: u64, processor: Processor, n_cores: u32) -> MachineFacts {
    MachineFacts {
        data: DataFacts {
            n_samples,
            n_classes: 0,
            side: Some(64),
            n_tiles: None,
            n_annotated: 0,
            has_strips: false,
            held_out: HeldOut::None,
        },
        fingerprint: n_samples.to_string(),
        labels: "/data".into(),
        processor,
        gpu_memory: processor.is_gpu().then_some(u64::from(n_cores) << 30),
        n_cores,
        core_pool: String::new(),
    }
}

fn usual() -> MachineFacts {
    found(24, Processor::Cpu, 8)
}

fn failed() -> SurveyAnswer {
    let reason = "no such folder".into();
    SurveyAnswer::Failed { reason }
}

fn with_gpus(name: &str, n_devices: u32, address: &str) -> Hello {
    let mut hello = hello(name, 7, n_devices);
    hello.address = address.parse().unwrap();
    for device in &mut hello.devices {
        device.kind = "a GPU".into();
    }
    hello
}

#[test]
fn unequal_machines_yield_the_devices_with_the_common_data_and_their_weakest_processor() {
    let mut bench = Bench::new(4, 0);
    bench.join(
        4,
        with_gpus("d", 1, "10.0.0.4"),
        found(24, Processor::GpuWithBfloat16, 16),
    );
    bench.join(
        1,
        with_gpus("a", 1, "10.0.0.1"),
        found(23, Processor::GpuWithBfloat16, 16),
    );
    bench.join(
        2,
        with_gpus("b", 4, "10.0.0.2"),
        found(24, Processor::GpuWithFloat16, 12),
    );
    assert_eq!(bench.devices(), None);

    let said = bench.join(3, hello("c", 7, 1), usual());
    assert!(
        said[0].starts_with("to 3: refuse: it would train on its CPU"),
        "{said:?}"
    );
    let expected = DeviceFacts {
        n_machines: 2,
        n_devices: 5,
        n_cores: 3,
        processor: Processor::GpuWithFloat16,
        gpu_memory: Some(12 << 30),
    };
    assert_eq!(bench.devices(), Some(expected));
    assert_eq!(bench.survey.findings().unwrap().data.n_samples, 24);
}

#[test]
fn workers_on_one_host_share_its_cores_and_count_as_one_machine() {
    let mut bench = Bench::new(2, 0);
    for (stream, name) in [(1, "a"), (2, "b")] {
        let core_pool = "one host".into();
        bench.join(stream, hello(name, 7, 1), MachineFacts { core_pool, ..usual() });
    }
    let devices = bench.devices().unwrap();
    assert_eq!(
        [devices.n_machines, devices.n_devices, devices.n_cores],
        [1, 2, 4]
    );
}

#[test]
fn without_a_count_the_survey_waits_for_a_quiet_period_and_for_slow_listings() {
    let mut bench = Bench::new(1, 20);
    bench.join(1, hello("a", 7, 2), usual());
    bench.wait(19_000);
    bench.say(2, FromMachine::Hello(hello("b", 7, 1)));
    bench.wait(19_000);
    assert_eq!(bench.survey.next_deadline(), Some(Timestamp(40_000)));

    for _ in 0..6 {
        bench.wait(100_000);
        bench.say(2, FromMachine::Listing(ListingProgress::default()));
    }
    assert!(bench.survey.reason().contains("b is checking its data"));
    bench.answer(2, SurveyAnswer::Facts(usual()));
    assert_eq!(bench.devices().unwrap().n_devices, 3);
}

#[test]
fn a_machine_without_the_data_is_asked_again_and_alone_ends_the_run() {
    let mut bench = Bench::new(2, 0);
    bench.join(1, hello("a", 7, 1), usual());
    bench.say(2, FromMachine::Hello(hello("b", 7, 1)));
    bench.answer(2, failed());
    assert_eq!(bench.wait(10_000), ["to 2: survey Facts"]);
    bench.answer(2, SurveyAnswer::Facts(usual()));
    assert_eq!(bench.devices().unwrap().n_devices, 2);

    let mut bench = Bench::new(1, 0);
    bench.say(1, FromMachine::Hello(hello("a", 7, 1)));
    assert_eq!(
        bench.answer(1, failed()),
        ["to 1: dismiss Refused", "close 1", "exit Refused"]
    );
    assert_eq!(bench.survey.reason(), "machine a cannot train: no such folder");
}

#[test]
fn begin_decides_for_those_present_and_the_slowest_device_sets_the_pace() {
    let mut bench = Bench::new(5, 0);
    bench.command(OperatorCommand::Begin);
    assert_eq!(bench.devices(), None);
    for (stream, name) in [(1, "a"), (2, "b"), (3, "c")] {
        bench.join(stream, hello(name, 7, 1), usual());
    }
    bench.command(OperatorCommand::Begin);
    assert_eq!(bench.devices().unwrap().n_devices, 3);

    bench.survey.try_out(recipe());
    for (stream, speed) in [(1, 30.0), (2, 10.0)] {
        let trial = Trial {
            images_per_second: Some(speed),
            ..Trial::default()
        };
        bench.answer(stream, SurveyAnswer::Trial(trial));
    }
    assert_eq!(bench.survey.trial(), None);
    bench.wait(120_000);
    assert_eq!(bench.survey.trial().unwrap().images_per_second, Some(10.0));
}

#[test]
fn a_silent_machine_is_lost_and_may_return_with_another_daemon() {
    let mut bench = Bench::new(2, 0);
    bench.join(1, hello("a", 7, 1), usual());
    bench.now = bench.survey.next_deadline().unwrap().0;

    assert_eq!(bench.input(Input::Tick), ["close 1"]);
    assert_eq!(
        bench.say(2, FromMachine::Hello(hello("a", 8, 1))),
        ["to 2: survey Facts"]
    );
}

/// Whatever machines and operators have done, the survey ends once two healthy machines answer it, and a core admits
/// every machine that it hands over.
#[test]
fn every_random_history_ends_and_hands_over_admissible_machines() {
    let mut n_opened = 0;
    for seed in 0..500 {
        let mut random = RandomStream::new("survey", &[seed]);
        let mut bench = Bench::new(1 + random.below(2) as u32, 20 * random.below(2));
        let mut is_over = false;
        for _ in 0..40 {
            let said = act_randomly(&mut bench, &mut random);
            assert!(
                !(is_over && said.iter().any(|line| line.starts_with("exit"))),
                "seed {seed}"
            );
            is_over |= said.iter().any(|line| line.starts_with("exit"));
            let deadline = bench.survey.next_deadline();
            assert!(deadline.is_none_or(|at| at.0 > bench.now), "seed {seed}");
        }
        if is_over {
            continue;
        }

        bench.join(10, hello("x", 7, 1), usual());
        bench.join(11, hello("y", 7, 1), usual());
        for stream in 0..4 {
            bench.answer(stream, SurveyAnswer::Facts(usual()));
        }
        bench.wait(20_000);
        if bench.survey.findings().is_some() {
            bench.survey.try_out(recipe());
        }
        bench.wait(120_000);
        assert!(bench.survey.trial().is_some(), "seed {seed}");

        let mut story = Story::new(4);
        let n_machines = bench.survey.status().machines.len();
        for input in story.core.take_over(bench.survey) {
            story.input(input);
            assert_eq!(story.notices().len(), 1, "seed {seed}");
        }
        assert_eq!(story.core.status().machines.len(), n_machines);
        n_opened += 1;
    }
    assert!(n_opened > 100, "{n_opened}");
}

fn act_randomly(bench: &mut Bench, random: &mut RandomStream) -> Vec<String> {
    let stream = random.below(4);
    match random.below(100) {
        0 => bench.command(OperatorCommand::Stop),
        1..4 => bench.command(OperatorCommand::Begin),
        4..7 => bench.command(OperatorCommand::Pause),
        7..35 => {
            let name = ["a", "b", "c"][random.below(3) as usize];
            let hello = hello(name, random.below(2), random.below(3) as u32);
            bench.say(stream, FromMachine::Hello(hello))
        }
        35..55 => bench.answer(stream, SurveyAnswer::Facts(usual())),
        55..62 => bench.answer(stream, failed()),
        62..70 => bench.answer(stream, SurveyAnswer::Trial(Trial::default())),
        70..80 => bench.input(Input::StreamEnded {
            stream: StreamId(stream),
        }),
        80..85 if bench.survey.findings().is_some() => {
            bench.survey.try_out(recipe());
            bench.wait(0)
        }
        _ => bench.wait(random.below(15_000)),
    }
}

#[test]
fn survey_and_core_begin_with_the_same_half_of_a_cluster() {
    for (n_machines, n_devices, begins) in [(3, 2, true), (2, 4, true), (3, 4, false)] {
        let mut bench = Bench::expecting(n_machines, Some(n_devices), 0);
        bench.join(1, hello("a", 7, 1), usual());

        let settings = CoreSettings {
            start_devices: n_devices,
            n_machines: Some(n_machines),
            ..settings(1)
        };
        let mut story = Story::resumed_at(1_000, settings, Vec::new(), DiskState::default());
        story.hello(1, "a", 1);
        story.say(1, FromMachine::Ready(facts()));
        story.warm(1, 1);

        for (milliseconds, expected) in [(119_000, false), (2_000, begins)] {
            bench.wait(milliseconds);
            story.wait(milliseconds, &[1]);
            let have_begun = [bench.devices().is_some(), story.core.status().generation.0 > 0];
            assert_eq!(
                have_begun, [expected; 2],
                "{n_machines} machines, {n_devices} devices"
            );
        }
    }
}
