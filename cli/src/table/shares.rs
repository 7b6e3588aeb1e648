//! How the devices share the batch, and how much of the cluster's speed the run gets.

use m2t_common::counted;
use m2t_common::protocol::pace::{Goodput, SpeedLimit, Traffic};
use m2t_common::protocol::status::Status;

/// Smaller losses would be printed as 0.0 %.
const LEAST_SHOWN: f64 = 0.0005;

/// Returns the share of the images that were trained, and where the rest went.
pub(crate) fn goodput(images: &Goodput) -> String {
    let causes = [
        ("missing devices", images.missing),
        ("imbalance", images.imbalance),
        ("recovery", images.recovery),
        ("repeated steps", images.repeated),
        ("stalls of the data", images.data_stalls),
        ("other stalls", images.other_stalls),
    ];
    let mut losses = Vec::new();
    for (cause, n_images) in causes {
        let share = images.share(n_images);
        if share >= LEAST_SHOWN {
            losses.push(format!("{:.1} % to {cause}", 100.0 * share));
        }
    }

    let trained = format!("{:.1} %", 100.0 * images.share(images.trained));
    if losses.is_empty() {
        return trained;
    }
    format!("{trained}; lost {}", losses.join(", "))
}

/// Returns the row of the network, and hints if it limits the run.
pub(super) fn traffic(traffic: &Traffic) -> Vec<(&'static str, String)> {
    let megabytes = traffic.bytes_per_step as f64 / 1e6;
    let megabits = traffic.bytes_per_second as f64 * 8.0 / 1e6;
    let percent = 100.0 * traffic.wait_share;
    let figures =
        format!("{megabytes:.1} MB per step at {megabits:.0} Mbit/s; {percent:.0} % of a step waits for it");

    let mut rows = vec![("network", figures)];
    if let Some(setting) = &traffic.setting {
        rows.push((
            "hint",
            format!("the network is the limit; set {setting} in a new run"),
        ));
    }
    if let Some(gain) = traffic.one_machine_gain {
        rows.push((
            "hint",
            format!("one machine alone would be about {gain:.1} times as fast"),
        ));
    }
    rows
}

/// Names what limits a run on GPUs. The device that waits least for its peers sets the pace.
pub(super) fn limit(status: &Status) -> Option<String> {
    let devices = status.machines.iter().flat_map(|machine| &machine.devices);
    let times = devices
        .filter_map(|device| device.times)
        .min_by_key(|times| times.peers)?;

    let text = match times.limit()? {
        SpeedLimit::Gpu => "the GPU",
        SpeedLimit::Host => "the host, which launches kernels more slowly than the GPU runs them",
        SpeedLimit::Loader => "the loader",
        SpeedLimit::Network => "the network",
    };
    Some(text.to_owned())
}

pub(super) fn hint(gain: f64) -> String {
    format!("m2t elastic would make the run about {gain:.1} times as fast")
}

/// Returns the heading of the machines.
pub(super) fn fleet(status: &Status) -> String {
    let mut machines = counted(status.machines.len() as u64, "machine");
    if !status.lost_machines.is_empty() {
        machines += &format!(" and {} lost", status.lost_machines.len());
    }
    let devices = status.machines.iter().flat_map(|machine| &machine.devices);
    let n_training = devices.clone().filter(|device| !device.shard.is_empty()).count();

    if status.world == 0 {
        return format!("{machines}, {}", counted(devices.count() as u64, "device"));
    }

    let work = if status.is_elastic {
        "share elastic batches".to_owned()
    } else {
        format!("host the {}", counted(status.world.into(), "rank"))
    };
    format!("{machines}, {n_training} of {} devices {work}", devices.count())
}
