//! Keeps the addresses of hosts for some seconds, and spreads the connections over them.
//!
//! `ureq` looks a name up for every request, even one on an open connection, and starts a thread for that. Containers
//! have no cache for names, and clouds drop lookups beyond about 500 a second.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use ureq::config::Config;
use ureq::http::Uri;
use ureq::unversioned::resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::NextTimeout;

/// Short, because stores spread their load and replace servers through their names.
const LIFETIME: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct CachingResolver {
    system: DefaultResolver,
    answers: Answers<ResolvedSocketAddrs>,
}

/// By host and port, with the time of the lookup.
#[derive(Debug)]
struct Answers<T>(Mutex<HashMap<String, (Instant, T)>>);

impl Resolver for CachingResolver {
    fn resolve(
        &self,
        uri: &Uri,
        config: &Config,
        timeout: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, ureq::Error> {
        let look_up = || self.system.resolve(uri, config, timeout);
        let parts = uri.scheme().zip(uri.authority());
        let mut addresses =
            match parts.and_then(|(scheme, authority)| DefaultResolver::host_and_port(scheme, authority)) {
                Some(host) => self.answers.get(host, Instant::now(), look_up),
                None => look_up(),
            }?;

        spread(&mut addresses);
        Ok(addresses)
    }
}

/// A connection goes to the first address that answers. The family that the system prefers stays first.
fn spread(addresses: &mut [SocketAddr]) {
    for family in addresses.chunk_by_mut(|a, b| a.is_ipv4() == b.is_ipv4()) {
        fastrand::shuffle(family);
    }
}

impl<T: Clone> Answers<T> {
    /// While one thread renews an answer, the others go on with the old one. Failures are not kept.
    fn get<E>(&self, host: String, now: Instant, look_up: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
        if let Some((asked_at, answer)) = self.lock().get_mut(&host) {
            if now < *asked_at + LIFETIME {
                return Ok(answer.clone());
            }
            *asked_at = now;
        }

        let found = look_up();
        match &found {
            Ok(answer) => self.lock().insert(host, (now, answer.clone())),
            Err(_) => self.lock().remove(&host),
        };
        found
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, (Instant, T)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T> Default for Answers<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_address_of_the_preferred_family_comes_first_at_times() {
        let all = ["192.0.2.1:1", "192.0.2.2:1", "[2001:db8::1]:1"].map(|text| text.parse().unwrap());
        let first = |_| {
            let mut addresses = all;
            spread(&mut addresses);
            addresses[0]
        };
        let firsts: std::collections::BTreeSet<_> = (0..64).map(first).collect();
        assert!(firsts.iter().eq(&all[..2]));
    }

    #[test]
    fn a_host_is_looked_up_once_in_a_lifetime_and_again_after_a_failure() {
        let answers = Answers::default();
        let start = Instant::now();
        let ask = |host: &str, n_halves: u32, found: Result<u8, ()>| {
            answers.get(host.to_owned(), start + LIFETIME / 2 * n_halves, || found)
        };
        assert_eq!(ask("a:80", 0, Ok(1)), Ok(1));
        assert_eq!(ask("a:80", 1, Ok(2)), Ok(1));
        assert_eq!(ask("b:80", 1, Ok(3)), Ok(3));
        assert_eq!(ask("a:80", 2, Err(())), Err(()));
        assert_eq!(ask("a:80", 2, Ok(4)), Ok(4));
        let renewed = answers.get("a:80".to_owned(), start + LIFETIME * 2, || {
            assert_eq!(ask("a:80", 4, Ok(5)), Ok(4), "others do not ask meanwhile");
            Ok::<_, ()>(6)
        });
        assert_eq!((renewed, ask("a:80", 5, Ok(7))), (Ok(6), Ok(6)));
    }
}
