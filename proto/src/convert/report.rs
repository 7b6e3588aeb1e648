//! Converts `report.proto` and `status.proto`: what devices report, and what the status shows of it.

use std::ops::Range;
use std::time::Duration;

use m2t_common::Step;
use m2t_common::protocol::gpu::GpuNetwork;
use m2t_common::protocol::manifest::CheckpointName;
use m2t_common::protocol::pace::{Goodput, StepTimes, Traffic};
use m2t_common::protocol::report::{
    CheckpointCost, CheckpointReport, DeviceEvent, Exchange, LoaderStage, LossScaling, RankSamples,
    Rendezvous, ReplacedFile, StepReport, TeacherPass,
};
use m2t_common::protocol::status::{
    DeviceStatus, LostMachine, MachineActivity, MachineStatus, MirrorStatus, PauseCause, PhaseName, RunEvent,
    RunProgress, Status, VerificationStatus, WorkAtRisk,
};
use m2t_common::protocol::verification::{
    ArithmeticDifference, InputCause, InputDifference, Mismatch, MismatchReport, Party, PassedCheck,
};
use m2t_common::quality::evaluation::{
    AccuracyContext, EvaluationLine, HeadChoice, HeadTest, Method, Outcomes, Segmentation,
};
use m2t_common::quality::verdict::{Approach, Change, Closeness, Comparison, Figure, Verdict, VerdictKind};
use m2t_common::recipe::{EncoderKind, KnnSettings};

use super::{Field, enumeration, message, name, one_of, value, wrapper};
use crate::{WireError, invalid, wire};

wrapper!(DeviceEvent = News.news);

one_of!(DeviceEvent = news::News {
    Standby {} = Warm: DeviceWarm,
    Quiesced { step, broken } = Held: DeviceHeld,
    Rendezvous[rendezvous] = Rendezvous,
    NotConnected { reason } = NotConnected: NotConnected,
    Aborting { reason } = Aborting: DeviceAborting,
    OutOfMemory { n_images } = OutOfMemory: OutOfMemory,
    Ready { step } = Ready: DeviceReady,
    Stepped(report) = Stepped,
    Checkpointed(report) = Checkpointed,
    Stopped { step } = Stopped: DeviceStopped,
    Finished { step, state_digest } = Finished: DeviceFinished,
    CheckpointFailed { step, reason } = CheckpointFailed: CheckpointFailed,
    CheckpointLeftOut[step] = CheckpointLeftOut,
    SlowFiles { files } = SlowFiles: SlowFiles,
    DataAway { reason } = DataAway: DataAway,
    NotFinite { step, reason, is_skipped } = NotFinite: NotFinite,
    Progress {} = Progress: DeviceProgress,
    Failed { reason } = Failed: DeviceFailed,
    Refused { reason } = Refused: DeviceRefused,
    Evaluating { step, done, of } = Evaluating: Evaluating,
    Teaching(pass) = Teaching,
    Mismatch(mismatch) = Mismatch,
    InputsDiffer(difference) = InputsDiffer,
    ArithmeticDiffers(difference) = ArithmeticDiffers,
    Evaluated[line] = Evaluated,
    EvaluationFailed { step, reason } = EvaluationFailed: EvaluationFailed,
    NoOnlineProbe { reason } = NoOnlineProbe: NoOnlineProbe,
});

message!(
    StepReport = StepReport {
        step,
        loss,
        loss_by_rank,
        gradient_norm,
        duration,
        data_wait,
        peer_wait,
        gpu_wait,
        exchange,
        replaced,
        state_digest,
        samples,
        bottleneck,
        measures,
        initial_measures,
        check,
        scaling
    }
);

message!(Exchange = Exchange { n_bytes, duration });
message!(LossScaling = LossScaling { scale, n_repeats });
message!(PassedCheck = PassedCheck { unchecked, is_last });
message!(
    Mismatch = Mismatch {
        step,
        rank,
        tensor,
        culprits,
        undecided,
        states_differ
    }
);
message!(
    InputDifference = InputDifference {
        step,
        cause,
        input,
        machines
    }
);
enumeration!(
    InputCause = InputCause {
        OddCopy,
        UnequalCopies,
        UnequalViews,
        Misread
    }
);
message!(
    ArithmeticDifference = ArithmeticDifference {
        step,
        parties,
        is_refused
    }
);
message!(
    Party = Party {
        devices,
        has_trained,
        is_doubtful
    }
);
message!(
    MismatchReport = MismatchReport {
        step,
        cause,
        ruling,
        counts,
        is_open
    }
);

// Names become keys of files and labels of metrics.
value!((String, f64) => wire::Measure;
    |(name, value)| wire::Measure { name, value },
    |wire::Measure { name, value }, _| {
        if !m2t_common::quality::is_name(&name) {
            return Err(invalid("Measure.name", "not 1 to 64 lower-case letters, digits and underscores"));
        }
        if !value.is_finite() {
            return Err(invalid("Measure.value", "not finite"));
        }
        Ok((name, value))
    }
);

