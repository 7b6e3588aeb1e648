//! Valid messages, from which mutants are made.

use std::time::Duration;

use m2t_common::protocol::machine::{
    Assignment, DatasetInfo, DeviceInfo, FromMachine, GroupSpec, Hello, Peer, Probe, RunOutcome, StateSource,
    StopRequest, ToMachine, UnreachablePeer, Welcome, Work,
};
use m2t_common::protocol::manifest::CheckpointName;
use m2t_common::protocol::report::{
    CheckpointCost, CheckpointReport, DeviceEvent, LoaderStage, RankSamples, Rendezvous, ReplacedFile,
    StepReport,
};
use m2t_common::protocol::sockets::ConnectionFailure;
use m2t_common::protocol::status::Status;
use m2t_common::protocol::verification::{
    ArithmeticDifference, InputCause, InputDifference, Mismatch, Party, PassedCheck,
};
use m2t_common::quality::Measures;
use m2t_common::quality::evaluation::{Evaluation, Method};
use m2t_common::recipe::EncoderKind;
use m2t_common::recipe::resolve::{RecipeSource, resolve};
use m2t_common::recipe::sampler::Sample;
use m2t_common::{DeviceId, DeviceIndex, DevicePlacement, Generation, Placement, Rank, Step};
use m2t_proto::wire;
use prost::Message;

use crate::mutator::Whole;

/// Returns each kind of message that the daemon of `machine` sends.
pub(crate) fn from_machine(machine: &str) -> Vec<FromMachine> {
    let facts = DatasetInfo {
        n_samples: 24,
        fingerprint: "f".into(),
    };
    let mut messages = vec![
        FromMachine::Hello(Hello {
            instruction_set: "AVX2".into(),
            libtorch: "2.11.0+cpu (5f0c1a2b)".into(),
            network: None,
            machine: machine.parse().unwrap(),
            version: env!("CARGO_PKG_VERSION").into(),
            instance: 1,
            devices: vec![
                DeviceInfo {
                    index: DeviceIndex(0),
                    kind: "cpu".into(),
                    uuid: None,
                    memory: None,
                },
                DeviceInfo {
                    index: DeviceIndex(7),
                    kind: "NVIDIA H100".into(),
                    uuid: Some("GPU-8a1f".into()),
                    memory: Some(16 << 30),
                },
            ],
            address: "127.0.0.1".parse().unwrap(),
            is_address_chosen: false,
            probe_port: 7117,
            trainers: [(DeviceIndex(7), Generation(1))].into(),
            run: None,
        }),
        FromMachine::Ready(facts.clone()),
        FromMachine::DatasetMismatch {
            info: facts,
            difference: "a/x.jpg is missing here".into(),
        },
        FromMachine::CannotTrain {
            reason: "no such folder".into(),
        },
        FromMachine::Heartbeat,
        FromMachine::Leaving,
        FromMachine::Probed {
            number: 3,
            unreachable: vec![UnreachablePeer {
                machine: peer().machine,
                address: peer().address,
                failure: ConnectionFailure::Stalled,
            }],
        },
        FromMachine::Moved {
            address: peer().address.ip(),
        },
    ];
    messages.extend(news().into_iter().map(|event| FromMachine::DeviceEvent {
        generation: Generation(1),
        device: DeviceIndex(0),
        event,
    }));
    messages
}

fn peer() -> Peer {
    Peer {
        machine: "a".parse().unwrap(),
        address: "10.0.0.1:7117".parse().unwrap(),
    }
}

fn passed_check() -> PassedCheck {
    let (machine, index) = ("b".parse().unwrap(), DeviceIndex(1));
    let unchecked = [DeviceId { machine, index }].into();
    PassedCheck {
        unchecked,
        is_last: true,
    }
}

fn input_difference() -> InputDifference {
    InputDifference {
        step: Step(6),
        cause: InputCause::Misread,
        input: "n01/a.JPEG".into(),
        machines: ["b".parse().unwrap()].into(),
    }
}

fn arithmetic_difference() -> ArithmeticDifference {
    ArithmeticDifference {
        step: Step(1),
        parties: vec![Party {
            devices: passed_check().unchecked,
            has_trained: true,
            is_doubtful: true,
        }],
        is_refused: true,
    }
}

fn mismatch() -> Mismatch {
    Mismatch {
        step: Step(6),
        rank: Rank(1),
        tensor: "the loss".into(),
        culprits: passed_check().unchecked,
        undecided: passed_check().unchecked,
        states_differ: true,
    }
}

fn step_report(step: Step) -> StepReport {
    StepReport {
        exchange: Some(m2t_common::protocol::report::Exchange {
            n_bytes: 4_000,
            duration: Duration::from_millis(5),
        }),
        peer_wait: Some(Duration::from_millis(1)),
        gpu_wait: Some(Duration::from_millis(2)),
        step,
        loss: 3.25,
        loss_by_rank: vec![3.0, 3.5],
        gradient_norm: 0.1,
        scaling: Some(m2t_common::protocol::report::LossScaling {
            scale: 1024.0,
            n_repeats: 2,
        }),
        duration: Duration::from_millis(120),
        data_wait: Duration::from_millis(2),
        bottleneck: Some(LoaderStage::Read),
        replaced: vec![ReplacedFile {
            sample: Sample(7),
            by: Sample(8),
            path: "n01/a.JPEG".into(),
            reason: "the file is empty".into(),
        }],
        state_digest: Some("abc".into()),
        check: Some(passed_check()),
        samples: vec![RankSamples {
            rank: Rank(1),
            samples: vec![Sample(7), Sample(u64::MAX)],
            first: 0,
        }],
        measures: Measures::new(),
        initial_measures: Measures::new(),
    }
}

