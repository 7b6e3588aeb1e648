//! Random histories of a run with mutated messages, which the core must survive.

use std::sync::PoisonError;
use std::time::Duration;

use m2t_common::protocol::machine::{DatasetInfo, DeviceInfo, FromMachine, Hello};
use m2t_common::protocol::operator_command::OperatorCommand;
use m2t_common::protocol::report::DeviceEvent;
use m2t_common::recipe::random::RandomStream;
use m2t_common::recipe::resolve;
use m2t_common::recipe::resolve::RecipeSource;
use m2t_common::{DeviceIndex, Generation, Step, Timestamp};
use m2t_coordinator_core::{Core, CoreSettings, DiskState, Effect, Input, RequestId, StreamId};
use m2t_proto::wire;
use prost::Message;

use super::{MEMORY, TURN, encoded, messages};
use crate::mutator::{Whole, how_many, mutant};
use crate::support;

/// Inputs of a history after its daemons have joined.
const LENGTH: u64 = 60;
/// Memory limit for one history, in bytes.
const MOST: usize = 64 << 20;

struct Run {
    core: Core,
    now: Timestamp,
    n_inputs: u64,
    /// Whether the run has ended; the core then accepts no more input.
    is_over: bool,
}

impl Run {
    /// Creates a run. `length` is a line of the recipe, such as `steps = 6`.
    fn new(length: &str) -> Self {
        let toml = format!(
            "world = 2\nbatch = 8\n{length}\nwarmup_epochs = 0\n[run]\nevaluate = \"light\"\nverify_every = 2\nledger = \"full\""
        );
        let recipe = resolve(
            RecipeSource::Experiment {
                name: "hostile",
                toml: &toml,
            },
            &[],
            None,
        )
        .unwrap();
        let settings = CoreSettings {
            recipe,
            start_devices: 1,
            is_minimum_given: false,
            n_machines: None,
            min_devices: 1,
            replace_wait: Duration::ZERO,
            deadline: None,
            job_stop: None,
            continuation: Some("m2t train --init ".into()),
            data: "/data".into(),
            output: "/output".into(),
            probe: "42".to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
        };
        let mut run = Self {
            core: Core::new(settings, []).unwrap(),
            now: Timestamp(1_000_000),
            n_inputs: 0,
            is_over: false,
        };
        run.feed(Input::Started(DiskState::default()));
        run
    }

    /// Passes one input to the core, and answers its requests to verify checkpoints.
    fn feed(&mut self, input: Input) {
        let mut inputs = vec![input];
        while let Some(input) = inputs.pop().filter(|_| !self.is_over) {
            self.n_inputs += 1;
            let mut effects = Vec::new();
            self.core.handle(self.now, input, &mut effects);
            for effect in effects {
                match effect {
                    Effect::VerifyCheckpoint(report) if self.n_inputs.is_multiple_of(3) => {
                        inputs.push(Input::CheckpointBroken {
                            name: report.name,
                            problem: "it is cut".to_owned(),
                        });
                    }
                    Effect::VerifyCheckpoint(report) => inputs.push(Input::CheckpointVerified(report)),
                    Effect::Exit(_) => self.is_over = true,
                    Effect::Notify { notice, .. } => assert!(!notice.to_string().is_empty()),
                    _ => {}
                }
            }
        }
        let status = self.core.status();
        wire::RunStatus::from(status).encode_to_vec();
        let _ = (self.core.next_deadline(), self.core.run_ledger());
    }

    fn say(&mut self, stream: u64, message: FromMachine) {
        self.feed(Input::Message {
            stream: StreamId(stream),
            message,
        });
    }

