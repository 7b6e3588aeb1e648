//! `/metrics`: renders status, run history and evaluations in Prometheus' text format 0.0.4.
//!
//! Names begin with `m2t_` and end with their base unit; shares are ratios from 0 to 1. A value that is not
//! known yet has no sample. Counters begin at 0 with each start of the coordinator, as Prometheus expects.
//!
//! There is no metrics registry, because the status already has every value except the counters.

mod health;
mod text;

use std::collections::BTreeMap;

use m2t_common::protocol::status::{
    MachineActivity, MachineStatus, MirrorStatus, PhaseName, RunProgress, Status,
};
use m2t_common::quality::evaluation::EvaluationLine;
use m2t_common::quality::verdict::VerdictKind;

use crate::run_history::{CheckpointEntry, RECOVERY_BOUNDS, RunCounters, RunHistory};
pub(crate) use health::ServerFacts;
use text::{Histogram, MetricsText};

pub(crate) const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

const PHASES: [PhaseName; 10] = [
    PhaseName::Gathering,
    PhaseName::Forming,
    PhaseName::Recovering,
    PhaseName::Regrouping,
    PhaseName::Training,
    PhaseName::Draining,
    PhaseName::Paused,
    PhaseName::Finished,
    PhaseName::Stopped,
    PhaseName::Failed,
];

/// With their labels. All are always exported, because alerts need the zeros.
const ACTIVITIES: [(MachineActivity, &str); 13] = [
    (MachineActivity::CannotTakePart, "cannot_take_part"),
    (MachineActivity::CannotTrain, "cannot_train"),
    (MachineActivity::CheckingData, "checking_data"),
    (MachineActivity::ConnectionLost, "connection_lost"),
    (MachineActivity::CutOff, "cut_off"),
    (MachineActivity::Draining, "draining"),
    (MachineActivity::Leaving, "leaving"),
    (MachineActivity::Ready, "ready"),
    (MachineActivity::SetAside, "set_aside"),
    (MachineActivity::Spare, "spare"),
    (MachineActivity::Starting, "starting"),
    (MachineActivity::Training, "training"),
    (MachineActivity::WaitingForData, "waiting_for_data"),
];

/// Renders all metrics. Reads the file of evaluations, so it can block.
pub(crate) fn render(status: &Status, history: &RunHistory) -> String {
    let mut text = MetricsText::default();
    run(&mut text, status);
    if let Some(progress) = &status.progress {
        write_progress(&mut text, progress);
    }
    counts(&mut text, &history.counters());
    machines(&mut text, &status.machines);

    if let Some(checkpoint) = history.newest_checkpoint() {
        newest_checkpoint(&mut text, &checkpoint);
    }
    if let Some(state) = history.mirror() {
        mirror(&mut text, &state);
    }

    evaluations(&mut text, &history.evaluations());
    if let Some(line) = &status.miou_evaluation {
        text.gauges(
            "m2t_evaluation_miou_ratio",
            "mIoU on held-out masks or boxes in the newest evaluation.",
        );
        text.sample(&[("encoder", "teacher")], line.score());
    }
    quality(&mut text, status);
    health::write(&mut text, status, history);
    text.out
}

fn run(text: &mut MetricsText, status: &Status) {
    text.gauges("m2t_build_info", "The coordinator's build; always 1.")
        .sample(&[("version", env!("CARGO_PKG_VERSION"))], 1.0);
    text.gauges("m2t_run_info", "The run's experiment; always 1.")
        .sample(&[("experiment", &status.experiment)], 1.0);

    let help = "Phase of the run: 1 for the current one, 0 for the others.";
    text.gauges("m2t_phase", help);
    for phase in PHASES {
        let name = serde_json::to_value(phase).unwrap_or_default();
        let name = name.as_str().unwrap_or_default();
        text.sample(&[("phase", name)], f64::from(phase == status.phase));
    }

    let help = "Current generation; 0 before the first.";
    text.gauge("m2t_generation", help, status.generation.0 as f64);
    text.gauge("m2t_world_ranks", "Ranks of the run.", f64::from(status.world));
    let help = "Fewest devices with which the next generation forms.";
    text.gauge("m2t_min_devices", help, f64::from(status.min_devices));
}

fn write_progress(text: &mut MetricsText, progress: &RunProgress) {
    text.gauge("m2t_step", "Committed steps.", progress.step.0 as f64);
    let help = "The run's last step.";
    text.gauge("m2t_last_step", help, progress.total_steps as f64);
    let help = "The epoch of the next step, from 0.";
    text.gauge("m2t_epoch", help, progress.epoch as f64);

    text.gauge("m2t_loss", "Mean loss of the last committed step.", progress.loss);
    let help = "Learning rate of the next step.";
    text.gauge("m2t_learning_rate", help, progress.learning_rate);

    let help = "Images per second over all ranks in the last committed step.";
    text.gauge("m2t_images_per_second", help, progress.images_per_second);
    let help = "Largest share of the last committed step that a device waited for data.";
    text.gauge("m2t_data_wait_ratio", help, progress.data_wait);

    let remaining = progress.remaining.map(|time| time.as_secs_f64());
    let help = "Estimated time until the last step.";
    text.gauge("m2t_remaining_seconds", help, remaining);

    let help = "Files replaced because they cannot be decoded.";
    text.gauge("m2t_replaced_files", help, progress.replaced as f64);
}

