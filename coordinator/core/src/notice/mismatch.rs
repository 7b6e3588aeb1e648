//! What an operator can do about a ruling or a rollback.

use m2t_common::Step;
use m2t_common::records::journal::{Ruling, RulingKind};

pub(super) fn advice(ruling: &Ruling) -> String {
    let (faulty, is_undecided) = match &ruling.kind {
        RulingKind::Fault { faulty, is_undecided } => (faulty, *is_undecided),
        RulingKind::Copies => return "training continues; copy the file again, and compare the rest of the data".to_owned(),
        RulingKind::Views => return "training continues; install the same build on all machines, and test them if it happens again".to_owned(),
        RulingKind::Mixed { .. } => return "the run's last bits depend on the placement".to_owned(),
        RulingKind::Misread => return "the step is computed again; unless the file was just changed, test that machine's storage and memory".to_owned(),
        RulingKind::LeftOut { .. } => return "to train with it all the same, start the coordinator with --set run.mixed_arithmetic=allow".to_owned(),
    };

    let mut clauses = Vec::new();
    if let Some(first) = faulty.first() {
        clauses.push(format!(
            "m2t readmit {} takes the device back",
            first.device.machine
        ));
    }
    if is_undecided {
        clauses
            .push("the run pauses: test the devices or add another machine, then run m2t resume".to_owned());
    }
    if ruling.report.is_open {
        let last = ruling.report.step.0.saturating_sub(1);
        clauses.push(format!(
            "m2t resume --from {last} accepts the steps instead of repeating them"
        ));
    }
    clauses.push("m2t resume --from STEP goes back to an earlier checkpoint".to_owned());
    clauses.join("; ")
}

/// `saved` is the step of the newest checkpoint that the run had.
pub(super) fn way_back(to: Step, saved: Step) -> String {
    if saved <= to {
        return String::new();
    }
    format!("; until they are repeated, m2t resume --from {saved} restores them")
}
