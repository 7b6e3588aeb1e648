//! The daemon's stream to the coordinator, which is opened again whenever it ends.
//!
//! This module forwards messages in both directions; the supervisor interprets them.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use m2t_common::protocol::access::Role;
use m2t_common::protocol::machine::{FromMachine, RunOutcome, ToMachine};
use m2t_common::recipe::random::RandomStream;
use m2t_common::{Backoff, error_chain, span};
use m2t_coordinator_client::{Channel, ConnectError, CoordinatorAddress, CoordinatorEndpoint};
use m2t_machine::task::{NoteWatch, Task};
use m2t_proto::placements::KeptPlacement;
use m2t_proto::{WireError, wire};
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;
use wire::coordinator_client::CoordinatorClient;

use super::{DaemonEvent, Events, Outgoing, Tenure};
use crate::supervisor::Input;

/// Shortest and longest delay before a reconnection. Each delay is drawn at random between half of its value
/// and the whole value, so that the machines of a cluster do not all reconnect at once. The longest is well
/// below the heartbeat timeout (3 s), because a restarted coordinator waits for its machines only for about
/// two such timeouts.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
/// Interval at which an unchanged reason for waiting is logged again.
const REPEAT_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// The same for a daemon that stays, and may wait for days between two runs.
const IDLE_LOG_INTERVAL: Duration = Duration::from_secs(600);

/// Time for task 0 of a launcher to list the images and download weights.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3600);

/// Time to learn from the output folder how the run ended.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// Messages between the daemon and the network.
const MAX_MESSAGES_AHEAD: usize = 64;

#[derive(Debug, thiserror::Error)]
enum LinkError {
    #[error(transparent)]
    Contact(#[from] ConnectError),
    #[error("{0}")]
    Denied(String),
    #[error("the connection to the coordinator was lost")]
    Broken,
    #[error("the coordinator closed the stream")]
    Closed,
    #[error("its message is invalid, perhaps because it runs another version")]
    Malformed(#[source] WireError),
}

impl From<tonic::Status> for LinkError {
    fn from(status: tonic::Status) -> Self {
        if matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied) {
            return Self::Denied(status.message().to_owned());
        }
        tracing::debug!("the stream of the coordinator broke: {status}");
        Self::Broken
    }
}

#[derive(Debug)]
enum StreamProgress {
    Nothing,
    Something,
    /// A dismissal or refusal came on this connection, so the daemon does not reconnect.
    Farewell(Box<Channel>),
}

/// Keeps a stream to the coordinator open until the coordinator dismisses or refuses the machine. `seed`
/// determines the random part of the delays. Returns the connection on which the coordinator did so.
///
/// If the daemon is rejected before the coordinator has ever admitted it, its token is wrong and the daemon
/// exits with the reason. After that, the daemon keeps retrying, because its machine may be training and the
/// token file may be renewed. So does a daemon that stays, which a stranger's coordinator must not be able to end.
pub async fn maintain(
    coordinator: CoordinatorEndpoint,
    seed: u64,
    events: Events,
    tenure: Tenure,
    join_timeout: Option<Duration>,
) -> Option<Channel> {
    let began = Instant::now();
    let mut jitter = RandomStream::new("reconnection jitter", &[seed]);
    let mut backoff = BACKOFF;
    let mut said: Option<(String, Instant)> = None;
    let mut was_let_in = false;
    let mut run = WelcomedRun::default();
    let mut leader = Task::of_environment().map(|task| LeaderWatch::new(task, &coordinator));

    loop {
        let mut heard = StreamProgress::Nothing;
        let Err(error) = attach(&coordinator, &events, &mut run, &mut heard).await;
        events.send(Input::Disconnected);
        if events.0.is_closed() {
            return None;
        }

        match heard {
            StreamProgress::Farewell(channel) => return Some(*channel),
            StreamProgress::Something => {
                was_let_in = true;
                backoff = BACKOFF;
                said = None;
            }
            StreamProgress::Nothing => {}
        }

        let outcome = match &error {
            LinkError::Contact(ConnectError::Finished) => Some(RunOutcome::Finished),
            // The dismissal may be lost.
            LinkError::Contact(_) => run.outcome().await,
            _ => None,
        };
        if let Some(outcome) = outcome {
            events.send(Input::Message(ToMachine::Dismiss(outcome)));
            return None;
        }

        let reason = error_chain(&error);
        let is_refusal = match &error {
            LinkError::Contact(error) => error.is_refusal(),
            other => matches!(other, LinkError::Denied(_)),
        };
        if is_refusal && !was_let_in && tenure == Tenure::OneRun {
            let reason = format!("the coordinator at {coordinator}: {reason}");
            events.send(Input::Message(ToMachine::Refuse { reason }));
            return None;
        }

        // A machine that has joined may be training, and is dismissed by the coordinator.
        let overdue = join_timeout
            .filter(|limit| began.elapsed() >= *limit)
            .map(|limit| {
                let limit = span(limit);
                format!(
                    "no coordinator at {coordinator} has answered within {limit} (--join-timeout): {reason}"
                )
            });
        if !was_let_in && let Some(ending) = overdue.or_else(|| leader.as_mut()?.ending()) {
            events.send(Input::Message(ToMachine::Refuse { reason: ending }));
            return None;
        }

        let is_idle = tenure == Tenure::RunAfterRun && !was_let_in;
        let interval = if is_idle {
            IDLE_LOG_INTERVAL
        } else {
            REPEAT_LOG_INTERVAL
        };
        let is_news = said
            .as_ref()
            .is_none_or(|(last, at)| *last != reason || at.elapsed() >= interval);
        if is_news {
            tracing::warn!("waiting for the coordinator at {coordinator}: {reason}");
            said = Some((reason, Instant::now()));
        }

        let pause = backoff.next_pause().mul_f64(jitter.uniform(0.5, 1.0));
        tokio::time::sleep(pause).await;
    }
}

/// Reads kept reports only as fast as the coordinator takes them, so that they never fill the memory.
fn in_order(mut outbox: mpsc::UnboundedReceiver<Outgoing>) -> ReceiverStream<FromMachine> {
    let (sender, messages) = mpsc::channel(MAX_MESSAGES_AHEAD);
    tokio::spawn(async move {
        while let Some(outgoing) = outbox.recv().await {
            for message in outgoing {
                // Fails if the stream has ended.
                if sender.send(message).await.is_err() {
                    return;
                }
            }
        }
    });
    ReceiverStream::new(messages)
}

/// Ends the wait of a launcher's task for task 0, which runs the coordinator and is not started again.
struct LeaderWatch {
    notes: NoteWatch,
    /// `None` if the tasks share the output folder, where task 0 leaves its note.
    deadline: Option<Instant>,
}

impl LeaderWatch {
    fn new(task: Task, coordinator: &CoordinatorEndpoint) -> Self {
        Self {
            notes: NoteWatch::new(task),
            deadline: (!coordinator.is_named_by_folder()).then(|| Instant::now() + LEADER_TIMEOUT),
        }
    }

