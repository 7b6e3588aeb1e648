//! Connects a trainer to its daemon over a Unix socket. A trainer started by hand prints its events instead.
//!
//! A separate thread reads the daemon's messages at all times. Those about the current generation go to its
//! [`Membership`], so that quiescing ends the main thread's waits at once. Other work reaches the main thread
//! as [`TrainerTask`]s. Messages about any other generation are ignored.

pub mod input_error;
pub mod mark;
pub mod membership;

use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use m2t_common::Generation;
use m2t_common::protocol::report::DeviceEvent;
use m2t_common::protocol::trainer::{FromTrainer, GenerationConfig, MAX_LINE, Prepare, ToTrainer};
use m2t_encoder::progress;
use parking_lot::Mutex;

use crate::link::membership::{MemberStatus, Membership};

pub trait EventSink: Send + Sync {
    /// Reports an event of a generation. Never fails, because the daemon notices a broken connection itself.
    fn send(&self, generation: Generation, event: DeviceEvent);
}

/// Work for the main thread.
pub enum TrainerTask {
    Prepare(Box<Prepare>),
    Start(Box<GenerationConfig>, Arc<Membership>),
    /// Report the current state again: the daemon quiesced a generation that the trainer had already left.
    ReportAgain,
}

pub struct DaemonConnection {
    writer: Mutex<UnixStream>,
}

impl DaemonConnection {
    /// Connects to the daemon. Calls `gone` on the reading thread when the connection closes.
    pub fn connect(
        socket: &Path,
        gone: impl FnOnce() + Send + 'static,
    ) -> anyhow::Result<(Self, Receiver<TrainerTask>)> {
        let writer = UnixStream::connect(socket)
            .with_context(|| format!("cannot connect to the daemon at {}", socket.display()))?;
        let reader = writer
            .try_clone()
            .context("cannot clone the connection to the daemon")?;

        let (tasks, receiver) = channel();
        std::thread::Builder::new()
            .name("daemon link".to_owned())
            .spawn(move || {
                let mut listener = MessageListener { tasks, current: None };
                if let Err(error) = listener.listen(BufReader::new(reader)) {
                    tracing::error!("cannot read a message of the daemon: {error:#}");
                }
                gone();
            })
            .context("cannot start a thread")?;

        let writer = Mutex::new(writer);
        Ok((Self { writer }, receiver))
    }
}

impl EventSink for DaemonConnection {
    fn send(&self, generation: Generation, event: DeviceEvent) {
        let mut line = serde_json::to_vec(&FromTrainer { generation, event }).expect("events are plain data");
        line.push(b'\n');
        if let Err(error) = self.writer.lock().write_all(&line) {
            tracing::warn!("cannot send an event to the daemon: {error}");
        }
    }
}

/// Prints events as JSON lines, for a trainer started by hand.
#[derive(Debug, Default)]
pub struct StdoutSink;

impl EventSink for StdoutSink {
    fn send(&self, _: Generation, event: DeviceEvent) {
        let event = serde_json::to_string(&event).expect("events are plain data");
        // Messages cannot fail.
        let _ = writeln!(m2t_program::log::Messages, "{event}");
    }
}

struct MessageListener {
    tasks: Sender<TrainerTask>,
    current: Option<Arc<Membership>>,
}

impl MessageListener {
    /// Handles messages until the connection closes or a message is invalid.
    fn listen(&mut self, mut reader: impl BufRead) -> anyhow::Result<()> {
        loop {
            let mut line = Vec::new();
            (&mut reader).take(MAX_LINE as u64).read_until(b'\n', &mut line)?;
            match line.last() {
                None => return Ok(()),
                Some(b'\n') => self.handle(serde_json::from_slice(&line)?),
                Some(_) => bail!("the message is incomplete, or longer than {MAX_LINE} bytes"),
            }
        }
    }

