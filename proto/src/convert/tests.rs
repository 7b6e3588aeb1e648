//! Tests that every variant survives the way through its encoded bytes, and that every error names its field.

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
use m2t_common::protocol::status::{
    DeviceStatus, MachineActivity, MachineStatus, PhaseName, RunEvent, RunProgress, Status,
};
use m2t_common::protocol::verification::{
    ArithmeticDifference, InputCause, InputDifference, Mismatch, MismatchReport, Party, PassedCheck,
};
use m2t_common::quality::Measures;
use m2t_common::quality::evaluation::{
    AccuracyContext, Evaluation, EvaluationLine, HeadChoice, HeadTest, Method, Outcomes, Segmentation,
};
use m2t_common::quality::verdict::{
    Change, Comparison, Figure, MiouComparison, MiouFigure, Verdict, VerdictKind,
};
use m2t_common::recipe::resolve::{RecipeSource, resolve};
use m2t_common::recipe::sampler::Sample;
use m2t_common::recipe::{EncoderKind, KnnSettings};
use m2t_common::{DeviceId, DeviceIndex, DevicePlacement, Generation, Placement, Rank, Step, Timestamp};
use prost::Message;

use crate::{WireError, wire};

fn peer() -> Peer {
    Peer {
        machine: "a".parse().unwrap(),
        address: "10.0.0.1:7117".parse().unwrap(),
    }
}

fn there_and_back<Domain, Wire>(domain: &Domain)
where
    Domain: Clone + std::fmt::Debug + PartialEq + TryFrom<Wire, Error = WireError>,
    Wire: From<Domain> + Message + Default,
{
    let bytes = Wire::from(domain.clone()).encode_to_vec();
    let back = Domain::try_from(Wire::decode(bytes.as_slice()).unwrap()).unwrap();
    assert_eq!(&back, domain);
}