message!(GpuNetwork = GpuNetwork { name, rdma_devices });
message!(RankSamples = RankSamples { rank, first, samples });
message!(
    ReplacedFile = ReplacedFile {
        sample,
        by,
        path,
        reason
    }
);

enumeration!(
    LoaderStage = LoaderStage {
        Read,
        Decode,
        Augment
    }
);

value!(Option<LoaderStage> => i32;
    |stage| stage.map_or(wire::LoaderStage::Unspecified.into(), Field::into_wire),
    |wire, field| Ok(LoaderStage::from_wire(wire, field).ok())
);

value!(Rendezvous => wire::Rendezvous; |Self(blob)| wire::Rendezvous { blob }, |wire, _| Ok(Self(wire.blob)));

wrapper!(CheckpointReport = CheckpointReport;
    |report| Self {
        name: report.name.into_wire(),
        step: report.step.into_wire(),
        state_digest: report.state_digest,
        stall: report.cost.stall.into_wire(),
        writing: report.cost.writing.into_wire(),
        n_bytes: report.cost.n_bytes,
        is_fallback: report.is_fallback,
    },
    |report| {
        let name = CheckpointName::from_wire(report.name, "CheckpointReport.name")?;
        if name.step() != Step(report.step) {
            let problem = format!("{} is not the step of {name}", report.step);
            return Err(invalid("CheckpointReport.step", problem));
        }

        Ok(Self {
            step: name.step(),
            name,
            state_digest: report.state_digest,
            is_fallback: report.is_fallback,
            cost: CheckpointCost {
                stall: Field::from_wire(report.stall, "CheckpointReport.stall")?,
                writing: Field::from_wire(report.writing, "CheckpointReport.writing")?,
                n_bytes: report.n_bytes,
            },
        })
    }
);

enumeration!(
    EncoderKind = Side {
        Student,
        Teacher,
        Random,
        Untouched,
        Frozen,
        Calibrated
    }
);
message!(TeacherPass = TeacherPass { done, of });
enumeration!(
    Method = Method {
        Knn,
        Probe,
        Linear,
        Segmentation,
        Online
    }
);

message!(
    HeadTest = HeadTest {
        set,
        n_classes,
        top1_with_duplicates,
        choice
    }
);

message!(
    HeadChoice = HeadChoice {
        head,
        n_correct,
        n_images
    }
);

message!(
    Outcomes = Outcomes {
        images,
        shuffled_images,
        correct,
        folders,
        is_cross_validated
    }
);

message!(AccuracyContext = AccuracyContext {
    standard_error, mean_class_top1, largest_class_share, n_also_trained, n_copies, n_left_out, n_in_several_classes,
    has_doubtful_classes
} check_shares);

message!(Segmentation = Segmentation {
    miou, standard_error, n_pixels, only_boxes, is_cross_validated, is_within_data, images, influences, caveats, n_copies
} check_miou);

fn check_miou(sent: &wire::Segmentation) -> Result<(), WireError> {
    if !(0.0..=1.0).contains(&sent.miou) || !sent.standard_error.is_finite() {
        return Err(invalid("Segmentation", "a share is not between 0 and 1"));
    }
    Ok(())
}

fn check_shares(sent: &wire::AccuracyContext) -> Result<(), WireError> {
    let shares = [
        sent.standard_error,
        sent.mean_class_top1,
        sent.largest_class_share,
    ];
    if !shares.iter().all(|share| (0.0..=1.0).contains(share)) {
        return Err(invalid("AccuracyContext", "a share is not between 0 and 1"));
    }
    Ok(())
}

fn check_counts(sent: &wire::EvaluationFigure) -> Result<(), WireError> {
    let n_classified = sent
        .segmentation
        .as_ref()
        .map_or(sent.n_images, |masks| masks.n_pixels);
    let n_correct = sent.n_correct;
    let n_correct5 = sent.n_correct5;
    if n_correct5 > n_classified || n_correct > n_correct5 {
        let counts = format!("{n_correct} and {n_correct5} correct of {n_classified}");
        return Err(invalid("EvaluationFigure.n_correct", counts));
    }

    let are_shares = [sent.top1, sent.top5]
        .iter()
        .all(|share| (0.0..=1.0).contains(share));
    if !are_shares || Duration::try_from_secs_f64(sent.seconds).is_err() {
        return Err(invalid(
            "EvaluationFigure",
            "an accuracy or the time is out of range",
        ));
    }
    if sent.pixels.is_some_and(|pixels| !(1..=4096).contains(&pixels)) {
        return Err(invalid("EvaluationFigure.pixels", "not between 1 and 4096"));
    }
    Ok(())
}

