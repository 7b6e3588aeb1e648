//! The machines that a run lacks, for the first lines of its status.

use m2t_common::protocol::status::{LostMachine, PhaseName, Status};
use m2t_common::{Timestamp, counted, span};

use super::{BAD, PENDING, sign_of, utc};

/// Lost machines that each have a line.
const MAX_LISTED: usize = 4;

/// Says how many machines can train, and what the lack of the others costs. Returns `None` if all can.
pub(super) fn shortfall(status: &Status) -> Option<String> {
    let attached = status.machines.iter();
    let n_able = attached
        .filter(|machine| sign_of(machine.activity) != BAD)
        .count();
    let n_machines = status.machines.len() + status.lost_machines.len();
    if n_able == n_machines {
        return None;
    }

    let have_all_left = status.lost_machines.iter().all(|machine| machine.has_left);
    let sign = if have_all_left && n_able == status.machines.len() {
        PENDING
    } else {
        BAD
    };

    // During a regroup, the share is still that of the group which has ended.
    let is_current = status.phase != PhaseName::Regrouping;
    let cost = match status.speed_share.filter(|_| is_current) {
        None => String::new(),
        Some(1.0..) => ", at full speed".to_owned(),
        Some(share) => format!(", at about {:.0} % of full speed", 100.0 * share),
    };
    Some(format!(
        "{sign} {n_able} of {}{cost}",
        counted(n_machines as u64, "machine")
    ))
}

/// Returns a line for each of the machines that were lost last, and what to do about them.
pub(super) fn lost_machines(status: &Status) -> Vec<String> {
    let mut machines = Vec::from_iter(&status.lost_machines);
    machines.sort_by_key(|machine| std::cmp::Reverse(machine.at));
    let (listed, others) = machines.split_at(machines.len().min(MAX_LISTED));

    let mut lines = Vec::from_iter(listed.iter().map(|machine| line(machine, status.at)));
    if !others.is_empty() {
        let names = Vec::from_iter(others.iter().map(|machine| machine.name.as_str()));
        lines.push(format!("also {}", names.join(", ")));
    }
    if let Some(first) = listed.first() {
        lines.push(format!(
            "restart its worker, or if it will not return, run: m2t dismiss {}",
            first.name
        ));
    }
    lines
}

fn line(machine: &LostMachine, now: Timestamp) -> String {
    let sign = if machine.has_left { PENDING } else { BAD };
    let at = utc(machine.at.0);
    format!(
        "{sign} {}, {} ago ({} {:02}:{:02} UTC): {}",
        machine.name,
        span(now.since(machine.at)),
        at.date(),
        at.hour(),
        at.minute(),
        machine.cause
    )
}