    fn join(&mut self) {
        for (stream, machine) in [(1, "a"), (2, "b")] {
            self.say(
                stream,
                FromMachine::Hello(Hello {
                    instruction_set: "AMD AVX2".into(),
                    libtorch: String::new(),
                    network: None,
                    machine: machine.parse().unwrap(),
                    version: env!("CARGO_PKG_VERSION").to_owned(),
                    instance: stream,
                    devices: vec![DeviceInfo {
                        index: DeviceIndex(0),
                        kind: "cpu".to_owned(),
                        uuid: None,
                        memory: None,
                    }],
                    address: "127.0.0.1".parse().unwrap(),
                    is_address_chosen: false,
                    probe_port: 7,
                    trainers: [].into(),
                    run: None,
                }),
            );
            self.say(
                stream,
                FromMachine::Ready(DatasetInfo {
                    n_samples: 24,
                    fingerprint: "f".to_owned(),
                }),
            );
            self.news(stream, 0, DeviceEvent::Standby);
        }
        self.now = self.now.after(Duration::from_secs(4));
        self.feed(Input::Tick);
        self.news(
            1,
            1,
            DeviceEvent::Rendezvous {
                rendezvous: m2t_common::protocol::report::Rendezvous(vec![1]),
            },
        );
        for stream in [1, 2] {
            self.news(stream, 1, DeviceEvent::Ready { step: Step(0) });
        }
    }

    fn news(&mut self, stream: u64, generation: u64, event: DeviceEvent) {
        let (generation, device) = (Generation(generation), DeviceIndex(0));
        self.say(
            stream,
            FromMachine::DeviceEvent {
                generation,
                device,
                event,
            },
        );
    }
}

/// Runs one history of valid and mutated messages. Returns how many mutants were valid messages.
fn live(wholes: &[Whole], number: u64) -> u64 {
    let mut draw = RandomStream::new("hostile histories", &[number]);
    let mut run = Run::new(["steps = 6", "epochs = 2"][draw.below(2) as usize]);
    if draw.chance(0.8) {
        run.join();
    }
    let mut n_taken = 0;
    for i in 0..LENGTH {
        run.now = run.now.after(Duration::from_millis(draw.below(400)));
        let stream = 1 + draw.below(4);
        match draw.below(12) {
            0 => run.feed(Input::StreamEnded {
                stream: StreamId(stream),
            }),
            1 => {
                run.now = run.now.after(Duration::from_secs(draw.below(200)));
                run.feed(Input::Tick);
            }
            2 => {
                let command = [
                    OperatorCommand::Pause,
                    OperatorCommand::Resume,
                    OperatorCommand::Readmit("a".parse().unwrap()),
                    OperatorCommand::Drain("b".parse().unwrap()),
                    OperatorCommand::Dismiss("b".parse().unwrap()),
                    OperatorCommand::Begin,
                    OperatorCommand::Elastic,
                    OperatorCommand::Deadline(Duration::from_millis(u64::MAX >> (i % 64))),
                ];
                let command = command[draw.below(8) as usize].clone();
                run.feed(Input::Command {
                    request: RequestId(i),
                    command,
                });
            }
            3 => {
                let step = 1 + draw.below(6);
                for stream in [1, 2] {
                    run.news(stream, 1, DeviceEvent::Stepped(support::report(step)));
                }
            }
            _ => {
                let (_, bytes) = mutant(wholes, number * LENGTH + i);
                let message = wire::FromMachine::decode(bytes.as_slice()).ok();
                if let Some(Ok(message)) = message.map(FromMachine::try_from) {
                    n_taken += 1;
                    run.say(stream, message);
                }
            }
        }
    }
    n_taken
}

#[test]
fn the_core_goes_on_whatever_daemons_say() {
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let n = how_many(20_000) / LENGTH;
    let wholes: Vec<Whole> = ["a", "b"]
        .into_iter()
        .flat_map(messages::from_machine)
        .map(encoded)
        .collect();
    let (mut n_taken, mut most) = (0, 0);
    for number in 0..n {
        let before = MEMORY.current_usage();
        MEMORY.reset_peak_usage();
        n_taken += std::panic::catch_unwind(|| live(&wholes, number))
            .unwrap_or_else(|_| panic!("history {number} makes the core panic"));
        let peak = MEMORY.peak_usage().saturating_sub(before);
        assert!(peak <= MOST, "history {number} needs {peak} bytes");
        most = most.max(peak);
    }
    println!(
        "{n} histories of {LENGTH} inputs: {n_taken} mutants were valid messages; peak memory {most} bytes"
    );
    assert!(n_taken > n, "{n_taken}");
}
