//! How other tasks and threads reach the driver.

use m2t_common::protocol::machine::{RunOutcome, ToMachine};
use m2t_common::protocol::operator_command::{CommandReply, OperatorCommand};
use m2t_common::protocol::status::Status;
use m2t_coordinator_core::{Core, Input, StreamId};
use m2t_proto::WireError;
use tokio::sync::{mpsc, oneshot};

#[expect(clippy::large_enum_variant, reason = "nearly all commands are inputs")]
pub(crate) enum DriverCommand {
    /// A daemon opened a stream.
    Attached { stream: StreamId, outbox: Outbox },
    /// A stream carried a message that could not be decoded.
    Broken { stream: StreamId, error: WireError },
    /// An input for the core.
    Input(Input),
    /// A command of an operator, who waits for the reply.
    Control(OperatorCommand, oneshot::Sender<CommandReply>),
    /// Somebody waits for the current status.
    Status(oneshot::Sender<Status>),
    /// Somebody wants to know something of the core.
    Ask(Box<dyn FnOnce(&Core) + Send>),
    /// The run is over, and everything is written.
    Written(RunOutcome),
}

/// Queue of messages to one daemon. An error ends its stream, and so does dropping it, after the last message.
pub(crate) type Outbox = mpsc::Sender<Result<ToMachine, WireError>>;

/// The driver's queue, for other tasks and threads.
#[derive(Clone)]
pub(crate) struct DriverHandle(pub(crate) mpsc::WeakSender<DriverCommand>);

#[derive(Debug, thiserror::Error)]
#[error("the coordinator is shutting down; the same command starts it again")]
pub(crate) struct ShuttingDown;

impl From<Input> for DriverCommand {
    fn from(input: Input) -> Self {
        Self::Input(input)
    }
}

impl DriverHandle {
    pub(crate) async fn send(&self, command: impl Into<DriverCommand>) -> Result<(), ShuttingDown> {
        let queue = self.0.upgrade().ok_or(ShuttingDown)?;
        queue.send(command.into()).await.map_err(|_| ShuttingDown)
    }

    /// Sends the result of a thread that may block, unless the driver has ended.
    pub(crate) fn report(&self, command: impl Into<DriverCommand>) {
        if let Some(queue) = self.0.upgrade() {
            let _ = queue.blocking_send(command.into());
        }
    }

    pub(crate) async fn status(&self) -> Result<Status, ShuttingDown> {
        let (answer, status) = oneshot::channel();
        self.send(DriverCommand::Status(answer)).await?;
        status.await.map_err(|_| ShuttingDown)
    }

    pub(crate) async fn ask<T: Send + 'static>(
        &self,
        question: impl FnOnce(&Core) -> T + Send + 'static,
    ) -> Result<T, ShuttingDown> {
        let (answer, answered) = oneshot::channel();
        // Whoever asked may be gone.
        let look = move |core: &Core| drop(answer.send(question(core)));
        self.send(DriverCommand::Ask(Box::new(look))).await?;
        answered.await.map_err(|_| ShuttingDown)
    }

    pub(crate) async fn control(&self, command: OperatorCommand) -> Result<CommandReply, ShuttingDown> {
        let (answer, reply) = oneshot::channel();
        self.send(DriverCommand::Control(command, answer)).await?;
        reply.await.map_err(|_| ShuttingDown)
    }
}
