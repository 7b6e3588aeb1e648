//! `/metrics`, and the wait for its last scrape.
//!
//! Prometheus only learns what it scrapes. If a coordinator exited with its run, a failure would go unseen, and a
//! finished run would look like a crash. So the page stays until each Prometheus has fetched the last status. Other
//! clients, such as curl, delay nothing.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use axum::Extension;
use axum::http::{HeaderMap, header};
use axum::response::IntoResponse;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::answers::blocking;
use super::{Answer, App};
use crate::exposition::{self, ServerFacts};

/// Prometheus sends this header with each scrape.
const SCRAPE_HEADER: &str = "x-prometheus-scrape-timeout-seconds";
/// Longest wait for the next scrape. Prometheus' default interval is a minute.
const MAX_WAIT: Duration = Duration::from_secs(75);
/// Shortest wait, for a Prometheus that is briefly held up.
const MIN_WAIT: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Scrapes(watch::Sender<ScrapeState>);

#[derive(Debug, Default)]
struct ScrapeState {
    has_ended: bool,
    /// Those that have not seen the end.
    scrapers: BTreeMap<IpAddr, Scraper>,
}

#[derive(Clone, Copy, Debug)]
struct Scraper {
    last: Instant,
    /// When it counts as gone.
    until: Instant,
}

pub(super) async fn metrics(
    app: App,
    Extension(peer): Extension<SocketAddr>,
    headers: HeaderMap,
) -> Answer<impl IntoResponse> {
    // This is read before the status, so that an answer which tells of the end has the last status.
    let has_ended = app.scrapes.0.borrow().has_ended;
    let status = match app.run.driver.status().await {
        Ok(status) => status,
        // The driver is gone, and has published its last status.
        Err(_) => app.run.published.borrow().clone(),
    };

    let security = app.run.security.as_ref();
    let facts = ServerFacts {
        has_ended,
        token_expiries: security
            .map(|security| security.token_expiries())
            .unwrap_or_default(),
    };
    let history = app.run.history.clone();
    let text = blocking(move || exposition::render(&status, &history) + &facts.render()).await?;

    if headers.contains_key(SCRAPE_HEADER) {
        app.scrapes.0.send_modify(|state| {
            if has_ended {
                state.scrapers.remove(&peer.ip());
            } else {
                state.note(peer.ip(), Instant::now());
            }
        });
    }

    Ok(([(header::CONTENT_TYPE, exposition::CONTENT_TYPE)], text))
}

impl Scrapes {
    /// Marks the run as ended, and waits until each scraper has seen that or is overdue.
    pub(super) async fn await_last(&self) {
        /// For the last answer to leave this process.
        const FLUSH: Duration = Duration::from_millis(500);

        self.0.send_modify(|state| state.has_ended = true);
        let Some(until) = self.0.borrow().awaited_until(Instant::now()) else {
            return;
        };

        let seconds = until.duration_since(Instant::now()).as_secs() + 1;
        tracing::info!(
            kind = "waiting",
            "waiting up to {seconds} s for Prometheus to fetch the last status"
        );

        let mut state = self.0.subscribe();
        let all_saw = state.wait_for(|state| state.awaited_until(Instant::now()).is_none());
        if timeout_at(until, all_saw).await.is_ok() {
            tokio::time::sleep(FLUSH).await;
        }
    }
}

impl ScrapeState {
    fn note(&mut self, address: IpAddr, now: Instant) {
        let interval = self
            .scrapers
            .get(&address)
            .map(|scraper| now.duration_since(scraper.last));
        let wait = interval.map_or(MAX_WAIT, |interval| (interval * 2).clamp(MIN_WAIT, MAX_WAIT));

        self.scrapers.retain(|_, scraper| scraper.until > now);
        let until = now + wait;
        self.scrapers.insert(address, Scraper { last: now, until });
    }

    fn awaited_until(&self, now: Instant) -> Option<Instant> {
        let deadlines = self.scrapers.values().map(|scraper| scraper.until);
        deadlines.max().filter(|until| *until > now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scraper_is_awaited_for_two_of_its_intervals_within_limits() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        for (scrapes, until) in [(&[0][..], 75), (&[0, 15], 45), (&[0, 1], 11), (&[0, 60], 135)] {
            let mut state = ScrapeState::default();
            for seconds in scrapes {
                state.note([10, 0, 0, 1].into(), at(*seconds));
            }
            assert_eq!(state.awaited_until(at(until - 1)), Some(at(until)));
            assert_eq!(state.awaited_until(at(until)), None);
        }
    }
}
