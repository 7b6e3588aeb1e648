//! The coordinator's shell: gRPC, page, files, clock and signals around the pure core (m2t-coordinator-core).
//!
//! ```text
//!  daemons ══ gRPC ══► service ── inputs ──► driver (a thread that owns the core) ── effects ──► streams of the daemons
//!  operators ═ gRPC ═►   ▲                      │  ▲                                       └────► disk writer (a thread)
//!                        │                      │  └── what is durable, what waits ───────────────┘ ► journal, output
//!                        └── status, messages ──┤
//!  browsers ══ HTTP ══► page ◄── status ────────┴── effects ──► run history ──► page, /metrics
//!  Prometheus ═ HTTP ═►  ▲
//! ```
//! The shell decides nothing: it passes every event to the core as an input and carries out the core's
//! effects in order.
//!
//! It is a library so that tests can run it in their own process. [`prepare`] reads its arguments and files;
//! [`serve`] runs it on given listeners until it ends or receives a stop request. For a new automatic recipe, the driver first
//! holds a survey of the machines.

mod acceptor;
mod args;
mod authorizer;
mod checkpoints;
mod connections;
mod disk_writer;
mod driver;
mod driver_handle;
mod exposition;
mod init;
mod journal;
mod listeners;
mod lost_journal;
mod mirror;
mod open;
mod output;
mod page;
mod run_history;
mod savepoint;
mod security;
mod server;
mod service;
mod teacher;
mod tensorboard;
mod transfers;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use m2t_common::protocol::access::AccessDenied;
use m2t_common::protocol::status::Status;
use tokio::sync::watch;

use crate::driver_handle::DriverHandle;
use crate::run_history::RunHistory;
use crate::security::Security;

pub use args::{Args, Command, PageAddress};
pub use listeners::Listeners;
pub use mirror::RestoreCommand;
pub use open::{Ending, OpenedRun, PreparedRun, UndecidedRun, prepare};
pub use savepoint::Savepoint;
pub use security::{TlsArgs, TokenCommand};
pub use server::serve;
pub use tensorboard::TensorBoardExport;

/// Ignores a poisoned lock, because a panic while one client is served must not end the run.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

// A run as its clients reach it.

/// Unauthenticated peers must not fill the disk with log messages.
const REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// What the gRPC services and the page share.
pub(crate) struct ServedRun {
    pub(crate) driver: DriverHandle,
    /// Out of date until the run ends, unless somebody has [subscribed](Self::subscribe).
    pub(crate) published: watch::Receiver<Status>,
    pub(crate) history: RunHistory,
    /// `None` without access control.
    pub(crate) security: Option<Arc<Security>>,
    pub(crate) refusals: Mutex<RefusalLog>,
    pub(crate) grpc_port: u16,
}

/// Rate-limited log of refused callers.
#[derive(Default)]
pub(crate) struct RefusalLog {
    quiet_until: Option<Instant>,
    n_untold: u64,
}

impl ServedRun {
    /// Returns a receiver that has the current status, and gets later ones.
    pub(crate) async fn subscribe(&self) -> watch::Receiver<Status> {
        let published = self.published.clone();
        // A driver that has ended has published its last status.
        let _ = self.driver.status().await;
        published
    }

    /// Logs a refusal, or counts it for the next message.
    pub(crate) fn log_refusal(&self, from: impl std::fmt::Display, denied: AccessDenied) {
        let mut log = lock(&self.refusals);
        if log.quiet_until.is_some_and(|until| Instant::now() < until) {
            log.n_untold += 1;
            return;
        }

        log.quiet_until = Some(Instant::now() + REFUSAL_LOG_INTERVAL);
        let n_untold = std::mem::take(&mut log.n_untold);
        // Other callers must not wait for a slow log.
        drop(log);

        match n_untold {
            0 => tracing::warn!("refused {from}: {denied}"),
            n => tracing::warn!("refused {from}: {denied} (and {n} more since the last message)"),
        }
    }
}
