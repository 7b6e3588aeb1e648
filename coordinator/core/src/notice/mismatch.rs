//! The words for a step whose two results differ.

use m2t_common::journal::Ruling;
use m2t_common::verification::Mismatch;
use m2t_common::{Step, some_of};

pub(super) fn warning(mismatch: &Mismatch) -> String {
    let suspects = some_of(mismatch.suspects());
    format!(
        "{mismatch}; this points to {suspects}, but training continues; test the hardware if it happens again"
    )
}

pub(super) fn ruling(ruling: &Ruling, resume_from: Step) -> String {
    let Ruling { mismatch, good, .. } = ruling;
    let mut clauses = vec![mismatch.to_string()];
    if let Some(first) = ruling.faulty.first() {
        let faulty = some_of(ruling.faulty.iter());
        let machine = &first.device.machine;
        clauses.push(format!(
            "a third shows that device {faulty} computes wrongly, which is in quarantine until you run m2t readmit {machine}"
        ));
    }
    if !mismatch.undecided.is_empty() {
        clauses.push(format!(
            "m2t cannot tell which of {} is right, so the run is paused; test them or add a device, then run m2t resume",
            some_of(mismatch.undecided.iter())
        ));
    }
    clauses.push(if ruling.undoes_steps() {
        format!("the steps after {good} may be spoilt, so the run goes back to step {resume_from}")
    } else {
        "the step was discarded, and no earlier one is spoilt".to_owned()
    });
    clauses.join("; ")
}
