//! What must hold at any time. Each invariant has a mutation (see `mutations`) that only it catches.
//!
//! | invariant | what must hold |
//! | --- | --- |
//! | `assignments` | no assignment is older than the newest generation in the journal |
//! | `checkpoint_kept` | a checkpoint that a generation may start from stays on disk |
//! | `checkpoint_verified` | a checkpoint counts only after the shell has verified it |
//! | `committed` | the committed step is never below the newest checkpoint |
//! | `cut_off` | a machine that the others cannot reach joins no generation, except to save the only state |
//! | `damage_blamed` | a checkpoint that cannot be loaded is verified again, and no machine is set aside for it |
//! | `data_away` | while a group waits for data, the status says so |
//! | `deadlines` | early ticks do nothing, and a late one leaves no deadline in the past |
//! | `state_source` | the source of peer recovery takes part, and no survivor is ahead of it |
//! | `epochs_kept` | no checkpoint of `run.keep_every` gives way to a newer one |
//! | `exit` | no effect follows an `Exit` |
//! | `finished` | a finished run has its last step and a checkpoint of it |
//! | `generations` | generations increase by one |
//! | `given_weights` | a run that was given weights never starts from random ones |
//! | `healthy_kept` | a healthy checkpoint gives way only to a healthy one, and the last before a collapse to none |
//! | `journalled_first` | a placement is in the journal before it is sent |
//! | `ledger` | the ledger has no gap and no overlap |
//! | `metrics` | metrics ascend by step, without duplicates, and the journal names their gaps |
//! | `newest_state` | a generation starts from the newest checkpoint, or from a state that is no older |
//! | `no_step_lost` | no step is discarded that a device still keeps |
//! | `one_cycle` | unasked, a mismatch undoes at most one cycle, and no accepted step |
//! | `orders` | a command gets one reply, once its record is durable |
//! | `own_state` | no trainer or checkpoint of another run, or of other data, passes for this run's |
//! | `pause_bounded` | a pause that no operator asked for ends the run after `run.pause_limit`, and nothing ends it sooner |
//! | `paused` | a paused run trains only to save a state in memory |
//! | `quarantine` | a device that has computed wrongly joins no generation until it is readmitted |
//! | `ranks` | a placement hosts each rank once |
//! | `reload` | a core rebuilt from the journal knows what the running one knows |
//! | `result_kept` | a whole checkpoint is set aside only after a rollback of its generation, or a fault |
//! | `run_needed` | no run fails while enough healthy devices are connected |
//! | `schedule` | a generation has one schedule, and the ledger names the rates of every step |
//! | `set_aside` | a machine that was set aside joins no generation, except to save the only state |
//! | `sound_unblamed` | only a device that has computed wrongly is blamed for that |
//! | `spoilt_undone` | once a device is named, no state that it has spoilt in that cycle is a checkpoint or the result |
//! | `spool_kept` | no generation starts before a checkpoint that a restarted daemon has offered from its spool |
//! | `streams` | messages are sent only on open streams |
//! | `versions` | all steps are computed from the same versions of the objects |
//! | `whole_kept` | a checkpoint is deleted only when a newer one is found whole |
//! | `work_at_risk` | the status reports a state on one machine, and placement by speed leaves only minutes of work there |
//!
//! `world` also checks `progress` (a repaired run finishes, even if one machine cannot write), `silence` (replies come to an
//! end), `one_schedule` (no state in memory passes for one with other rates), `stop_ends` (a stop ends within a bound, in every phase)
//! and `idle_bounded` (with the default limits, every wait without a step ends within a bound).
//! On GPUs it checks `gpu_fault_survived` (steps follow dead ports or a frozen trainer) and `mildest_remedy` (no trainer restarts for
//! a short outage, no machine is left out if new trainers help, and no healthy one is blamed).
//! `timing` has the checks that need a clock.

mod assignments;
mod checkpoint_kept;
mod checkpoint_verified;
mod committed;
mod cut_off;
pub(crate) mod damage_blamed;
mod data_away;
mod deadlines;
mod epochs_kept;
mod exit;
mod finished;
mod generations;
mod given_weights;
mod healthy_kept;
mod journalled_first;
mod ledger;
mod metrics;
mod newest_state;
mod no_step_lost;
mod one_cycle;
mod orders;
mod own_state;
mod pause_bounded;
mod paused;
mod quarantine;
mod ranks;
mod reload;
mod result_kept;
mod run_needed;
mod schedule;
mod set_aside;
mod sound_unblamed;
mod spoilt_undone;
mod spool_kept;
mod state_source;
mod streams;
mod versions;
mod whole_kept;
mod work_at_risk;

use crate::observed::{Event, Observed};

/// Checks an event before it is added to what was observed.
type Check = fn(&Observed, &Event<'_>) -> Result<(), String>;

pub(crate) const ALL: [(&str, Check); 39] = [
    ("assignments", assignments::check),
    ("checkpoint_kept", checkpoint_kept::check),
    ("checkpoint_verified", checkpoint_verified::check),
    ("committed", committed::check),
    ("cut_off", cut_off::check),
    ("damage_blamed", damage_blamed::check),
    ("data_away", data_away::check),
    ("deadlines", deadlines::check),
    ("state_source", state_source::check),
    ("epochs_kept", epochs_kept::check),
    ("exit", exit::check),
    ("finished", finished::check),
    ("generations", generations::check),
    ("given_weights", given_weights::check),
    ("healthy_kept", healthy_kept::check),
    ("journalled_first", journalled_first::check),
    ("ledger", ledger::check),
    ("metrics", metrics::check),
    ("newest_state", newest_state::check),
    ("no_step_lost", no_step_lost::check),
    ("one_cycle", one_cycle::check),
    ("orders", orders::check),
    ("own_state", own_state::check),
    ("pause_bounded", pause_bounded::check),
    ("paused", paused::check),
    ("quarantine", quarantine::check),
    ("ranks", ranks::check),
    ("reload", reload::check),
    ("result_kept", result_kept::check),
    ("run_needed", run_needed::check),
    ("schedule", schedule::check),
    ("set_aside", set_aside::check),
    ("sound_unblamed", sound_unblamed::check),
    ("spoilt_undone", spoilt_undone::check),
    ("spool_kept", spool_kept::check),
    ("streams", streams::check),
    ("versions", versions::check),
    ("whole_kept", whole_kept::check),
    ("work_at_risk", work_at_risk::check),
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Violation {
    pub(crate) invariant: &'static str,
    pub(crate) what: String,
}

/// Returns the invariants that this event violates.
pub(crate) fn violated(seen: &Observed, event: &Event<'_>) -> Vec<Violation> {
    let look = |&(invariant, check): &(&'static str, Check)| {
        let what = check(seen, event).err()?;
        Some(Violation { invariant, what })
    };
    ALL.iter().filter_map(look).collect()
}

/// Fails with the description `what` unless the condition is true.
fn holds(is_so: bool, what: impl FnOnce() -> String) -> Result<(), String> {
    if is_so { Ok(()) } else { Err(what()) }
}
