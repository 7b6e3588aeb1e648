//! The machines of a run that is too large for a line per device.
//!
//! A machine has one line, and more only for what needs attention. Such machines come first.

use itertools::Itertools;
use m2t_common::counted;
use m2t_common::protocol::status::{DeviceStatus, MachineStatus, Status};

use super::{BAD, GOOD, PENDING, device_lines, heading, is_behind, sign_of};

/// Most devices that each have a line.
const MAX_LISTED: usize = 128;
/// Lines after which `m2t status` names no further machine, so that the facts above them stay on the screen.
const MAX_LINES: usize = 16;

pub(super) fn is_large(status: &Status) -> bool {
    let n_devices: usize = status.machines.iter().map(|machine| machine.devices.len()).sum();
    status.machines.len() > 1 && n_devices > MAX_LISTED
}

/// Returns all machines with their lines, the most urgent first.
pub(super) fn machines(status: &Status) -> Vec<(&MachineStatus, Vec<String>)> {
    let all = status
        .machines
        .iter()
        .map(|machine| (machine, lines_of(machine, status)));
    all.sorted_by_key(|(machine, lines)| calmness(machine, lines))
        .collect()
}

/// Returns a key that sorts failed machines first, then those with details or a remark, then pending ones.
fn calmness(machine: &MachineStatus, lines: &[String]) -> (bool, bool, bool) {
    let sign = sign_of(machine.activity);
    let has_remark = machine.state.contains(';');
    (sign != BAD, lines.len() == 1 && !has_remark, sign != PENDING)
}

/// Returns the lines of the first machines, and one that counts the others.
pub(super) fn first_machines(status: &Status) -> Vec<String> {
    let mut machines = machines(status).into_iter();
    let mut lines = Vec::new();
    while lines.len() < MAX_LINES
        && let Some((_, own)) = machines.next()
    {
        lines.extend(own);
    }

    let signs = machines.map(|(machine, _)| sign(machine)).sorted().collect_vec();
    if !signs.is_empty() {
        let n_more = counted(signs.len() as u64, "more machine");
        let by_sign = signs
            .iter()
            .dedup_with_count()
            .map(|(n, sign)| format!("{n} {sign}"))
            .join(", ");
        lines.push(format!(
            "and {n_more} ({by_sign}); --watch lists all, and --json has every device"
        ));
    }
    lines
}

fn lines_of(machine: &MachineStatus, status: &Status) -> Vec<String> {
    let mut lines = vec![heading(machine, sign(machine)) + &totals(&machine.devices, status)];
    if let Some(network) = &machine.network
        && network.warning().is_some()
    {
        lines.push(format!("  {PENDING} {network}"));
    }
    let troubled = machine.devices.iter().filter(|device| is_troubled(device));
    lines.extend(troubled.flat_map(|device| device_lines(machine, device)));
    lines
}

fn sign(machine: &MachineStatus) -> char {
    match sign_of(machine.activity) {
        GOOD if machine.devices.iter().any(is_troubled) => PENDING,
        other => other,
    }
}

fn is_troubled(device: &DeviceStatus) -> bool {
    is_behind(device) || !device.slow_files.is_empty()
}

fn totals(devices: &[DeviceStatus], status: &Status) -> String {
    let hosts = devices.iter().filter(|device| !device.shard.is_empty());
    let Some(step) = hosts.clone().map(|device| device.step).min() else {
        return format!("  {}, no rank", counted(devices.len() as u64, "device"));
    };

    let work = if status.is_elastic {
        let images = hosts.clone().map(|device| device.shard.end - device.shard.start);
        counted(images.sum(), "image")
    } else {
        let ranks = hosts.clone().map(|device| device.ranks.len() as u64);
        counted(ranks.sum(), "rank")
    };
    let n_hosts = counted(hosts.count() as u64, "device");
    format!("  {work} on {n_hosts}, step {step}")
}
