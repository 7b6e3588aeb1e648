//! Metrics by which alerts tell a fault from what a healthy run does too, such as ending, pausing or growing.

use m2t_common::Timestamp;
use m2t_common::protocol::access::Role;
use m2t_common::protocol::status::{DeviceStatus, MachineStatus, PauseCause, Status};

use super::text::MetricsText;
use crate::run_history::RunHistory;

const PAUSE_CAUSES: [(PauseCause, &str); 3] = [
    (PauseCause::DataUnreadable, "data_unreadable"),
    (PauseCause::NoMajority, "no_majority"),
    (PauseCause::NotFinite, "not_finite"),
];

/// What the server knows beyond status and history.
#[derive(Debug, Default)]
pub(crate) struct ServerFacts {
    pub(crate) has_ended: bool,
    pub(crate) token_expiries: Vec<(Role, Timestamp)>,
}

pub(super) fn write(text: &mut MetricsText, status: &Status, history: &RunHistory) {
    let help = "1 while the run is paused for this fault, else 0.";
    text.gauges("m2t_paused_by_fault", help);
    for (cause, label) in PAUSE_CAUSES {
        text.sample(&[("cause", label)], f64::from(status.paused_by == Some(cause)));
    }

    let help = "1 while the devices evaluate the encoder or cache features of a frozen teacher, else 0.";
    // The alert on stalled runs must not fire during a frozen teacher's pass either.
    let is_busy = status.is_evaluating || status.teacher_pass.is_some();
    text.gauge("m2t_evaluating", help, f64::from(is_busy));

    let devices = hosting(&status.machines);
    history.saw_devices(devices.len());
    let counters = history.counters();
    let help = "Most devices that hosted ranks at once, since this coordinator started.";
    text.gauge("m2t_devices_with_ranks_peak", help, counters.most_devices as f64);

    let help = "Generations that ended by a fault.";
    text.counter(
        "m2t_regroups_unplanned_total",
        help,
        counters.n_unplanned_regroups,
    );
    let help = "Steps that were dropped, because they were not finite.";
    text.counter("m2t_steps_not_finite_total", help, counters.n_not_finite);
    let help = "Verified steps in which two devices computed different results.";
    text.counter("m2t_mismatches_total", help, counters.n_mismatches);

    lost_machines(text, status);
    shares(text, status);
    goodput(text, status);
    traffic(text, status);
    verification(text, status);
    paces(text, &devices);
}

fn lost_machines(text: &mut MetricsText, status: &Status) {
    let help = "Lost machines that have neither returned nor been dismissed.";
    text.gauge("m2t_machines_missing", help, status.lost_machines.len() as f64);

    let help = "Unix time at which each of those machines was last heard of.";
    text.gauges("m2t_machine_lost_timestamp_seconds", help);
    for machine in &status.lost_machines {
        let labels = [("machine", machine.name.as_str()), ("cause", &machine.cause)];
        text.sample(&labels, machine.at.0 as f64 / 1e3);
    }

    let help = "Estimated speed as a share of that with all attached and lost devices.";
    text.gauge("m2t_speed_ratio", help, status.speed_share);

    let at_risk = status.at_risk.as_ref();
    let help = "Estimated time to repeat the steps since the newest checkpoint.";
    text.gauge(
        "m2t_unsaved_work_seconds",
        help,
        at_risk.map(|work| work.duration.as_secs_f64()),
    );
    let help = "1 if those steps survive the loss of any one machine, else 0.";
    text.gauge(
        "m2t_state_replicated",
        help,
        at_risk.map(|work| f64::from(work.is_replicated)),
    );
}

fn shares(text: &mut MetricsText, status: &Status) {
    let help = "1 if the run has elastic batches, else 0.";
    text.gauge("m2t_elastic", help, f64::from(status.is_elastic));
    let help = "Estimated factor by which elastic batches would speed the run up, if that is a clear gain.";
    text.gauge("m2t_elastic_gain_ratio", help, status.elastic_gain);

    let batch = (f64::from(status.world) * f64::from(status.batch_per_rank)).max(1.0);
    text.gauges(
        "m2t_machine_batch_ratio",
        "Share of each batch that a machine computes.",
    );
    for machine in &status.machines {
        let shards = machine.devices.iter().map(|device| &device.shard);
        let n_images: u64 = shards.map(|shard| shard.end - shard.start).sum();
        text.sample(&[("machine", machine.name.as_str())], n_images as f64 / batch);
    }
}

