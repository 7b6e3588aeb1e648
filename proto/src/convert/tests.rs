//! Tests that every variant survives the way through its encoded bytes, and that every error names its field.

#[path = "../../../common/tests/mutated/messages.rs"]
mod messages;

use std::time::Duration;

use m2t_common::protocol::machine::{
    Assignment, FromMachine, GroupSpec, Hello, RunOutcome, ToMachine, Welcome,
};
use m2t_common::protocol::report::{CheckpointReport, DeviceEvent, LoaderStage, StepReport};
use m2t_common::protocol::status::{
    DeviceStatus, MachineActivity, MachineStatus, PhaseName, RunEvent, RunProgress, Status,
};
use m2t_common::protocol::verification::MismatchReport;
use m2t_common::quality::Measures;
use m2t_common::quality::evaluation::{EvaluationLine, Method};
use m2t_common::quality::verdict::{Change, Comparison, Figure, Verdict, VerdictKind};
use m2t_common::{DeviceIndex, DevicePlacement, Generation, Rank, Step, Timestamp};
use prost::Message;

use crate::{WireError, wire};
use messages::{checkpoint, evaluation};

fn there_and_back<Domain, Wire>(domain: &Domain)
where
    Domain: Clone + std::fmt::Debug + PartialEq + TryFrom<Wire, Error = WireError>,
    Wire: From<Domain> + Message + Default,
{
    let bytes = Wire::from(domain.clone()).encode_to_vec();
    let back = Domain::try_from(Wire::decode(bytes.as_slice()).unwrap()).unwrap();
    assert_eq!(&back, domain);
}

#[test]
fn every_message_from_and_to_a_daemon_survives_the_wire() {
    for message in messages::from_machine("node-1") {
        there_and_back::<_, wire::FromMachine>(&message);
    }
    for message in messages::to_machine() {
        there_and_back::<_, wire::ToMachine>(&message);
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
        evaluations: vec![evaluation(Method::Knn), evaluation(Method::Linear)],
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
        online_evaluation: Some(evaluation(Method::Online)),
        miou_evaluation: Some(evaluation(Method::Segmentation)),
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

fn miou_comparison() -> Comparison {
    Comparison {
        change: Change::Better,
        text: "it is".into(),
        result: Figure {
            step: Step(6),
            top1: None,
            miou: Some(0.4),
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
        top1: Some(0.5),
        miou: None,
        pixels,
        multiply_adds: 1.8e9,
    }
}

#[test]
fn figures_that_cannot_be_are_refused() {
    let impossible = EvaluationLine {
        n_correct: 301,
        ..evaluation(Method::Knn)
    };
    let refused = EvaluationLine::try_from(wire::EvaluationFigure::from(impossible)).unwrap_err();
    assert!(
        refused.to_string().contains("301 and 300 correct of 372"),
        "{refused}"
    );

    for (top1, seconds) in [(1.5, 1.0), (f64::NAN, 1.0), (0.5, -1.0), (0.5, f64::INFINITY)] {
        let impossible = EvaluationLine {
            top1,
            seconds,
            ..evaluation(Method::Knn)
        };
        let refused = EvaluationLine::try_from(wire::EvaluationFigure::from(impossible)).unwrap_err();
        assert!(refused.to_string().contains("out of range"), "{refused}");
    }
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
    fn lacks<Domain: std::fmt::Debug + TryFrom<Wire, Error = WireError>, Wire: Default>() -> &'static str {
        field_of(Domain::try_from(Wire::default()))
    }

    assert_eq!(lacks::<FromMachine, wire::FromMachine>(), "FromMachine.message");
    assert_eq!(lacks::<ToMachine, wire::ToMachine>(), "ToMachine.message");
    assert_eq!(lacks::<DeviceEvent, wire::News>(), "News.news");
    assert_eq!(lacks::<Assignment, wire::Assignment>(), "Assignment.work");
    assert_eq!(lacks::<Status, wire::RunStatus>(), "RunStatus.phase");
    assert_eq!(lacks::<StepReport, wire::StepReport>(), "StepReport.duration");
    assert_eq!(lacks::<Welcome, wire::Welcome>(), "Welcome.recipe_json");
    assert_eq!(lacks::<RunOutcome, wire::Dismiss>(), "Dismiss.outcome");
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