message!(EvaluationLine = EvaluationFigure {
    step, epoch, generation, encoder, method, top1, top5, n_correct, n_correct5, n_images, n_memory, seconds, context,
    pixels, outcomes, segmentation, test, split
    | settings = (k, temperature) .. breakdown
} check_counts);

value!(Option<KnnSettings> => (Option<u32>, Option<f64>);
    |settings| settings.map(|settings| (settings.k, settings.temperature)).unzip(),
    |(k, temperature), _| Ok(k.zip(temperature).map(|(k, temperature)| KnnSettings { k, temperature }))
);

message!(Status = RunStatus {
    experiment, phase, reason, generation, world, batch_per_rank, min_devices, waits, machines, progress, checkpoint,
    events, evaluations, name, measures, verdicts, paused_by, is_evaluating, mirror, comparison, teacher_pass,
    closeness, evaluated_share, verification, mismatches, lost_machines, speed_share, is_elastic, elastic_gain, goodput,
    traffic, at_risk, miou_evaluation, miou_comparison, online_evaluation;
    at = at_unix_ms, deadline = deadline_unix_ms, ends_at = ends_at_unix_ms
});

message!(
    Goodput = Goodput {
        trained,
        missing,
        imbalance,
        recovery,
        repeated,
        data_stalls,
        other_stalls
    }
);

message!(
    Traffic = Traffic {
        bytes_per_step,
        bytes_per_second,
        wait_share,
        setting,
        one_machine_gain
    }
);

message!(
    WorkAtRisk = WorkAtRisk {
        steps,
        duration,
        is_replicated,
        only_machine
    }
);

message!(LostMachine = LostMachine { name, cause, n_devices, has_left; at = at_unix_ms });

message!(
    VerificationStatus = Verification {
        cycle,
        passed,
        unchecked
    }
);

message!(
    MirrorStatus = Mirror {
        url,
        step,
        lag_steps,
        lag,
        problem
    }
);

enumeration!(
    PauseCause = PauseCause {
        NotFinite,
        NoMajority,
        DataUnreadable
    }
);

value!(Option<PauseCause> => i32;
    |cause| cause.map_or(wire::PauseCause::Unspecified.into(), Field::into_wire),
    |wire, field| Ok(PauseCause::from_wire(wire, field).ok())
);

message!(
    Comparison = Comparison {
        change,
        text,
        result,
        baselines,
        standard_error,
        teacher
    }
);
message!(Figure = Figure { step, top1, pixels, multiply_adds .. miou });
message!(
    Comparison = MiouComparison {
        change,
        text,
        result,
        baselines,
        standard_error,
        teacher
    }
);
message!(Figure = MiouFigure { step, miou, pixels, multiply_adds .. top1 });
enumeration!(Change = Change { Better, NotMeasurable, Worse } else Unknown);

message!(
    Closeness = Closeness {
        change,
        text,
        result,
        baseline,
        baseline_pixels,
        standard_error
    }
);
enumeration!(Approach = Approach { Closer, Further, Unknown } else NotMeasurable);

message!(Verdict = Verdict { kind, text });
enumeration!(
    VerdictKind = VerdictKind {
        Collapsed,
        BelowStart
    }
);

enumeration!(
    PhaseName = Phase {
        Gathering,
        Forming,
        Recovering,
        Regrouping,
        Training,
        Draining,
        Finished,
        Stopped,
        Failed,
        Paused
    }
);

message!(
    MachineStatus = MachineStatus {
        name,
        address,
        state,
        activity,
        silent_for,
        network,
        devices
    }
);

enumeration!(MachineActivity = MachineActivity {
    Training, WaitingForData, Starting, Draining, Ready, Spare, CheckingData, Leaving, ConnectionLost, CutOff, SetAside,
    CannotTrain, CannotTakePart
} else Unknown);

message!(DeviceStatus = DeviceStatus {
    index, kind, ranks, step, data_wait, bottleneck, slow_files, times, slowdown, is_quarantined
    | shard = (shard_from, shard_to)
});

message!(
    StepTimes = StepTimes {
        compute,
        data,
        peers,
        gpu_wait
    }
);

message!(
    RunProgress = Progress {
        step,
        total_steps,
        epoch,
        step_in_epoch,
        steps_per_epoch,
        loss,
        learning_rate,
        parameter_momentum,
        statistics_momentum,
        images_per_second,
        data_wait,
        bottleneck,
        remaining,
        replaced
    }
);

message!(RunEvent = Event { kind, text; at = at_unix_ms });

value!(Range<u64> => (u64, u64); |range| (range.start, range.end), |(start, end), _| Ok(start..end));

value!((String, Duration) => wire::Wait;
    |(name, duration)| wire::Wait { name, duration: duration.into_wire() },
    |wire, _| Ok((wire.name, Field::from_wire(wire.duration, "Wait.duration")?))
);
