//! Shows the daemon that this trainer works, by an event at intervals in which it made [`progress`]. A suspended trainer,
//! or one that waits for its peers, sends none, and its deadline passes.

use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::Duration;

use m2t_common::Generation;
use m2t_common::report::DeviceEvent;

use super::EventSink;
use crate::progress;

/// Well below the shortest deadline, which is 10 s.
const INTERVAL: Duration = Duration::from_secs(3);

/// Reports the progress of a generation until it is dropped.
pub struct ProgressReports {
    _until_dropped: Sender<()>,
}

impl ProgressReports {
    pub fn start(events: Arc<dyn EventSink>, generation: Generation) -> Self {
        Self::start_every(INTERVAL, events, generation)
    }

    fn start_every(interval: Duration, events: Arc<dyn EventSink>, generation: Generation) -> Self {
        let (until_dropped, dropped) = channel::<()>();
        std::thread::spawn(move || {
            let mut before = progress::count();
            while dropped.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                let now = progress::count();
                if now != before {
                    events.send(generation, DeviceEvent::Progress);
                }
                before = now;
            }
        });
        Self {
            _until_dropped: until_dropped,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    struct Events(Mutex<Sender<(Generation, DeviceEvent)>>);

    impl EventSink for Events {
        fn send(&self, generation: Generation, event: DeviceEvent) {
            // The test may be over.
            let _ = self.0.lock().unwrap().send((generation, event));
        }
    }

    #[test]
    fn work_is_reported_and_a_wait_is_not() {
        let (said, heard) = channel();
        let interval = Duration::from_millis(20);
        let events = Arc::new(Events(Mutex::new(said)));
        let reports = ProgressReports::start_every(interval, events, Generation(3));
        std::thread::sleep(interval * 3);
        assert!(heard.try_recv().is_err());
        progress::made();
        let progress = (Generation(3), DeviceEvent::Progress);
        assert_eq!(heard.recv_timeout(Duration::from_secs(60)), Ok(progress));
        drop(reports);
        assert_eq!(heard.recv(), Err(std::sync::mpsc::RecvError));
    }
}
