//! The gRPC services. They translate between wire messages and the driver's commands.

use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use m2t_common::Step;
use m2t_common::machine_protocol::{FromMachine, ToMachine};
use m2t_common::operator_command::{CommandReply, OperatorCommand};
use m2t_common::status::Status as RunStatus;
use m2t_coordinator_core::{Input, StreamId};
use m2t_proto::{WireError, wire};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_stream::{Stream, StreamExt, wrappers::ReceiverStream};
use tonic::{Request, Response, Status, Streaming};

use crate::driver::DriverCommand;
use crate::run_history::RunHistory;

/// Messages that may wait for one daemon. A daemon that falls further behind is disconnected.
const OUTBOX: usize = 256;
const MIN_SEND_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) struct Service {
    queue: mpsc::Sender<DriverCommand>,
    published: watch::Receiver<RunStatus>,
    history: RunHistory,
    next_stream: AtomicU64,
}

impl Service {
    pub(crate) fn new(
        queue: mpsc::Sender<DriverCommand>,
        published: watch::Receiver<RunStatus>,
        history: RunHistory,
    ) -> Self {
        Self {
            queue,
            published,
            history,
            next_stream: AtomicU64::new(0),
        }
    }
}

#[tonic::async_trait]
impl wire::coordinator_server::Coordinator for Service {
    type AttachStream = Outgoing;

    async fn attach(
        &self,
        request: Request<Streaming<wire::FromMachine>>,
    ) -> Result<Response<Outgoing>, Status> {
        let stream = StreamId(self.next_stream.fetch_add(1, Ordering::Relaxed));
        let (outbox, messages) = mpsc::channel(OUTBOX);
        let (alive, gone) = oneshot::channel();
        let queue = self.queue.clone();
        queue
            .send(DriverCommand::Attached { stream, outbox })
            .await
            .map_err(|_| over())?;
        tokio::spawn(receive_messages(stream, request.into_inner(), queue, gone));
        Ok(Response::new(Outgoing {
            messages: ReceiverStream::new(messages),
            _alive: alive,
        }))
    }
}

#[tonic::async_trait]
impl wire::status_server::Status for Service {
    type WatchStream = ReceiverStream<Result<wire::RunStatus, Status>>;

    async fn get(&self, _: Request<wire::GetRequest>) -> Result<Response<wire::RunStatus>, Status> {
        let (answer, status) = oneshot::channel();
        self.queue
            .send(DriverCommand::Status(answer))
            .await
            .map_err(|_| over())?;
        let status = status.await.map_err(|_| over())?;
        Ok(Response::new(status.into()))
    }

    async fn watch(&self, _: Request<wire::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let (to_watcher, stream) = mpsc::channel(1);
        tokio::spawn(send_statuses(self.published.clone(), to_watcher));
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn losses(&self, _: Request<wire::LossesRequest>) -> Result<Response<wire::LossHistory>, Status> {
        let series = self.history.series(Step(0));
        Ok(Response::new(wire::LossHistory {
            steps: series.last,
            losses: series.values["loss"].clone(),
        }))
    }
}

#[tonic::async_trait]
impl wire::control_server::Control for Service {
    async fn pause(&self, _: Request<wire::PauseRequest>) -> Result<Response<wire::Accepted>, Status> {
        self.send_command(OperatorCommand::Pause).await
    }

    async fn resume(&self, _: Request<wire::ResumeRequest>) -> Result<Response<wire::Accepted>, Status> {
        self.send_command(OperatorCommand::Resume).await
    }

    async fn stop(&self, _: Request<wire::StopRequest>) -> Result<Response<wire::Accepted>, Status> {
        self.send_command(OperatorCommand::Stop).await
    }

    async fn drain(&self, request: Request<wire::DrainRequest>) -> Result<Response<wire::Accepted>, Status> {
        let machine = request.into_inner().machine;
        let machine = machine
            .parse()
            .map_err(|error| Status::invalid_argument(format!("DrainRequest.machine: {error}")))?;
        self.send_command(OperatorCommand::Drain(machine)).await
    }

    async fn readmit(
        &self,
        request: Request<wire::ReadmitRequest>,
    ) -> Result<Response<wire::Accepted>, Status> {
        let machine = request.into_inner().machine;
        let machine = machine
            .parse()
            .map_err(|error| Status::invalid_argument(format!("ReadmitRequest.machine: {error}")))?;
        self.send_command(OperatorCommand::Readmit(machine)).await
    }
}

impl Service {
    async fn send_command(&self, order: OperatorCommand) -> Result<Response<wire::Accepted>, Status> {
        let (answer, answered) = oneshot::channel();
        let command = DriverCommand::Control {
            command: order,
            answer,
        };
        self.queue.send(command).await.map_err(|_| over())?;
        match answered.await.map_err(|_| over())? {
            CommandReply::Accepted(accepted) => {
                let sentence = accepted.to_string();
                Ok(Response::new(wire::Accepted { sentence }))
            }
            CommandReply::Refused(refused) => Err(Status::failed_precondition(refused.to_string())),
        }
    }
}

/// Passes a daemon's messages to the driver until either side ends the stream.
async fn receive_messages(
    stream: StreamId,
    mut incoming: Streaming<wire::FromMachine>,
    queue: mpsc::Sender<DriverCommand>,
    mut gone: oneshot::Receiver<()>,
) {
    loop {
        let message = tokio::select! {
            message = incoming.next() => message,
            _ = &mut gone => None,
        };
        let Some(Ok(message)) = message else {
            break;
        };
        let command = match FromMachine::try_from(message) {
            Ok(message) => DriverCommand::Input(Input::Message { stream, message }),
            Err(error) => DriverCommand::Broken { stream, error },
        };
        if queue.send(command).await.is_err() {
            return;
        }
    }
    // The driver may have ended.
    let _ = queue
        .send(DriverCommand::Input(Input::StreamEnded { stream }))
        .await;
}

/// Sends the status now, on each change, and once more at the end of the run.
async fn send_statuses(
    mut published: watch::Receiver<RunStatus>,
    watcher: mpsc::Sender<Result<wire::RunStatus, Status>>,
) {
    loop {
        let status = published.borrow_and_update().clone();
        if watcher.send(Ok(status.into())).await.is_err() {
            return;
        }
        tokio::select! {
            changed = published.changed() => if changed.is_err() {
                return;
            },
            () = watcher.closed() => return,
        }
        tokio::time::sleep(MIN_SEND_INTERVAL).await;
    }
}

/// Messages to one daemon. Dropping this signals that the daemon or its connection is gone.
pub(crate) struct Outgoing {
    messages: ReceiverStream<Result<ToMachine, WireError>>,
    _alive: oneshot::Sender<()>,
}

impl Stream for Outgoing {
    type Item = Result<wire::ToMachine, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let next = Pin::new(&mut self.messages).poll_next(context);
        next.map(|message| message.map(|message| message.map(Into::into).map_err(|error| refused(&error))))
    }
}

fn refused(error: &WireError) -> Status {
    Status::invalid_argument(error.to_string())
}

fn over() -> Status {
    Status::unavailable("the coordinator is shutting down; the same command starts it again")
}
