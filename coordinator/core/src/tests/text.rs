//! Effects, records and messages as the short texts that tests compare.

use super::*;

pub(super) fn show(effect: &Effect) -> Option<String> {
    Some(match effect {
        Effect::Notify { .. } | Effect::Persist(JournalRecord::Roster(_)) => return None,
        Effect::Persist(record) => format!("persist {}", show_record(record)),
        Effect::Send { stream, message } => format!("to {}: {}", stream.0, show_message(message)),
        Effect::Close { stream } => format!("close {}", stream.0),
        Effect::WriteMetrics(step) => format!("metrics {}", step.report.step),
        Effect::WriteSamples(line) => format!(
            "samples {} of {} ranks",
            line.step,
            line.ranks.iter().flatten().count()
        ),
        Effect::WriteEvaluation(line) => format!("evaluated {}", line.step),
        Effect::TruncateAfter { after } => format!("truncate after {after}"),
        Effect::VerifyCheckpoint(report) => format!("verify {}", report.step),
        Effect::ImportWeights(weights) => format!("import {}", weights.source),
        Effect::DeleteCheckpoint(name) => format!("delete {}", name.step()),
        Effect::SetAsideCheckpoint(name) | Effect::SetAsideLate { name, .. } => {
            format!("set aside {}", name.step())
        }
        Effect::UndoAfter { after } => format!("undo after {after}"),
        Effect::Restore { after, .. } => format!("restore after {after}"),
        Effect::Reply { .. } => "answer".into(),
        Effect::Exit(outcome) => format!("exit {outcome:?}"),
        Effect::GiveUp(outcome) => format!("give up {outcome:?}"),
    })
}

pub(super) fn show_record(record: &JournalRecord) -> String {
    match record {
        JournalRecord::Run { recipe } => format!("run {}", recipe.name),
        JournalRecord::InitialWeights(weights) => format!("weights {}", weights.source),
        JournalRecord::Data(info) => format!("data {}", info.n_samples),
        JournalRecord::InstructionSet { name } => format!("instruction set {name}"),
        JournalRecord::Libtorch { build } => format!("libtorch {build}"),
        JournalRecord::Generation {
            generation,
            placement,
            start_from,
            ..
        } => {
            let start = match start_from {
                StateSource::Peer {
                    device,
                    step,
                    desynced,
                } if desynced.is_empty() => format!("{step} of {device}"),
                StateSource::Peer {
                    device,
                    step,
                    desynced,
                } => format!("{step} of {device}, not of {}", show_devices(desynced)),
                other => other.step().to_string(),
            };
            format!(
                "generation {generation} from {start}: {}",
                show_placement(placement)
            )
        }
        JournalRecord::Checkpoint(report) => format!("checkpoint {}", report.step),
        JournalRecord::CheckpointDropped { name, why } => format!("dropped {} {why:?}", name.step()),
        JournalRecord::Versions(versions) => format!("versions {}", versions.etags),
        JournalRecord::WriterFailed { machine } => format!("writer failed {machine}"),
        JournalRecord::Spooled => "spooled".into(),
        JournalRecord::Ended => "ended".into(),
        JournalRecord::Committed { upto } => format!("committed {upto}"),
        JournalRecord::Skipped { step } => format!("skipped {step}"),
        JournalRecord::Unlogged(gap) => format!("unlogged {gap}"),
        JournalRecord::Replaced(file) => format!("replaced {}", file.sample.0),
        JournalRecord::Roster(change) => format!("{change:?}"),
        JournalRecord::SetAside { machine, .. } => format!("set aside {machine}"),
        JournalRecord::Readmitted { machine } => format!("readmitted {machine}"),
        JournalRecord::StatesAgreed { step } => format!("agreed {step}"),
        JournalRecord::StatesDiffered { step, devices } => format!("differ {step} {}", show_devices(devices)),
        JournalRecord::NoMajority { step } => format!("no majority {step}"),
        JournalRecord::Verified { step, .. } => format!("verified {step}"),
        JournalRecord::Ruled(ruling) => {
            format!("mismatch {}, good {}", ruling.report.step, ruling.report.counts)
        }
        JournalRecord::Outdated { device } => format!("outdated {device}"),
        JournalRecord::Deadline { .. } | JournalRecord::DeadlineRemoved => "deadline".to_owned(),
        JournalRecord::Elastic => "elastic".to_owned(),
        JournalRecord::Speeds { .. } => "speeds".to_owned(),
        JournalRecord::WentBack { to, .. } => format!("back to {to}"),
        JournalRecord::Restored { .. } => "restored".into(),
        JournalRecord::ResumedFrom { step } => format!("resumed from {step}"),
        JournalRecord::Acquitted { device } => format!("acquitted {device}"),
        JournalRecord::Renewed => "renewed".into(),
        JournalRecord::Extended { from, .. } => format!("extended {from}"),
        JournalRecord::Chained { .. } | JournalRecord::Sealed { .. } => {
            panic!("only the shell writes digests")
        }
        JournalRecord::Paused | JournalRecord::PausedBy { .. } => "paused".into(),
        JournalRecord::Resumed => "resumed".into(),
        JournalRecord::Rebuilt { .. } => "rebuilt".to_owned(),
        JournalRecord::Branched(_) => "branched".to_owned(),
        JournalRecord::StartCopied => "start copied".to_owned(),
        JournalRecord::Finished { step, state_digest } => format!("finished {step} {state_digest}"),
    }
}

fn show_devices(devices: &BTreeSet<DeviceId>) -> String {
    devices
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(" ")
}

pub(super) fn show_placement(placement: &Placement) -> String {
    let one = |placed: &m2t_common::DevicePlacement| {
        let ranks: Vec<String> = placed.ranks.iter().map(ToString::to_string).collect();
        format!("{}={}", placed.device, ranks.join(","))
    };
    placement.devices.iter().map(one).collect::<Vec<_>>().join(" ")
}

pub(super) fn show_message(message: &ToMachine) -> String {
    match message {
        ToMachine::Welcome(_) => "welcome".into(),
        ToMachine::Assign(assignment) => match &assignment.work {
            Work::Idle => format!("idle {}", assignment.generation),
            Work::StandBy => format!("stand by {}", assignment.generation),
            Work::Quiesce { .. } => format!("quiesce {}", assignment.generation),
            Work::Train(group) => {
                let meet = if group.rendezvous.is_some() {
                    " with rendezvous"
                } else {
                    ""
                };
                let boundary = match group.stop_request {
                    StopRequest::Continue => "",
                    StopRequest::Quiesce => " then quiesce",
                    StopRequest::Stop => " then stop",
                };
                format!("train {}{meet}{boundary}", assignment.generation)
            }
        },
        ToMachine::Survey { topic, .. } => format!("survey {topic:?}"),
        ToMachine::Probe(probe) => {
            let peers: Vec<&str> = probe.peers.iter().map(|peer| peer.machine.as_str()).collect();
            format!("probe {}", peers.join(" "))
        }
        ToMachine::ReachedAt { address } => format!("reached at {address}"),
        ToMachine::Recorded { upto } => format!("recorded {upto}"),
        ToMachine::Refuse { reason } => format!("refuse: {reason}"),
        ToMachine::Dismiss(outcome) => format!("dismiss {outcome:?}"),
    }
}