fn news() -> Vec<DeviceEvent> {
    let step = Step(2);
    vec![
        DeviceEvent::Standby,
        DeviceEvent::Rendezvous {
            rendezvous: Rendezvous(vec![0, 255, 7]),
        },
        DeviceEvent::Ready { step: Step(0) },
        DeviceEvent::Stepped(step_report(step)),
        DeviceEvent::Checkpointed(CheckpointReport {
            name: CheckpointName::new(step),
            step,
            state_digest: "abc".into(),
            is_fallback: false,
            cost: CheckpointCost {
                stall: Duration::from_millis(3),
                writing: Duration::from_secs(1),
                n_bytes: 412_071_560,
            },
        }),
        DeviceEvent::CheckpointFailed {
            step,
            reason: "no space".into(),
        },
        DeviceEvent::SlowFiles {
            files: vec!["n01/a.JPEG".into()],
        },
        DeviceEvent::Mismatch(mismatch()),
        DeviceEvent::InputsDiffer(input_difference()),
        DeviceEvent::ArithmeticDiffers(arithmetic_difference()),
        DeviceEvent::NotFinite {
            step: Step(6),
            reason: Some("the gradient of rank 1 is not finite".into()),
            is_skipped: true,
        },
        DeviceEvent::DataAway {
            reason: Some("no such device".into()),
        },
        DeviceEvent::Evaluating { step, done: 3, of: 7 },
        DeviceEvent::Evaluated(Evaluation {
            step,
            encoder: EncoderKind::Teacher,
            method: Method::Knn,
            n_images: 372,
            n_correct: 100,
            n_correct5: 300,
            segmentation: None,
            test: None,
            n_memory: 3409,
            duration: Duration::from_millis(1234),
            context: None,
            pixels: None,
            outcomes: None,
        }),
        DeviceEvent::EvaluationFailed {
            step,
            reason: "no such folder".into(),
        },
        DeviceEvent::Quiesced {
            step,
            broken: Some("a peer is gone".into()),
        },
        DeviceEvent::Stopped { step },
        DeviceEvent::Finished {
            step,
            state_digest: "def".into(),
        },
        DeviceEvent::Progress,
        DeviceEvent::Refused {
            reason: "no such folder".into(),
        },
        DeviceEvent::Failed {
            reason: "out of memory".into(),
        },
    ]
}

fn to_machine() -> Vec<ToMachine> {
    let device = |index| DeviceId {
        machine: "a".parse().unwrap(),
        index: DeviceIndex(index),
    };
    let group = |start_from| {
        let placed = |index, ranks: &[u32]| DevicePlacement {
            device: device(index),
            ranks: ranks.iter().copied().map(Rank).collect(),
            slices: Vec::new(),
        };
        Work::Train(GroupSpec {
            start_digest: Some("digest".to_owned()),
            is_start_evaluated: true,
            n_mismatches: 2,
            is_left_alone: true,
            stretches: vec![m2t_common::recipe::schedule::Stretch {
                from: Step(2),
                last: Step(90),
                reopens: true,
                planned: Some(Step(90)),
            }],
            placement: Placement {
                devices: vec![placed(0, &[0, 1]), placed(1, &[2])],
            },
            n_samples: 4_000,
            start_from,
            rendezvous: Some(Rendezvous(b"127.0.0.1:4000".to_vec())),
            stop_request: StopRequest::Stop,
        })
    };
    let assign = |work| {
        ToMachine::Assign(Assignment {
            generation: Generation(3),
            work,
        })
    };
    vec![
        ToMachine::Welcome(Box::new(Welcome {
            recipe: resolve(RecipeSource::Preset("8x_v100_100e"), &[], None).unwrap(),
            data: "/data/imagenet".into(),
            output: "/outputs/a run".into(),
            probe: "42".into(),
            bound: Some(DatasetInfo {
                n_samples: 9,
                fingerprint: "f".into(),
            }),
            heartbeat_timeout: Duration::from_secs(3),
        })),
        assign(Work::Idle),
        assign(group(StateSource::Initial)),
        assign(group(StateSource::Checkpoint(CheckpointName::new(Step(400))))),
        assign(group(StateSource::Peer {
            device: device(1),
            step: Step(7),
            desynced: [device(0)].into(),
        })),
        assign(Work::Quiesce {
            within: Duration::from_millis(1_500),
        }),
        ToMachine::Recorded { upto: Step(7) },
        ToMachine::ReachedAt {
            address: peer().address.ip(),
        },
        ToMachine::Probe(Probe {
            number: 3,
            peers: vec![peer()],
        }),
        ToMachine::Refuse {
            reason: "another version".into(),
        },
        ToMachine::Dismiss(RunOutcome::Finished),
    ]
}

pub(crate) fn all() -> Vec<Whole> {
    let status: Status = serde_json::from_str(include_str!("../../../docs/status.json")).unwrap();
    let mut wholes: Vec<Whole> = Vec::new();
    for message in from_machine("a") {
        let name = format!("from a daemon: {message:.40?}");
        wholes.push((name, wire::FromMachine::from(message).encode_to_vec()));
    }
    for message in to_machine() {
        let name = "to a daemon".to_owned();
        wholes.push((name, wire::ToMachine::from(message).encode_to_vec()));
    }
    wholes.push((
        "a status".to_owned(),
        wire::RunStatus::from(status).encode_to_vec(),
    ));
    wholes
}
