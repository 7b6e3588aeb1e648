//! Each kind of message between the programs. The tests of the wire send them there and back, and the fuzz tests mutate them.
//!
//! Their generation, device and steps fit a run that has just begun, so that a coordinator acts on them.

use std::time::Duration;

use m2t_common::protocol::machine::{
    Assignment, DatasetInfo, DeviceInfo, FromMachine, GroupSpec, Hello, ListingProgress, ObjectVersions,
    Peer, Probe, RunOutcome, StateSource, StopRequest, ToMachine, UnreachablePeer, Welcome, Work,
};
use m2t_common::protocol::manifest::CheckpointName;
use m2t_common::protocol::report::{
    CheckpointCost, CheckpointReport, DeviceEvent, Exchange, LoaderStage, LossScaling, RankSamples,
    Rendezvous, ReplacedFile, StepReport,
};
use m2t_common::protocol::sockets::ConnectionFailure;
use m2t_common::protocol::verification::{
    ArithmeticDifference, InputCause, InputDifference, Mismatch, Party, PassedCheck,
};
use m2t_common::quality::Measures;
use m2t_common::quality::evaluation::{
    AccuracyContext, Counts, EvaluationLine, HeadChoice, HeadTest, Method, Outcomes, Segmentation,
};
use m2t_common::recipe::resolve::{RecipeSource, resolve};
use m2t_common::recipe::sampler::Sample;
use m2t_common::recipe::schedule::Stretch;
use m2t_common::recipe::{EncoderKind, KnnSettings};
use m2t_common::{DeviceId, DeviceIndex, DevicePlacement, Generation, Placement, Rank, Step};

/// Returns each kind of message that the daemon of `machine` sends, beginning with its `Hello`.
pub(crate) fn from_machine(machine: &str) -> Vec<FromMachine> {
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
        FromMachine::Ready(DatasetInfo {
            n_samples: 24,
            fingerprint: "f".into(),
        }),
        FromMachine::DatasetMismatch {
            info: DatasetInfo {
                n_samples: 3,
                fingerprint: "g".into(),
            },
            difference: "a/x.jpg is missing here".into(),
        },
        FromMachine::CannotTrain {
            reason: "no such folder".into(),
        },
        FromMachine::Heartbeat,
        FromMachine::Listing(ListingProgress {
            n_found: 7,
            n_examined: 3,
        }),
        FromMachine::Leaving,
        FromMachine::LocalData {
            is_compared: true,
            path: "/scratch".into(),
        },
        FromMachine::Listed {
            versions: vec![ObjectVersions {
                address: "s3://lab/train".into(),
                objects: "0b".into(),
                etags: "e7".into(),
            }],
        },
        FromMachine::Spooling {
            fetched: Generation(3),
        },
        FromMachine::Probed {
            number: 3,
            unreachable: vec![UnreachablePeer {
                machine: peer().machine,
                address: peer().address,
                failure: ConnectionFailure::Stalled,
            }],
        },
        FromMachine::Moved {
            address: "fe80::1".parse().unwrap(),
        },
    ];
    messages.extend(events().into_iter().map(|event| FromMachine::DeviceEvent {
        generation: Generation(1),
        device: DeviceIndex(0),
        event,
    }));
    messages
}

pub(crate) fn to_machine() -> Vec<ToMachine> {
    let bare = GroupSpec {
        start_from: StateSource::Initial,
        rendezvous: None,
        stop_request: StopRequest::Continue,
        ..group()
    };
    let from_memory = GroupSpec {
        start_from: StateSource::Peer {
            device: group().placement.devices[1].device.clone(),
            step: Step(401),
            desynced: [group().placement.devices[0].device.clone()].into(),
        },
        stop_request: StopRequest::Quiesce,
        ..group()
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
            heartbeat_timeout: Duration::from_millis(3_000),
        })),
        assign(Work::Idle),
        assign(Work::Train(group())),
        assign(Work::Train(bare)),
        assign(Work::Train(from_memory)),
        assign(Work::StandBy),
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
        ToMachine::Dismiss(RunOutcome::Stopped),
        ToMachine::Dismiss(RunOutcome::Drained),
        ToMachine::Dismiss(RunOutcome::Refused),
        ToMachine::Dismiss(RunOutcome::Failed),
        ToMachine::Dismiss(RunOutcome::Halted),
    ]
}

