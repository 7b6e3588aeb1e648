//! A trainer process: its stage, what it was sent, and its deadlines.

use std::time::Duration;

use m2t_common::protocol::machine::{GroupSpec, StopRequest};
use m2t_common::protocol::report::DeviceEvent;
use m2t_common::protocol::trainer::ToTrainer;
use m2t_common::{Generation, Step, Timestamp};

use super::{Effect, Level, Output, TrainerKey};

/// Time that a trainer has to exit before it is killed. A healthy trainer needs milliseconds; only a hung or
/// suspended one uses it up.
pub(super) const KILL_GRACE: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Process {
    pub(super) key: TrainerKey,
    /// Its newest generation; 0 before the first.
    pub(super) generation: Generation,
    pub(super) stage: Stage,
    /// When it must have exited, after its connection was closed. `None` again once SIGKILL was sent.
    pub(super) kill_at: Option<Timestamp>,
    /// Further time to leave its group. Zero unless it has reported that its abort waits, perhaps for a neighbour that hangs.
    pub(super) abort_time: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// Loading the data index, before standby.
    Preparing,
    /// In no group. Its generation is older than the machine's.
    Standby,
    /// Was sent the start of its generation.
    InGroup(Requests),
    /// Was asked to leave its group by `until`, which is `within` after the request or its last progress.
    Quiescing { until: Timestamp, within: Duration },
    /// Left its group, and keeps its state for the next one. `None` if it left before it had a whole state.
    Quiesced { state: Option<Step> },
    /// Stopped, finished or failed; the process exits by itself.
    Done,
    /// Was asked to exit.
    Ending,
    /// Was killed, because it did not leave its group within this time.
    Hung { within: Duration },
}

/// What a process was sent in a generation after its start. Requests only become stronger, so a repeated or
/// late assignment revokes nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Requests {
    has_joined: bool,
    stop_request: StopRequest,
}

impl Stage {
    pub(super) fn is_in_group(self) -> bool {
        matches!(self, Self::InGroup(_) | Self::Quiescing { .. })
    }

    /// Whether the daemon ends the process, and no longer listens to it.
    pub(super) fn is_ending(self) -> bool {
        matches!(self, Self::Ending | Self::Hung { .. })
    }

    /// Returns the stage after an event of the process; `None` if the event does not fit this stage.
    pub(super) fn after(self, event: &DeviceEvent, now: Timestamp) -> Option<Self> {
        // The arms depend on their order: only the first two accept an event of a process that is in no group.
        Some(match (self, event) {
            (Self::Preparing, DeviceEvent::Standby) => Self::Standby,
            // Checkpoints are written in the background and may complete after the process left its group.
            (
                Self::Quiesced { .. } | Self::Standby,
                DeviceEvent::Checkpointed(_) | DeviceEvent::CheckpointFailed { .. },
            ) => self,
            _ if !self.is_in_group() => return None,
            (_, DeviceEvent::Quiesced { step, .. }) => Self::Quiesced { state: Some(*step) },
            // A device that left before it had a whole state says that it is on standby.
            (_, DeviceEvent::Standby) => Self::Quiesced { state: None },
            (_, DeviceEvent::Stopped { .. } | DeviceEvent::Finished { .. }) => Self::Done,
            (Self::Quiescing { until, within }, DeviceEvent::Progress) => Self::Quiescing {
                until: until.max(now.after(within)),
                within,
            },
            _ => self,
        })
    }
}

impl Process {
    pub(super) fn new(key: TrainerKey, generation: Generation, stage: Stage) -> Self {
        Self {
            key,
            generation,
            stage,
            kill_at: None,
            abort_time: Duration::ZERO,
        }
    }

    /// Sends what the process has not received yet. After a quiesce request, it needs nothing more.
    pub(super) fn catch_up(&mut self, group: &GroupSpec, out: &mut Output) {
        let Stage::InGroup(sent) = &mut self.stage else {
            return;
        };

        let mut send = |line| out.push(Effect::SendToTrainer(self.key, line));
        if !sent.has_joined
            && let Some(rendezvous) = group.rendezvous.clone()
        {
            sent.has_joined = true;
            send(ToTrainer::Join {
                generation: self.generation,
                rendezvous,
            });
        }
        if group.stop_request > sent.stop_request {
            sent.stop_request = group.stop_request;
            send(ToTrainer::RequestStop {
                generation: self.generation,
                stop_request: group.stop_request,
            });
        }
    }

    /// Frees the device for another generation. Asks a process in a group once to leave it; later calls can only
    /// shorten the deadline. Ends a process that is done.
    pub(super) fn vacate(&mut self, within: Duration, out: &mut Output) {
        let generation = self.generation;
        let until = out.now.after(within);
        match self.stage {
            Stage::InGroup(_) => out.push(Effect::SendToTrainer(self.key, ToTrainer::Quiesce { generation })),
            Stage::Quiescing { until: before, .. } if until < before => {}
            Stage::Done => return self.end(out),
            _ => return,
        }
        self.stage = Stage::Quiescing { until, within };
    }

    /// Gives the trainer [`KILL_GRACE`] to exit after its connection was closed.
    pub(super) fn link_closed(&mut self, now: Timestamp) {
        if !self.stage.is_ending() {
            self.kill_at = Some(now.after(KILL_GRACE));
        }
    }

    pub(super) fn end(&mut self, out: &mut Output) {
        if !self.stage.is_ending() {
            out.push(Effect::End(self.key));
            self.link_closed(out.now);
            self.stage = Stage::Ending;
        }
    }

    pub(super) fn deadline(&self) -> Option<Timestamp> {
        let to_leave = match self.stage {
            Stage::Quiescing { until, .. } => Some(until.after(self.abort_time)),
            _ => None,
        };
        to_leave.into_iter().chain(self.kill_at).min()
    }

    pub(super) fn kill_if_overdue(&mut self, out: &mut Output) {
        let why = match self.stage {
            Stage::Quiescing { until, within } if until.after(self.abort_time) <= out.now => {
                let within = within + self.abort_time;
                self.stage = Stage::Hung { within };
                format!("it did not answer within {} s", within.as_secs_f64())
            }
            _ if out.is_due(self.kill_at) => "it did not exit when asked".to_owned(),
            _ => return,
        };

        let device = self.key.device;
        let generation = self.generation;
        let text = format!("killed the trainer of device {device} (generation {generation}): {why}");
        out.log(Level::Warning, text);
        out.push(Effect::Kill(self.key));
        self.kill_at = None;
    }
}