fn checkpoint() -> CheckpointReport {
    CheckpointReport {
        name: CheckpointName::new(Step(400)),
        step: Step(400),
        state_digest: "abc".into(),
        is_fallback: false,
        cost: CheckpointCost {
            stall: Duration::from_millis(34),
            writing: Duration::from_micros(215_750),
            n_bytes: 412_071_560,
        },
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

fn lost_machine() -> m2t_common::protocol::status::LostMachine {
    m2t_common::protocol::status::LostMachine {
        name: "gone".parse().unwrap(),
        at: Timestamp(7),
        cause: "silent".into(),
        n_devices: 8,
        has_left: true,
    }
}

fn mismatch_report() -> MismatchReport {
    MismatchReport {
        step: Step(500),
        cause: "two devices differed".into(),
        ruling: "the steps after 3 may be wrong".into(),
        counts: Step(3),
        is_open: true,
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

const SCALING: m2t_common::protocol::report::LossScaling = m2t_common::protocol::report::LossScaling {
    scale: 1024.0,
    n_repeats: 2,
};

fn full_step_report() -> StepReport {
    StepReport {
        step: Step(4),
        loss: 0.1 + 0.2,
        loss_by_rank: vec![f64::MIN_POSITIVE, 3.9],
        gradient_norm: 1e-300,
        scaling: Some(SCALING),
        duration: Duration::from_nanos(1_234_567_891),
        data_wait: Duration::ZERO,
        exchange: Some(m2t_common::protocol::report::Exchange {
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
            rank: Rank(3),
            samples: vec![Sample(7), Sample(u64::MAX)],
            first: 5,
        }],
        measures: Measures::from([("feature_spread".into(), 0.25)]),
        initial_measures: Measures::from([("any_2".into(), -1e300)]),
    }
}

fn all_news() -> Vec<DeviceEvent> {
    vec![
        DeviceEvent::Rendezvous {
            rendezvous: Rendezvous(vec![0, 255, 7]),
        },
        DeviceEvent::Ready { step: Step(3) },
        DeviceEvent::Stepped(full_step_report()),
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
        DeviceEvent::Evaluated(evaluation(Method::Probe)),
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

#[test]
fn every_message_of_a_daemon_survives_the_wire() {
    let mut messages = vec![
        FromMachine::Hello(Hello {
            instruction_set: "AVX2".into(),
            libtorch: "2.11.0+cpu (5f0c1a2b)".into(),
            network: None,
            machine: "node-1".parse().unwrap(),
            version: "0.1.0".into(),
            instance: u64::MAX,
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
            address: "fe80::1".parse().unwrap(),
            is_address_chosen: false,
            probe_port: 7117,
            trainers: [(DeviceIndex(7), Generation(3))].into(),
            run: None,
        }),
        FromMachine::Ready(DatasetInfo {
            n_samples: 1_281_167,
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
        FromMachine::Listing(m2t_common::protocol::machine::ListingProgress {
            n_found: 7,
            n_examined: 3,
        }),
        FromMachine::Leaving,
        FromMachine::LocalData {
            is_compared: true,
            path: "/scratch".into(),
        },
        FromMachine::Listed {
            versions: vec![m2t_common::protocol::machine::ObjectVersions {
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
            address: peer().address.ip(),
        },
    ];
    messages.extend(all_news().into_iter().map(|event| FromMachine::DeviceEvent {
        generation: Generation(9),
        device: DeviceIndex(1),
        event,
    }));
    for message in &messages {
        there_and_back::<_, wire::FromMachine>(message);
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
        stretches: vec![m2t_common::recipe::schedule::Stretch {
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

#[test]
fn every_message_to_a_daemon_survives_the_wire() {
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
            desynced: group()
                .placement
                .devices
                .iter()
                .take(1)
                .map(|placed| placed.device.clone())
                .collect(),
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
    let messages = [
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
    ];
    for message in &messages {
        there_and_back::<_, wire::ToMachine>(message);
    }
}

fn machine_status() -> MachineStatus {
    MachineStatus {
        name: "a".parse().unwrap(),
        address: "::1".into(),
        state: "training".into(),
        activity: MachineActivity::Training,
        silent_for: Duration::from_millis(1),
        network: None,
        devices: vec![DeviceStatus {
            index: DeviceIndex(0),
            kind: "cpu".into(),
            ranks: vec![Rank(0), Rank(1)],
            shard: 0..32,
            step: Step(7),
            data_wait: 0.25,
            bottleneck: Some(LoaderStage::Decode),
            slow_files: vec!["n01/a.JPEG".into()],
            is_quarantined: true,
            times: Some(m2t_common::protocol::pace::StepTimes {
                compute: Duration::from_millis(3),
                data: Duration::from_millis(2),
                peers: Duration::from_millis(1),
                gpu_wait: Some(Duration::from_millis(2)),
            }),
            slowdown: Some(1.5),
        }],
    }
}

fn goodput() -> m2t_common::protocol::pace::Goodput {
    m2t_common::protocol::pace::Goodput {
        trained: 900,
        missing: 60,
        imbalance: 25,
        recovery: 10,
        repeated: 5,
        data_stalls: 3,
        other_stalls: 4,
    }
}

fn status(phase: PhaseName) -> Status {
    Status {
        teacher_pass: Some(m2t_common::protocol::report::TeacherPass { done: 64, of: 200 }),
        experiment: "demo".into(),
        at: Timestamp(1_700_000_000_123),
        phase,
        reason: "3 of 4 devices; waiting for 1".into(),
        paused_by: Some(m2t_common::protocol::status::PauseCause::NoMajority),
        is_evaluating: true,
        mismatches: vec![mismatch_report()],
        lost_machines: vec![lost_machine()],
        speed_share: Some(0.5),
        is_elastic: true,
        elastic_gain: Some(1.5),
        at_risk: Some(m2t_common::protocol::status::WorkAtRisk {
            steps: 43,
            duration: Duration::from_secs(12),
            is_replicated: false,
            only_machine: "a".parse().ok(),
        }),
        deadline: Some(Timestamp(1_790_000_900_000)),
        ends_at: Some(Timestamp(1_790_000_880_000)),
        traffic: Some(m2t_common::protocol::pace::Traffic {
            bytes_per_step: 48_000_000,
            bytes_per_second: 118_000_000,
            wait_share: 0.6,
            setting: Some("reduction=exact16".to_owned()),
            one_machine_gain: Some(1.25),
        }),
        goodput: Some(goodput()),
        verification: Some(m2t_common::protocol::status::VerificationStatus {
            cycle: 500,
            passed: Step(1000),
            unchecked: vec!["b:1".into()],
        }),
        generation: Generation(2),
        world: 4,
        batch_per_rank: 16,
        min_devices: 3,
        waits: vec![("machine lost".into(), Duration::from_secs(3))],
        machines: vec![machine_status()],
        progress: Some(RunProgress {
            step: Step(7),
            total_steps: 100,
            epoch: 1,
            step_in_epoch: 2,
            steps_per_epoch: 5,
            loss: Some(1.5),
            learning_rate: 0.1,
            parameter_momentum: 0.99,
            statistics_momentum: 0.9,
            images_per_second: 30.5,
            data_wait: 0.5,
            bottleneck: Some(LoaderStage::Augment),
            remaining: Some(Duration::from_secs(60)),
            replaced: 1,
        }),
        checkpoint: Some(checkpoint()),
        evaluations: vec![figure(Method::Knn), figure(Method::Linear)],
        events: vec![RunEvent {
            at: Timestamp(5),
            kind: "generation_formed".into(),
            text: "Generation 2 formed.".into(),
        }],
        name: "my_run".to_owned(),
        mirror: Some(m2t_common::protocol::status::MirrorStatus {
            url: "s3://runs/a".to_owned(),
            step: Some(Step(8)),
            lag_steps: 4,
            lag: Duration::from_secs(3),
            problem: Some("the store is away".to_owned()),
        }),
        measures: Measures::from([("effective_rank".into(), 1.5)]),
        verdicts: vec![Verdict {
            kind: VerdictKind::Collapsed,
            text: "it has".into(),
        }],
        evaluated_share: Some(0.25),
        closeness: Some(m2t_common::quality::verdict::Closeness {
            change: m2t_common::quality::verdict::Approach::Further,
            text: "further".to_owned(),
            result: 0.2,
            baseline: 0.3,
            baseline_pixels: 224,
            standard_error: 0.01,
        }),
        online_evaluation: Some(figure(Method::Online)),
        miou_evaluation: Some(figure(Method::Segmentation)),
        miou_comparison: Some(miou_comparison()),
        comparison: Some(Comparison {
            teacher: Some(at_size(224)),
            change: Change::NotMeasurable,
            text: "it is not".into(),
            result: at_size(64),
            baselines: vec![at_size(224), at_size(64)],
            standard_error: Some(0.01),
        }),
    }
}

fn miou_comparison() -> MiouComparison {
    MiouComparison {
        change: Change::Better,
        text: "it is".into(),
        result: MiouFigure {
            step: Step(6),
            miou: 0.4,
            pixels: 64,
            multiply_adds: 1e8,
        },
        baselines: Vec::new(),
        standard_error: Some(0.01),
        teacher: None,
    }
}

fn at_size(pixels: u32) -> Figure {
    Figure {
        step: Step(6),
        score: 0.5,
        pixels,
        multiply_adds: 1.8e9,
    }
}

fn evaluation(method: Method) -> Evaluation {
    Evaluation {
        step: Step(6),
        encoder: EncoderKind::Student,
        method,
        n_images: 372,
        n_correct: 100,
        n_correct5: 300,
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
        duration: Duration::from_millis(1234),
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
            correct: "f0".into(),
            folders: vec![5, 3],
        }),
    }
}

fn figure(method: Method) -> EvaluationLine {
    let settings = KnnSettings {
        k: 20,
        temperature: 0.07,
    };
    EvaluationLine::new(&evaluation(method), (2, Generation(3)), settings)
}

#[test]
fn figures_that_cannot_be_are_refused() {
    let impossible = Evaluation {
        n_correct: 301,
        ..evaluation(Method::Knn)
    };
    let refused = Evaluation::try_from(wire::Evaluation::from(impossible)).unwrap_err();
    assert!(
        refused.to_string().contains("301 and 300 correct of 372"),
        "{refused}"
    );
}

#[test]
fn every_phase_of_a_status_survives_the_wire() {
    use PhaseName::{
        Draining, Failed, Finished, Forming, Gathering, Paused, Recovering, Regrouping, Stopped, Training,
    };
    for phase in [
        Gathering, Forming, Recovering, Regrouping, Training, Draining, Paused, Finished, Stopped, Failed,
    ] {
        there_and_back::<_, wire::RunStatus>(&status(phase));
    }
    there_and_back::<_, wire::RunStatus>(&Status {
        machines: vec![],
        progress: None,
        checkpoint: None,
        evaluations: vec![],
        events: vec![],
        ..status(Gathering)
    });
}

#[test]
fn a_machine_of_another_version_has_an_unknown_activity() {
    for number in [0, 1000] {
        let mut sent = wire::RunStatus::from(status(PhaseName::Training));
        sent.machines[0].activity = number;
        let received = Status::try_from(sent).unwrap();
        assert_eq!(received.machines[0].activity, MachineActivity::Unknown);
    }
}

fn field_of<T: std::fmt::Debug>(result: Result<T, WireError>) -> &'static str {
    match result.unwrap_err() {
        WireError::Missing { field } | WireError::Invalid { field, .. } => field,
    }
}

#[test]
fn an_empty_message_is_refused_by_its_field() {
    assert_eq!(
        field_of(FromMachine::try_from(wire::FromMachine::default())),
        "FromMachine.message"
    );
    assert_eq!(
        field_of(ToMachine::try_from(wire::ToMachine::default())),
        "ToMachine.message"
    );
    assert_eq!(
        field_of(DeviceEvent::try_from(wire::News::default())),
        "News.news"
    );
    assert_eq!(
        field_of(Assignment::try_from(wire::Assignment::default())),
        "Assignment.work"
    );
    assert_eq!(
        field_of(Status::try_from(wire::RunStatus::default())),
        "RunStatus.phase"
    );
    assert_eq!(
        field_of(StepReport::try_from(wire::StepReport::default())),
        "StepReport.duration"
    );
    assert_eq!(
        field_of(Welcome::try_from(wire::Welcome::default())),
        "Welcome.recipe_json"
    );
    assert_eq!(
        field_of(RunOutcome::try_from(wire::Dismiss::default())),
        "Dismiss.outcome"
    );
}

#[test]
fn what_would_become_a_path_or_a_name_is_checked() {
    let hello = wire::Hello {
        machine: "../etc".into(),
        address: "::1".into(),
        ..Default::default()
    };
    assert_eq!(field_of(Hello::try_from(hello.clone())), "Hello.machine");
    let homeless = wire::Hello {
        machine: "a".into(),
        address: "somewhere".into(),
        ..hello
    };
    assert_eq!(field_of(Hello::try_from(homeless)), "Hello.address");
    let outside = wire::Group {
        stop_request: wire::Boundary::GoOn.into(),
        start_from: Some(wire::group::StartFrom::Checkpoint("../../secrets".into())),
        ..Default::default()
    };
    assert_eq!(field_of(GroupSpec::try_from(outside)), "Group.checkpoint");
    let lying = wire::CheckpointReport {
        name: "step-000000400".into(),
        step: 401,
        ..Default::default()
    };
    assert_eq!(
        field_of(CheckpointReport::try_from(lying)),
        "CheckpointReport.step"
    );
    let rankless = wire::DevicePlacement {
        machine: "a".into(),
        ..Default::default()
    };
    assert_eq!(
        field_of(DevicePlacement::try_from(rankless)),
        "DevicePlacement.ranks"
    );
}

#[test]
fn a_duration_must_be_one() {
    for (seconds, nanos) in [(-1, 0), (0, -1), (0, 1_000_000_000)] {
        let report = wire::StepReport {
            duration: Some(prost_types::Duration { seconds, nanos }),
            ..Default::default()
        };
        assert_eq!(field_of(StepReport::try_from(report)), "StepReport.duration");
    }
}

#[test]
fn a_measure_needs_a_plain_name_and_a_finite_value() {
    for (name, value) in [("", 1.0), ("a\"}\n", 1.0), ("../up", 1.0), ("spread", f64::NAN)] {
        let mut report = wire::StepReport::from(StepReport::default());
        let name = name.to_owned();
        report.measures.push(wire::Measure { name, value });
        let refusal = StepReport::try_from(report).unwrap_err().to_string();
        assert!(refusal.contains("Measure."), "{refusal}");
    }
}