    fn ending(&mut self) -> Option<String> {
        let now = Instant::now();
        if self.deadline.is_some_and(|deadline| deadline <= now) {
            return Some("task 0 has not started the coordinator within an hour; see its log".to_owned());
        }
        self.notes.ending_of(0, now)
    }
}

/// The run in which the coordinator welcomed this machine. Its output folder says how the run ended.
#[derive(Default)]
struct WelcomedRun {
    output: PathBuf,
    /// The text by which the folder is recognised.
    probe: String,
    /// A file server that is away can block it for long.
    reading: Option<JoinHandle<Option<RunOutcome>>>,
}

impl WelcomedRun {
    /// Returns how the run ended, if the output folder says so within [`READ_TIMEOUT`].
    async fn outcome(&mut self) -> Option<RunOutcome> {
        let output = self.output.clone();
        let probe = self.probe.clone();
        let read = move || {
            if !super::spool::is_shared(&output, &probe) {
                return None;
            }
            CoordinatorAddress::OfRun(output).outcome()
        };

        // A read that outlasted the last call is awaited again, so that blocked threads do not pile up.
        let reading = self.reading.get_or_insert_with(|| spawn_blocking(read));
        let read = tokio::time::timeout(READ_TIMEOUT, reading).await.ok()?;
        self.reading = None;
        read.ok().flatten()
    }
}

/// Runs one stream until it ends, and returns why it did. Sets `heard` to what the coordinator sent on it, and `run`
/// when the coordinator welcomes this machine.
async fn attach(
    coordinator: &CoordinatorEndpoint,
    events: &Events,
    run: &mut WelcomedRun,
    heard: &mut StreamProgress,
) -> Result<std::convert::Infallible, LinkError> {
    let connection = coordinator.connect(&[Role::Worker]).await?;
    let mut client = CoordinatorClient::new(connection.channel.clone());
    let address = connection.local;

    let (outbox, messages) = mpsc::unbounded_channel();
    // Must precede the call: the coordinator may wait for the first message before it answers.
    let _ = events.0.send(DaemonEvent::Up { address, outbox });
    let messages = in_order(messages).map(wire::FromMachine::from);
    let mut said = client.attach(KeptPlacement::offer(messages)).await?.into_inner();

    tokio::spawn(super::token::renew(
        coordinator.clone(),
        connection.channel.clone(),
    ));

    let mut placement = KeptPlacement::default();
    while let Some(message) = said.message().await? {
        let mut message = ToMachine::try_from(message).map_err(LinkError::Malformed)?;
        placement.complete(&mut message).map_err(LinkError::Malformed)?;
        if let ToMachine::Welcome(welcome) = &message {
            run.output.clone_from(&welcome.output);
            run.probe.clone_from(&welcome.probe);
        }

        match message {
            // A coordinator that still writes its last lines says so again, which must not shorten the pauses.
            ToMachine::Dismiss(RunOutcome::Interrupted) => {}
            ToMachine::Refuse { .. } | ToMachine::Dismiss(_) => {
                *heard = StreamProgress::Farewell(Box::new(connection.channel.clone()));
            }
            _ => *heard = StreamProgress::Something,
        }
        events.send(Input::Message(message));
    }
    Err(LinkError::Closed)
}