fn mirror(text: &mut MetricsText, mirror: &MirrorStatus) {
    let help = "Step of the newest checkpoint in the mirror.";
    text.gauge("m2t_mirror_step", help, mirror.step.map(|step| step.0 as f64));
    let help = "1 while the mirror cannot be written.";
    text.gauge("m2t_mirror_failing", help, f64::from(mirror.problem.is_some()));
    let help = "Steps by which the mirror's newest checkpoint is older than the run's.";
    text.gauge("m2t_mirror_lag_steps", help, mirror.lag_steps as f64);
    let help = "Age of the oldest checkpoint that is newer than the mirror's; 0 if there is none.";
    text.gauge("m2t_mirror_lag_seconds", help, mirror.lag.as_secs_f64());
}

fn counts(text: &mut MetricsText, counters: &RunCounters) {
    let help = "Committed steps; repeated steps count again.";
    text.counter("m2t_steps_committed_total", help, counters.n_steps);
    let help = "Generations that ended.";
    text.counter("m2t_regroups_total", help, counters.n_regroups);
    let help = "Machines that were lost.";
    text.counter("m2t_machines_lost_total", help, counters.n_lost_machines);

    let help = "Checkpoints written and verified.";
    text.counter("m2t_checkpoints_total", help, counters.n_checkpoints);
    let help = "Checkpoints that could not be written, or were damaged.";
    text.counter(
        "m2t_checkpoints_failed_total",
        help,
        counters.n_failed_checkpoints,
    );

    let help = "Records and lines that wait in the coordinator's memory for the disk.";
    text.gauge("m2t_unwritten_records", help, counters.n_unwritten as f64);

    let recoveries = Histogram {
        bounds: &RECOVERY_BOUNDS,
        counts: &counters.recoveries,
        sum: counters.recovering.as_secs_f64(),
    };
    let help = "Time from the end of a generation to the first committed step of the next.";
    text.histogram("m2t_recovery_seconds", help, &recoveries);
}

fn machines(text: &mut MetricsText, machines: &[MachineStatus]) {
    text.gauges("m2t_devices", "Devices by the state of their machine.");
    for (activity, label) in ACTIVITIES {
        let doing_it = machines.iter().filter(|machine| machine.activity == activity);
        let n_devices: usize = doing_it.map(|machine| machine.devices.len()).sum();
        text.sample(&[("state", label)], n_devices as f64);
    }

    let hosting = health::hosting(machines);
    let help = "Devices that host ranks, or parts of them.";
    text.gauge("m2t_devices_with_ranks", help, hosting.len() as f64);

    let help = "Time since the last message from a machine.";
    text.gauges("m2t_machine_silent_seconds", help);
    for machine in machines {
        let labels = [("machine", machine.name.as_str())];
        text.sample(&labels, machine.silent_for.as_secs_f64());
    }

    let help = "Share of its last steps that a device spent waiting for data.";
    text.gauges("m2t_device_data_wait_ratio", help);
    for (machine, device) in hosting {
        let index = device.index.to_string();
        let labels = [("machine", machine), ("device", &index)];
        text.sample(&labels, device.data_wait);
    }
}

fn newest_checkpoint(text: &mut MetricsText, newest: &CheckpointEntry) {
    let help = "The step of the newest complete checkpoint.";
    text.gauge("m2t_checkpoint_last_step", help, newest.step.0 as f64);
    let at = newest.at.map(|at| at.0 as f64 / 1e3);
    let help = "Unix time at which the newest checkpoint was verified.";
    text.gauge("m2t_checkpoint_last_timestamp_seconds", help, at);

    if newest.bytes == 0 {
        return;
    }

    let help = "Time to write the newest checkpoint while training continued.";
    text.gauge("m2t_checkpoint_last_seconds", help, newest.write_seconds);
    let help = "Time that training paused for the newest checkpoint.";
    text.gauge("m2t_checkpoint_last_stall_seconds", help, newest.stall_seconds);
    let help = "Size of the newest checkpoint's state.";
    text.gauge("m2t_checkpoint_last_bytes", help, newest.bytes as f64);
}

fn quality(text: &mut MetricsText, status: &Status) {
    let help = "What is wrong with the encoder: 1 for each kind that holds, 0 for the others.";
    text.gauges("m2t_verdict", help);
    for kind in [VerdictKind::BelowStart, VerdictKind::Collapsed] {
        let holds = status.verdicts.iter().any(|verdict| verdict.kind == kind);
        text.sample(&[("kind", &kind.to_string())], f64::from(holds));
    }

    if !status.measures.is_empty() {
        let help = "Newest value of each measure, such as feature_spread and effective_rank.";
        text.gauges("m2t_measure", help);
    }
    for (name, value) in &status.measures {
        text.sample(&[("name", name)], *value);
    }
}

/// Exports the newest evaluation of each of the run's encoders and each method.
fn evaluations(text: &mut MetricsText, evaluations: &[EvaluationLine]) {
    let key = |line: &EvaluationLine| (line.encoder, line.method);
    let own = evaluations
        .iter()
        .filter(|line| !line.encoder.is_reference() && line.segmentation.is_none());
    let newest: BTreeMap<_, _> = own.map(|line| (key(line), line)).collect();
    if newest.is_empty() {
        return;
    }

    let mut write = |name, help, value: fn(&EvaluationLine) -> f64| {
        text.gauges(name, help);
        for ((encoder, method), line) in &newest {
            let encoder = encoder.to_string();
            let method = method.to_string();
            text.sample(&[("encoder", &encoder), ("method", &method)], value(line));
        }
    };

    let help = "Top-1 accuracy on held-out images in the newest evaluation.";
    write("m2t_evaluation_top1_ratio", help, |line| line.top1);
    let help = "Top-5 accuracy on held-out images in the newest evaluation.";
    write("m2t_evaluation_top5_ratio", help, |line| line.top5);
    let help = "Step whose state was evaluated.";
    write("m2t_evaluation_step", help, |line| line.step.0 as f64);
}

#[cfg(test)]
mod tests;
