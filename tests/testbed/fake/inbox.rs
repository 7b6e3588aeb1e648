//! Messages from the daemon to the fake trainer. Those of other generations are dropped.

use std::io::{BufRead, BufReader};
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{Receiver, TryRecvError, channel};

use anyhow::{Context, anyhow};
use m2t_common::protocol::machine::StopRequest;
use m2t_common::protocol::report::Rendezvous;
use m2t_common::protocol::trainer::ToTrainer;
use m2t_common::{Generation, Step};

use super::leave::GroupExit;

pub(super) struct Inbox(Receiver<ToTrainer>);

pub(super) struct GroupMessages {
    generation: Generation,
    pub(super) stop_request: StopRequest,
    pub(super) rendezvous: Option<Rendezvous>,
    delivered: Option<(Step, Option<String>)>,
}

impl Inbox {
    /// Reads messages in a thread. The process exits when the connection closes.
    pub(super) fn listen(link: UnixStream) -> Self {
        let (sender, receiver) = channel();
        std::thread::spawn(move || {
            for line in BufReader::new(link).lines() {
                let Ok(line) = line else { break };
                let line = serde_json::from_str(&line).expect("the daemon speaks the protocol");
                if sender.send(line).is_err() {
                    return; // Training has ended.
                }
            }
            std::process::exit(1);
        });
        Self(receiver)
    }

    pub(super) fn next(&self) -> anyhow::Result<ToTrainer> {
        self.0.recv().context("lost the connection to the daemon")
    }
}

impl GroupMessages {
    pub(super) fn new(generation: Generation) -> Self {
        Self {
            generation,
            stop_request: StopRequest::Continue,
            rendezvous: None,
            delivered: None,
        }
    }

    /// Handles all messages that have arrived.
    pub(super) fn look_up(&mut self, inbox: &Inbox) -> Result<(), GroupExit> {
        loop {
            match inbox.0.try_recv() {
                Ok(line) => self.take(line)?,
                Err(TryRecvError::Empty) => return Ok(()),
                Err(TryRecvError::Disconnected) => {
                    return Err(GroupExit::Failed(anyhow!("lost the connection to the daemon")));
                }
            }
        }
    }

    pub(super) fn wait_for_rendezvous(&mut self, inbox: &Inbox) -> Result<Rendezvous, GroupExit> {
        loop {
            match &self.rendezvous {
                Some(rendezvous) => return Ok(rendezvous.clone()),
                None => self.take(inbox.next()?)?,
            }
        }
    }

    /// Waits until the checkpoint of `step` has left the spool.
    pub(super) fn wait_for_delivery(&mut self, inbox: &Inbox, step: Step) -> Result<(), GroupExit> {
        loop {
            match self.delivered.take() {
                Some((delivered, None)) if delivered == step => return Ok(()),
                Some((delivered, Some(loss))) if delivered == step => return Err(GroupExit::Broken(loss)),
                _ => self.take(inbox.next()?)?,
            }
        }
    }

    fn take(&mut self, line: ToTrainer) -> Result<(), GroupExit> {
        match line {
            ToTrainer::Join {
                generation,
                rendezvous,
            } if generation == self.generation => {
                self.rendezvous = Some(rendezvous);
            }
            ToTrainer::RequestStop {
                generation,
                stop_request,
            } if generation == self.generation => {
                self.stop_request = self.stop_request.max(stop_request);
            }
            ToTrainer::Quiesce { generation } if generation == self.generation => {
                return Err(GroupExit::Quiesced);
            }
            ToTrainer::Delivered {
                generation,
                step,
                loss,
            } if generation == self.generation => {
                self.delivered = Some((step, loss));
            }
            ToTrainer::Join { .. }
            | ToTrainer::RequestStop { .. }
            | ToTrainer::Quiesce { .. }
            | ToTrainer::Delivered { .. } => {}
            ToTrainer::Start(_) | ToTrainer::Prepare(_) => {
                return Err(GroupExit::Failed(anyhow!(
                    "received a start before leaving the current group"
                )));
            }
        }
        Ok(())
    }
}
