//! Serves a run over gRPC and on the page, and sends the last messages when it ends.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context;
use m2t_common::protocol::access::Permission::{Control, Join, Watch};
use m2t_common::protocol::machine::RunOutcome;
use m2t_coordinator_core::{DiskState, Input};
use m2t_proto::wire::checkpoints_server::CheckpointsServer;
use m2t_proto::wire::control_server::ControlServer;
use m2t_proto::wire::coordinator_server::CoordinatorServer;
use m2t_proto::wire::status_server::StatusServer;
use m2t_proto::{TRANSFER_FRAME_BYTES, TRANSFER_WINDOW_BYTES};
use m2t_run_files::checkpoints::PIECE_BYTES;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tonic::transport::Server;

use crate::driver::{Links, drive, survey_of};
use crate::driver_handle::DriverHandle;
use crate::page::Page;
use crate::run_history::RunHistory;
use crate::transfers::Transfers;
use crate::{Listeners, PreparedRun, ServedRun, acceptor};

/// Capacity of the driver's queue. Senders wait while it is full.
const QUEUE: usize = 1024;
/// Limit for a daemon's message. The largest one reports the samples of a step.
const MAX_MESSAGE_BYTES: usize = 4 << 20;
/// Limit for requests of operators, whose longest field is a machine name.
const MAX_REQUEST: usize = 16 << 10;
const MAX_HEADER_BYTES: u32 = 16 << 10;
/// Concurrent calls on one connection.
const MAX_STREAMS: u32 = 16;
/// Interval of pings on an idle connection, and the time limit for their answer.
const KEEP_ALIVE: (Duration, Duration) = (Duration::from_secs(30), Duration::from_secs(20));
/// Time limit for sending the last messages.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

/// Serves a run until it ends and everything is written. A message on `stop` is a stop request.
pub async fn serve(
    prepared: PreparedRun,
    listeners: Listeners,
    mut stop: mpsc::Receiver<()>,
) -> anyhow::Result<RunOutcome> {
    let address = listeners.grpc.local_addr();
    let address = address.context("could not read the listening address")?;

    // Handles are weak, so the driver ends with this function at the latest.
    let (queue, commands) = mpsc::channel(QUEUE);
    let handle = DriverHandle(queue.downgrade());
    let (first_status, history) = match &prepared {
        PreparedRun::Opened(run) => (run.core.status(), run.history.clone()),
        PreparedRun::Undecided(run) => {
            let history = RunHistory::new(prepared.folder(), &DiskState::default());
            (survey_of(run).status(), history)
        }
    };
    let (status, published) = watch::channel(first_status);
    let run = Arc::new(ServedRun {
        driver: handle.clone(),
        published,
        history,
        security: prepared.security().cloned(),
        refusals: Mutex::default(),
        grpc_port: address.port(),
    });

    if let Some(security) = &run.security {
        tokio::spawn(Arc::clone(security).renew_periodically());
    }
    // Must come before the driver starts to append to the files that the backfill reads.
    run.history.start_backfill();
    let page = listeners.page.map(|page| Page::serve(page, &run)).transpose()?;

    let transfers = Transfers::new(prepared.folder(), prepared.probe().to_owned(), handle.clone());
    let links = Links {
        handle: handle.clone(),
        status,
        history: run.history.clone(),
        recipe: Arc::clone(&transfers.recipe),
    };

    let request = if prepared.is_service() {
        Input::Interrupt
    } else {
        Input::Stop
    };
    let driver = std::thread::Builder::new().name("driver".to_owned());
    let driver = driver
        .spawn(move || drive(prepared, links, commands))
        .context("could not start a thread")?;
    let driven = tokio::task::spawn_blocking(move || {
        let outcome = driver.join();
        outcome.unwrap_or_else(|_| anyhow::bail!("the driver panicked; its message is above"))
    });

    tokio::spawn(async move {
        if stop.recv().await.is_some() {
            // The driver may have ended.
            let _ = handle.send(request).await;
        }
    });

    // The queue closes when the driver ends, also by a panic.
    let hurry = async {
        queue.closed().await;
        tokio::time::sleep(SHUTDOWN_TIMEOUT).await;
    };
    tokio::select! {
        served = serve_grpc(run, transfers, listeners.grpc, queue.closed()) => served?,
        () = hurry => {}
    }
    drop(queue);

    let joined = driven.await;

    if let Some(page) = page {
        // After an interruption or a crash the run needs a coordinator, and an alert is right if none follows.
        if matches!(joined, Ok(Ok(outcome)) if outcome != RunOutcome::Interrupted) {
            page.await_last_scrape().await;
        }
        page.end().await;
    }

    joined.context("could not wait for the driver")?
}

async fn serve_grpc(
    run: Arc<ServedRun>,
    transfers: Transfers,
    listener: TcpListener,
    over: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let tls = run.security.as_ref().map(|security| security.acceptor("h2"));

    let (health, health_service) = tonic_health::server::health_reporter();
    health.set_serving::<CoordinatorServer<ServedRun>>().await;
    health.set_serving::<CheckpointsServer<Transfers>>().await;
    health.set_serving::<StatusServer<ServedRun>>().await;
    health.set_serving::<ControlServer<ServedRun>>().await;

    let not_valid = "the descriptors of m2t.v1 are not valid";
    let coordinator = CoordinatorServer::from_arc(run.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let status = StatusServer::from_arc(run.clone()).max_decoding_message_size(MAX_REQUEST);
    let control = ControlServer::from_arc(run.clone()).max_decoding_message_size(MAX_REQUEST);
    let checkpoints = CheckpointsServer::new(transfers).max_decoding_message_size(PIECE_BYTES + MAX_REQUEST);

    Server::builder()
        .initial_stream_window_size(TRANSFER_WINDOW_BYTES)
        .initial_connection_window_size(TRANSFER_WINDOW_BYTES)
        .max_frame_size(TRANSFER_FRAME_BYTES)
        .http2_keepalive_interval(Some(KEEP_ALIVE.0))
        .http2_keepalive_timeout(Some(KEEP_ALIVE.1))
        .http2_max_header_list_size(MAX_HEADER_BYTES)
        .max_concurrent_streams(MAX_STREAMS)
        .add_service(run.require(Join, coordinator))
        .add_service(run.require(Join, checkpoints))
        .add_service(run.require(Watch, status))
        .add_service(run.require(Control, control))
        .add_service(run.require(Watch, health_service))
        .add_service(run.require(Watch, reflection().build_v1().context(not_valid)?))
        .add_service(run.require(Watch, reflection().build_v1alpha().context(not_valid)?))
        .serve_with_incoming_shutdown(acceptor::incoming(listener, tls.transpose()?), over)
        .await
        .context("could not serve gRPC")
}

/// Each version of reflection lists all services, including the other version.
fn reflection() -> tonic_reflection::server::Builder<'static> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(m2t_proto::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}