fn traffic(text: &mut MetricsText, status: &Status) {
    let Some(traffic) = &status.traffic else { return };

    let help = "Bytes that each machine sends to the others in a step.";
    text.gauge("m2t_network_bytes_per_step", help, traffic.bytes_per_step as f64);
    let help = "Rate at which a machine sends them, from the start of the backward pass to the last sum.";
    text.gauge(
        "m2t_network_bytes_per_second",
        help,
        traffic.bytes_per_second as f64,
    );
    let help = "Share of a step in which all devices wait for the network.";
    text.gauge("m2t_network_wait_ratio", help, traffic.wait_share);
}

fn goodput(text: &mut MetricsText, status: &Status) {
    let Some(goodput) = status.goodput else { return };
    let help = "Images trained, as a share of what all attached and lost devices could have done.";
    text.gauge("m2t_goodput_ratio", help, goodput.share(goodput.trained));

    // Not counters, because an undone step moves its images from one outcome to another.
    let help = "Images that the full cluster could have done: those trained, and those lost to each cause.";
    text.gauges("m2t_goodput_images", help);
    text.sample(&[("outcome", "trained")], goodput.trained as f64);
    for (cause, n_images) in goodput.losses() {
        text.sample(&[("outcome", cause)], n_images as f64);
    }
}

fn verification(text: &mut MetricsText, status: &Status) {
    let passed = status.verification.as_ref().map(|checks| checks.passed.0 as f64);
    text.gauge(
        "m2t_verified_step",
        "The last step that a second device has confirmed.",
        passed,
    );

    let devices = status.machines.iter().flat_map(|machine| &machine.devices);
    let n_quarantined = devices.filter(|device| device.is_quarantined).count();
    let help = "Devices in quarantine, because they computed wrongly or kept failing.";
    text.gauge("m2t_devices_quarantined", help, n_quarantined as f64);
}

impl ServerFacts {
    pub(crate) fn render(&self) -> String {
        let mut text = MetricsText::default();
        let help =
            "1 in the last answers of a coordinator whose run has finished, failed or was stopped; else 0.";
        text.gauge("m2t_ended", help, f64::from(self.has_ended));

        let help = "Unix time at which the first token expires that a worker or a scraper uses.";
        text.gauges("m2t_token_expiry_timestamp_seconds", help);
        for (role, at) in &self.token_expiries {
            text.sample(&[("role", &role.to_string())], at.0 as f64 / 1e3);
        }
        text.out
    }
}

/// Returns the devices that compute ranks or parts of them, each with the name of its machine.
pub(super) fn hosting(machines: &[MachineStatus]) -> Vec<(&str, &DeviceStatus)> {
    let mut devices = Vec::new();
    for machine in machines {
        let training = machine.devices.iter().filter(|device| !device.shard.is_empty());
        devices.extend(training.map(|device| (machine.name.as_str(), device)));
    }
    devices
}

fn paces(text: &mut MetricsText, devices: &[(&str, &DeviceStatus)]) {
    let help =
        "Mean time of a device in its last 30 steps: computing, waiting for data, waiting for its peers.";
    text.gauges("m2t_device_step_seconds", help);
    for (machine, device) in devices {
        let Some(times) = device.times else { continue };
        let index = device.index.to_string();
        for (part, time) in [
            ("compute", times.compute),
            ("data", times.data),
            ("peers", times.peers),
        ] {
            let labels = [("machine", *machine), ("device", &index), ("part", part)];
            text.sample(&labels, time.as_secs_f64());
        }
    }

    text.gauges("m2t_device_slow", "1 if a device holds the group back, else 0.");
    for (machine, device) in devices {
        let index = device.index.to_string();
        let labels = [("machine", *machine), ("device", &index)];
        text.sample(&labels, f64::from(device.slowdown.is_some()));
    }
}
