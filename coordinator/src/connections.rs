//! Limits the number of open connections. At the limit, a new connection evicts the oldest idle one.
//! Otherwise, silent connections could lock everybody out until they time out.
//!
//! Machines, commands and watchers have their own places, so that any number of one kind leaves room for the
//! others, and for those who have not said yet what they want.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::time::{Duration, Instant};

use m2t_common::protocol::access::{Permission, Role};
use rustix::process::{Resource, getrlimit};
use tokio::sync::Notify;

use crate::lock;

const MAX_PAGE_CONNECTIONS: usize = 256;
/// Upper limit for daemons and operators; `for_grpc` lowers it if the process may open fewer files.
const MAX_GRPC_CONNECTIONS: usize = 4096;
/// Open files reserved for everything except connections.
const RESERVED_FILES: usize = 128;
/// Limit per connection. A daemon makes one call in its lifetime, an operator a few.
const MAX_CALLS_PER_SECOND: u32 = 100;

/// Registry of open connections.
pub(crate) struct Connections {
    most: usize,
    /// In order of arrival.
    admitted: Mutex<Vec<Weak<Connection>>>,
}

/// Open connection. It counts against the limit until it is dropped or evicted.
pub(crate) struct Connection {
    all: Arc<Connections>,
    /// What the first accepted call was for.
    purpose: OnceLock<Permission>,
    /// Every request in progress holds a clone.
    requests: ActiveRequest,
    calls: Mutex<CallRate>,
    evicted: Notify,
}

/// Request in progress. It protects its connection from eviction until it is dropped.
#[derive(Clone, Default)]
pub(crate) struct ActiveRequest(Arc<()>);

#[derive(Default)]
struct CallRate {
    until: Option<Instant>,
    n: u32,
}

impl Connections {
    pub(crate) fn for_page() -> Arc<Self> {
        Self::at_most(MAX_PAGE_CONNECTIONS)
    }

    /// Creates the registry for gRPC. Its limit depends on how many files this process may open.
    pub(crate) fn for_grpc() -> Arc<Self> {
        let n_files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let n_files = usize::try_from(n_files).unwrap_or(usize::MAX);
        let n_left = n_files.saturating_sub(MAX_PAGE_CONNECTIONS + RESERVED_FILES);
        Self::at_most(n_left.clamp(64, MAX_GRPC_CONNECTIONS))
    }

    fn at_most(most: usize) -> Arc<Self> {
        let admitted = Mutex::default();
        Arc::new(Self { most, admitted })
    }

    /// Admits a connection; at the limit, evicts the oldest idle one. Returns `None` if all are busy.
    pub(crate) fn admit(self: &Arc<Self>) -> Option<Arc<Connection>> {
        let mut open = self.open();
        if open.len() >= self.most {
            let gives_way = |other: &Weak<Connection>| other.upgrade().is_none_or(|other| other.is_idle());
            let oldest = open.iter().position(gives_way)?;
            if let Some(oldest) = open.remove(oldest).upgrade() {
                oldest.evicted.notify_one();
            }
        }

        let connection = Arc::new(Connection {
            all: Arc::clone(self),
            purpose: OnceLock::new(),
            requests: ActiveRequest::default(),
            calls: Mutex::default(),
            evicted: Notify::new(),
        });
        open.push(Arc::downgrade(&connection));
        Some(connection)
    }

    pub(crate) fn is_full(&self) -> bool {
        self.open().len() >= self.most
    }

    fn open(&self) -> MutexGuard<'_, Vec<Weak<Connection>>> {
        let mut open = lock(&self.admitted);
        open.retain(|connection| connection.strong_count() > 0);
        open
    }
}

/// Returns how many sixteenths of all places may serve one purpose. Operators still see the status when viewers
/// have taken all places of theirs.
fn sixteenths(purpose: Permission, role: Option<Role>) -> usize {
    match (purpose, role) {
        (Permission::Join, _) => 10,
        (Permission::Control, _) => 1,
        (Permission::Watch, Some(Role::Viewer)) => 3,
        (Permission::Watch, _) => 4,
    }
}

impl Connection {
    /// Takes a place for a client whose first call was accepted, which protects the connection from eviction.
    /// Returns `false` if others with the same purpose have taken all places of theirs.
    pub(crate) fn take_place(&self, purpose: Permission, role: Option<Role>) -> bool {
        if self.has_place() {
            return true;
        }

        let open = self.all.open();
        let others = open.iter().filter_map(Weak::upgrade);
        let alike = others.filter(|other| other.purpose.get() == Some(&purpose));
        if alike.count() < self.all.most * sixteenths(purpose, role) / 16 {
            self.purpose.get_or_init(|| purpose);
        }
        self.has_place()
    }

    pub(crate) fn has_place(&self) -> bool {
        self.purpose.get().is_some()
    }

    /// Counts a call and returns whether it exceeds the limit.
    pub(crate) fn exceeds_rate_limit(&self) -> bool {
        let mut calls = lock(&self.calls);
        if calls.until.is_none_or(|until| until <= Instant::now()) {
            let until = Some(Instant::now() + Duration::from_secs(1));
            *calls = CallRate { until, n: 0 };
        }

        calls.n = calls.n.saturating_add(1);
        calls.n > MAX_CALLS_PER_SECOND
    }

    pub(crate) fn request(&self) -> ActiveRequest {
        self.requests.clone()
    }

    pub(crate) async fn evicted(&self) {
        self.evicted.notified().await;
    }

    fn is_idle(&self) -> bool {
        !self.has_place() && Arc::strong_count(&self.requests.0) == 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_oldest_that_waits_for_nothing_gives_way() {
        let all = Connections::at_most(8);
        let mut connections: Vec<_> = (0..8).map(|_| all.admit().unwrap()).collect();
        let at_work = connections[0].request();
        let newcomer = all.admit().unwrap();
        connections[1].evicted().await;
        let requests: Vec<ActiveRequest> = connections[2..].iter().map(|one| one.request()).collect();
        let other = newcomer.request();
        assert!(all.admit().is_none(), "all are at work");
        drop(requests);
        drop(connections.remove(1));
        assert!(all.admit().is_some());
        drop((connections, at_work, newcomer, other));
        assert!(all.open().is_empty());
    }

    #[test]
    fn whoever_watches_leaves_places_to_machines_and_operators() {
        let all = Connections::at_most(64);
        let take = |purpose, role| {
            let newcomer = all.admit().unwrap();
            newcomer.take_place(purpose, Some(role)).then_some(newcomer)
        };
        let mut taken = Vec::new();
        for (purpose, role, expected) in [
            (Permission::Watch, Role::Viewer, 12),
            (Permission::Watch, Role::Operator, 4),
            (Permission::Join, Role::Worker, 40),
            (Permission::Control, Role::Operator, 4),
        ] {
            let places: Vec<_> = std::iter::from_fn(|| take(purpose, role)).collect();
            assert_eq!(places.len(), expected, "{purpose:?} as {role:?}");
            taken.extend(places);
        }
        assert!(
            taken[0].take_place(Permission::Watch, Some(Role::Viewer)),
            "it has one"
        );
        assert!(all.admit().is_some(), "there is room for a first call");
    }
}