    fn handle(&mut self, line: ToTrainer) {
        match line {
            ToTrainer::Prepare(prepare) => self.submit(TrainerTask::Prepare(prepare)),
            ToTrainer::Start(config) => self.start(config),
            ToTrainer::Join {
                generation,
                rendezvous,
            } => {
                if let Some(current) = self.current(generation) {
                    current.set_rendezvous(rendezvous);
                }
            }
            ToTrainer::RequestStop {
                generation,
                stop_request,
            } => {
                if let Some(current) = self.current(generation) {
                    current.request_stop(stop_request);
                }
            }
            ToTrainer::Delivered {
                generation,
                step,
                loss,
            } => {
                if let Some(current) = self.current(generation) {
                    current.set_delivered(step, loss);
                }
            }
            ToTrainer::Quiesce { generation } => {
                let out = match (self.current(generation), &self.current) {
                    (Some(current), _) => current.quiesce() == MemberStatus::Left,
                    // The trainer has not joined any generation yet, so it is outside of this one, too.
                    (None, None) => true,
                    (None, Some(_)) => false,
                };
                if out {
                    self.submit(TrainerTask::ReportAgain);
                }
            }
        }
    }

    fn start(&mut self, config: Box<GenerationConfig>) {
        let generation = config.generation;
        if let Some(current) = &self.current {
            if generation <= current.generation {
                tracing::warn!("ignoring the start of generation {generation}: it is not a newer one");
                return;
            }
            current.quiesce();
        }

        let membership = Arc::new(Membership::new(generation));
        membership.request_stop(config.stop_request);
        self.current = Some(Arc::clone(&membership));
        self.submit(TrainerTask::Start(config, membership));
    }

    fn current(&self, generation: Generation) -> Option<&Arc<Membership>> {
        let current = self.current.as_ref();
        current.filter(|current| current.generation == generation)
    }

    fn submit(&self, task: TrainerTask) {
        // Fails only if the process is about to end.
        let _ = self.tasks.send(task);
    }
}

// Shows the daemon that this trainer works, by an event at intervals in which it made [`progress`]. A suspended trainer,
// or one that waits for its peers, sends none, and its deadline passes. Work that a GPU does for the first time counts
// as progress for a limited time, so that a GPU which hangs in it is still found.

/// Well below the shortest deadline, which is 10 s.
const INTERVAL: Duration = Duration::from_secs(3);

/// Reports the progress of a generation until it is dropped.
pub struct ProgressReports {
    _until_dropped: Sender<()>,
}

impl ProgressReports {
    /// `patience` is the time for which one piece of work may last if it is announced as a long call.
    pub fn start(events: Arc<dyn EventSink>, generation: Generation, patience: Duration) -> Self {
        Self::start_every(INTERVAL, events, generation, patience)
    }

    fn start_every(
        interval: Duration,
        events: Arc<dyn EventSink>,
        generation: Generation,
        patience: Duration,
    ) -> Self {
        let (until_dropped, dropped) = channel::<()>();
        let mut counted = progress::count();
        let mut counted_at = Instant::now();

        std::thread::spawn(move || {
            while dropped.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                let before = std::mem::replace(&mut counted, progress::count());
                if counted != before {
                    counted_at = Instant::now();
                }

                let is_excused = progress::is_in_long_call() && counted_at.elapsed() < patience;
                if counted != before || is_excused {
                    events.send(generation, DeviceEvent::Progress);
                }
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
        let reports = ProgressReports::start_every(interval, events, Generation(3), Duration::ZERO);
        std::thread::sleep(interval * 3);
        assert!(heard.try_recv().is_err());
        progress::made();
        let progress = (Generation(3), DeviceEvent::Progress);
        assert_eq!(heard.recv_timeout(Duration::from_secs(60)), Ok(progress));
        drop(reports);
        assert_eq!(heard.recv(), Err(std::sync::mpsc::RecvError));
    }

    #[test]
    fn new_work_of_a_gpu_is_reported_until_the_patience_ends() {
        let gpu = tch::Device::Cuda(0);
        assert!(progress::first_time(tch::Device::Cpu, "a shape").is_none());
        drop(progress::first_time(gpu, "a shape"));
        assert!(progress::first_time(gpu, "a shape").is_none());
        let _first = progress::with_other_algorithms(|| progress::first_time(gpu, "a shape")).unwrap();

        let interval = Duration::from_millis(20);
        for (patience, wait, is_reported) in [(600_000, 60_000, true), (0, 100, false)] {
            let (said, heard) = channel();
            let events = Arc::new(Events(Mutex::new(said)));
            let _reports = ProgressReports::start_every(
                interval,
                events,
                Generation(3),
                Duration::from_millis(patience),
            );
            assert_eq!(
                heard.recv_timeout(Duration::from_millis(wait)).is_ok(),
                is_reported
            );
        }
    }
}