pub(crate) fn events() -> Vec<DeviceEvent> {
    vec![
        DeviceEvent::Rendezvous {
            rendezvous: Rendezvous(vec![0, 255, 7]),
        },
        DeviceEvent::Ready { step: Step(0) },
        DeviceEvent::Stepped(step_report()),
        DeviceEvent::Checkpointed(checkpoint()),
        DeviceEvent::OutOfMemory { n_images: 43 },
        DeviceEvent::Aborting {
            reason: "a peer is gone".into(),
        },
        DeviceEvent::NotConnected {
            reason: "no peer access".into(),
        },
        DeviceEvent::SlowFiles {
            files: vec!["n01/a.JPEG".into()],
        },
        DeviceEvent::Mismatch(mismatch()),
        DeviceEvent::InputsDiffer(InputDifference {
            step: Step(6),
            cause: InputCause::Misread,
            input: "n01/a.JPEG".into(),
            machines: ["b".parse().unwrap()].into(),
        }),
        DeviceEvent::ArithmeticDiffers(ArithmeticDifference {
            step: Step(1),
            parties: vec![Party {
                devices: passed_check().unchecked,
                has_trained: true,
                is_doubtful: true,
            }],
            is_refused: true,
        }),
        DeviceEvent::NotFinite {
            step: Step(6),
            reason: Some("the gradient of rank 1 is not finite".into()),
            is_skipped: true,
        },
        DeviceEvent::DataAway {
            reason: Some("no such device".into()),
        },
        DeviceEvent::DataAway { reason: None },
        DeviceEvent::CheckpointLeftOut { step: Step(8) },
        DeviceEvent::CheckpointFailed {
            step: Step(5),
            reason: "no space".into(),
        },
        DeviceEvent::Evaluating {
            step: Step(6),
            done: 3,
            of: 7,
        },
        DeviceEvent::Evaluated {
            line: Box::new(evaluation(Method::Probe)),
        },
        DeviceEvent::NoOnlineProbe {
            reason: "no such folder".into(),
        },
        DeviceEvent::EvaluationFailed {
            step: Step(6),
            reason: "no such folder".into(),
        },
        DeviceEvent::Standby,
        DeviceEvent::Quiesced {
            step: Step(6),
            broken: None,
        },
        DeviceEvent::Quiesced {
            step: Step(6),
            broken: Some("a peer is gone".into()),
        },
        DeviceEvent::Stopped { step: Step(5) },
        DeviceEvent::Finished {
            step: Step(u64::MAX),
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

pub(crate) fn checkpoint() -> CheckpointReport {
    CheckpointReport {
        name: CheckpointName::new(Step(2)),
        step: Step(2),
        state_digest: "abc".into(),
        is_fallback: false,
        cost: CheckpointCost {
            stall: Duration::from_millis(34),
            writing: Duration::from_micros(215_750),
            n_bytes: 412_071_560,
        },
    }
}

pub(crate) fn evaluation(method: Method) -> EvaluationLine {
    let counts = Counts {
        n_classified: 372,
        n_correct: 100,
        n_correct5: 300,
    };
    EvaluationLine {
        step: Step(2),
        epoch: 2,
        generation: Generation(3),
        encoder: EncoderKind::Student,
        settings: (method == Method::Knn).then_some(KnnSettings::USUAL),
        segmentation: (method == Method::Segmentation).then(|| Segmentation {
            miou: 0.4,
            standard_error: 0.01,
            n_pixels: 900,
            only_boxes: true,
            is_cross_validated: false,
            is_within_data: true,
            n_copies: 4,
            images: "0123".into(),
            influences: vec![-5, 3],
            caveats: vec!["a".into()],
        }),
        test: (method == Method::Linear).then(|| HeadTest {
            set: 1,
            n_classes: Some(200),
            top1_with_duplicates: Some(0.3),
            choice: Some(HeadChoice {
                head: 1,
                n_correct: vec![3, 5],
                n_images: 9,
            }),
        }),
        n_memory: 3409,
        seconds: 1.234,
        split: Some("val".into()),
        context: Some(AccuracyContext {
            n_in_several_classes: 2,
            has_doubtful_classes: true,
            standard_error: 0.02,
            mean_class_top1: 0.2,
            largest_class_share: 0.3,
            n_also_trained: 4,
            n_copies: 5,
            n_left_out: 3,
        }),
        pixels: Some(64),
        outcomes: Some(Outcomes {
            is_cross_validated: true,
            images: "0123".into(),
            shuffled_images: Some("4567".into()),
            correct: "f0".into(),
            folders: vec![5, 3],
        }),
        ..EvaluationLine::new(method, counts)
    }
}

fn step_report() -> StepReport {
    StepReport {
        step: Step(2),
        loss: 0.1 + 0.2,
        loss_by_rank: vec![f64::MIN_POSITIVE, 3.9],
        gradient_norm: 1e-300,
        scaling: Some(LossScaling {
            scale: 1024.0,
            n_repeats: 2,
        }),
        duration: Duration::from_nanos(1_234_567_891),
        data_wait: Duration::ZERO,
        exchange: Some(Exchange {
            n_bytes: 4_000,
            duration: Duration::from_millis(5),
        }),
        peer_wait: Some(Duration::from_millis(3)),
        gpu_wait: Some(Duration::from_millis(2)),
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
            first: 5,
        }],
        measures: Measures::from([("feature_spread".into(), 0.25)]),
        initial_measures: Measures::from([("any_2".into(), -1e300)]),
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

fn passed_check() -> PassedCheck {
    let (machine, index) = ("b".parse().unwrap(), DeviceIndex(1));
    let unchecked = [DeviceId { machine, index }].into();
    PassedCheck {
        unchecked,
        is_last: true,
    }
}

fn group() -> GroupSpec {
    let placed = |machine: &str, ranks: &[u32]| DevicePlacement {
        device: DeviceId {
            machine: machine.parse().unwrap(),
            index: DeviceIndex(1),
        },
        ranks: ranks.iter().copied().map(Rank).collect(),
        slices: vec![22, 21],
    };
    GroupSpec {
        start_digest: Some("digest".to_owned()),
        is_start_evaluated: true,
        n_mismatches: 2,
        is_left_alone: true,
        stretches: vec![Stretch {
            from: Step(2),
            last: Step(90),
            reopens: true,
            planned: Some(Step(90)),
        }],
        placement: Placement {
            devices: vec![placed("a", &[0, 1]), placed("b", &[2])],
        },
        n_samples: 4_000,
        start_from: StateSource::Checkpoint(CheckpointName::new(Step(400))),
        rendezvous: Some(Rendezvous(b"127.0.0.1:4000".to_vec())),
        stop_request: StopRequest::Stop,
    }
}

fn peer() -> Peer {
    Peer {
        machine: "a".parse().unwrap(),
        address: "10.0.0.1:7117".parse().unwrap(),
    }
}
