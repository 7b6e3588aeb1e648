//! The fake trainer's process, which outlives generations.

use std::io::Write;
use std::os::unix::net::UnixStream;
use std::path::Path;

use anyhow::{Context, ensure};
use m2t_common::protocol::report::DeviceEvent;
use m2t_common::protocol::trainer::{FromTrainer, ToTrainer};
use m2t_common::{Generation, Step};
use rustix::process::{Signal, getppid, set_parent_process_death_signal};

use super::inbox::Inbox;
use super::leave::GroupExit;
use super::train::{GenerationEnd, train};
use super::{Control, State};

pub(super) struct FakeProcess {
    link: UnixStream,
    pub(super) inbox: Inbox,
    pub(super) control: Control,
    /// The current or last generation; 0 before the first.
    generation: Generation,
    /// State of the last committed step, if complete.
    pub(super) state: Option<(Step, State)>,
}

/// Trains as the daemon at `socket` directs. Reports its own failure there too.
pub fn run(socket: &Path) -> anyhow::Result<()> {
    let daemon = getppid();
    set_parent_process_death_signal(Some(Signal::KILL))?;
    ensure!(
        getppid() == daemon,
        "the daemon exited before this trainer started"
    );
    let link = UnixStream::connect(socket).context("cannot connect to the daemon")?;
    let mut process = FakeProcess {
        inbox: Inbox::listen(link.try_clone()?),
        link,
        control: Control::from_environment()?,
        generation: Generation(0),
        state: None,
    };
    if let Err(error) = process.run() {
        process.send(DeviceEvent::Failed {
            reason: format!("{error:#}"),
        })?;
        return Err(error);
    }
    Ok(())
}

impl FakeProcess {
    fn run(&mut self) -> anyhow::Result<()> {
        loop {
            match self.inbox.next()? {
                ToTrainer::Prepare(_) => {
                    ensure!(
                        self.control.folder().is_dir(),
                        "the control folder {} is missing",
                        self.control.folder().display()
                    );
                    self.send(DeviceEvent::Standby)?;
                }
                ToTrainer::Start(config) => {
                    ensure!(
                        config.generation > self.generation,
                        "started in generation {} after {}",
                        config.generation,
                        self.generation
                    );
                    self.generation = config.generation;
                    match train(self, &config) {
                        Ok(GenerationEnd::Over(last_word)) => return self.send(last_word),
                        Ok(GenerationEnd::Boundary) | Err(GroupExit::Quiesced) => self.report_state(None)?,
                        Err(GroupExit::Broken(reason)) => self.report_state(Some(reason))?,
                        Err(GroupExit::Failed(error)) => return Err(error),
                    }
                }
                ToTrainer::Quiesce { generation } if generation == self.generation => {
                    self.report_state(None)?;
                }
                ToTrainer::Quiesce { .. }
                | ToTrainer::Join { .. }
                | ToTrainer::RequestStop { .. }
                | ToTrainer::Delivered { .. } => {}
            }
        }
    }

    fn report_state(&mut self, broken: Option<String>) -> anyhow::Result<()> {
        self.send(match self.state {
            Some((step, _)) => DeviceEvent::Quiesced { step, broken },
            None => DeviceEvent::Standby,
        })
    }

    pub(super) fn send(&mut self, event: DeviceEvent) -> anyhow::Result<()> {
        let generation = self.generation;
        let mut line = serde_json::to_vec(&FromTrainer { generation, event })?;
        line.push(b'\n');
        self.link
            .write_all(&line)
            .context("lost the connection to the daemon")
    }
}
