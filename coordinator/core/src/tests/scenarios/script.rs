//! The events of a scenario and what they do.
//!
//! | line | event |
//! | --- | --- |
//! | `begin MIN` | a new run of 4 ranks and 12 steps, 3 of them an epoch, begins; it needs MIN devices |
//! | `join M` | a daemon with two devices attaches; it is ready, and its trainers are on standby |
//! | `come M` | a daemon with two devices attaches; it is ready, but its trainers are still starting |
//! | `connect M` | the running daemon of M reconnects; its trainers are in the newest generation |
//! | `disconnect M ..` | the streams of these machines end |
//! | `standby D ..` | new trainers of these devices are on standby |
//! | `rendezvous` | the first device opens the rendezvous, and all devices become ready |
//! | `steps N` | all devices of the group do N steps |
//! | `step N by D ..` | these devices report step N |
//! | `checkpoint` | the first device writes the committed step, and the checkpoint is verified |
//! | `dies D REASON` | the trainer of a device fails |
//! | `breaks D STEP REASON` | a collective fails, and the device quiesces at STEP |
//! | `quiesced STEP D ..` | these devices quiesce at STEP |
//! | `stop-at STEP` | all devices stop after STEP, with a checkpoint |
//! | `finish` | all devices do the last step, with its checkpoint |
//! | `wait SECONDS M ..` | time passes second by second; these machines send heartbeats |
//! | `crash` | the coordinator is killed and restarts |
//! | `stray STEP` | the same, and it finds another run's checkpoint of STEP |
//! | `leave M` | the daemon of M is asked to stop |
//! | `pause`, `resume`, `drain M`, `readmit M` | an operator sends a command |

use std::collections::BTreeMap;

use super::super::*;
use crate::RequestId;
use m2t_common::protocol::manifest::Origin;
use m2t_common::protocol::operator_command::{CommandReply, OperatorCommand};
use m2t_common::{DeviceId, MachineName};

#[derive(Default)]
pub(super) struct Script {
    story: Option<Story>,
    streams: BTreeMap<String, u64>,
    n_streams: u64,
    metrics: Step,
    phase: String,
    trace: Vec<String>,
}

impl Script {
    /// Passes the event of one line to the core and returns the trace.
    pub(super) fn happens(&mut self, line: &str) -> Vec<String> {
        let words: Vec<&str> = line.split_whitespace().collect();
        match words[..] {
            ["begin", min] => {
                self.story = Some(Story::new(min.parse().unwrap()));
                self.note();
            }
            ["join", machine] => self.join(machine),
            ["come", machine] => self.come(machine),
            ["connect", machine] => self.connect(machine),
            ["disconnect", ref machines @ ..] => {
                for &machine in machines {
                    let stream = StreamId(self.streams.remove(machine).unwrap());
                    self.input(Input::StreamEnded { stream });
                }
            }
            ["leave", machine] => self.say(machine, FromMachine::Leaving),
            ["wait", seconds, ref machines @ ..] => self.wait(seconds.parse().unwrap(), machines),
            ["crash"] => self.crash(None),
            ["stray", step] => self.crash(step.parse().ok()),
            ["pause"] => self.order(OperatorCommand::Pause),
            ["resume"] => self.order(OperatorCommand::Resume),
            ["drain", machine] => self.order(OperatorCommand::Drain(machine.parse().unwrap())),
            ["readmit", machine] => self.order(OperatorCommand::Readmit(machine.parse().unwrap())),
            _ => self.news_happens(&words),
        }
        let phase = self.story().phase_and_reason();
        if phase != self.phase {
            self.trace.push(format!("= {phase}"));
            self.phase = phase;
        }
        std::mem::take(&mut self.trace)
    }

    /// Handles the lines that are reports of trainers.
    fn news_happens(&mut self, words: &[&str]) {
        match *words {
            ["standby", ref devices @ ..] => {
                for name in devices {
                    self.news_of(Generation(0), &device(name), DeviceEvent::Standby);
                }
            }
            ["rendezvous"] => {
                let rendezvous = Rendezvous(b"h:1".to_vec());
                self.news(&self.members()[0].clone(), DeviceEvent::Rendezvous { rendezvous });
                let step = self.committed();
                self.news_of_all(&DeviceEvent::Ready { step });
            }
            ["steps", n] => {
                for _ in 0..n.parse::<u64>().unwrap() {
                    let next = self.committed().next();
                    self.news_of_all(&DeviceEvent::Stepped(report(next.0)));
                }
            }
            ["step", step, "by", ref devices @ ..] => {
                let step = step.parse().unwrap();
                self.news_of_each(devices, &DeviceEvent::Stepped(report(step)));
            }
            ["checkpoint"] => self.checkpoint(self.committed()),
            ["dies", name, ref reason @ ..] => {
                let reason = reason.join(" ");
                self.news(&device(name), DeviceEvent::Failed { reason });
            }
            ["breaks", name, step, ref reason @ ..] => {
                let (step, broken) = (Step(step.parse().unwrap()), Some(reason.join(" ")));
                self.news(&device(name), DeviceEvent::Quiesced { step, broken });
            }
            ["quiesced", step, ref devices @ ..] => {
                let (step, broken) = (Step(step.parse().unwrap()), None);
                self.news_of_each(devices, &DeviceEvent::Quiesced { step, broken });
            }
            ["stop-at", step] => {
                let step = Step(step.parse().unwrap());
                self.checkpoint(step);
                self.news_of_all(&DeviceEvent::Stopped { step });
            }
            ["finish"] => {
                let (step, state_digest) = (Step(12), "d12".to_owned());
                self.checkpoint(step);
                self.news_of_all(&DeviceEvent::Finished { step, state_digest });
            }
            _ => panic!("unknown event {words:?}"),
        }
    }

    fn story(&mut self) -> &mut Story {
        self.story.as_mut().expect("a scenario starts with `begin`")
    }

    fn come(&mut self, machine: &str) {
        // The instance number differs from that of any earlier daemon.
        let instance = 100 + self.n_streams;
        self.attach(machine, hello(machine, instance, 2));
    }

    fn join(&mut self, machine: &str) {
        self.come(machine);
        for index in 0..2 {
            let device = device(&format!("{machine}:{index}"));
            self.news_of(Generation(0), &device, DeviceEvent::Standby);
        }
    }

    fn connect(&mut self, machine: &str) {
        let core = &self.story.as_ref().unwrap().core;
        let known = machine.parse::<MachineName>().unwrap();
        let instance = core.members.get(&known).map_or(7, |known| known.hello.instance);
        let generation = core.journal.generation;
        let mut hello = hello(machine, instance, 2);
        hello.trainers = hello
            .devices
            .iter()
            .map(|device| (device.index, generation))
            .collect();
        self.attach(machine, hello);
    }

    fn attach(&mut self, machine: &str, hello: Hello) {
        self.n_streams += 1;
        self.streams.insert(machine.to_owned(), self.n_streams);
        self.say(machine, FromMachine::Hello(hello));
        self.say(machine, FromMachine::Ready(facts()));
    }

    fn wait(&mut self, seconds: u64, machines: &[&str]) {
        for _ in 0..seconds {
            self.story().now += 1_000;
            for &machine in machines {
                let stream = self.streams[machine];
                let story = self.story();
                story.say(stream, FromMachine::Heartbeat);
                // A heartbeat is normally answered by the assignment alone, which the trace leaves out.
                if !matches!(story.last[..], [Effect::Send { .. }]) {
                    self.note();
                }
            }
            self.input(Input::Tick);
        }
    }

    fn crash(&mut self, stray: Option<u64>) {
        let old = self.story.take().unwrap();
        let checkpoints = old.core.journal.checkpoints.values();
        let stray = stray.map(|step| FoundCheckpoint {
            origin: Some(Origin {
                run: "another".into(),
                generation: Generation(1),
                data: "other".into(),
                last_step: None,
            }),
            ..found(step)
        });
        let found = checkpoints
            .map(|report| found(report.step.0))
            .chain(stray)
            .collect();
        let disk = DiskState {
            found,
            metrics: self.metrics,
            ..DiskState::default()
        };
        self.streams.clear();
        let settings = old.core.settings.clone();
        self.story = Some(Story::resumed_at(old.now, settings, old.journal, disk));
        self.note();
    }

    fn order(&mut self, command: OperatorCommand) {
        let request = RequestId(0);
        self.input(Input::Command { request, command });
    }

    fn committed(&self) -> Step {
        let status = self.story.as_ref().unwrap().core.status();
        status.progress.map_or(Step(0), |progress| progress.step)
    }

    /// Returns the devices of the newest generation, the first one first.
    fn members(&self) -> Vec<DeviceId> {
        let placement = &self.story.as_ref().unwrap().core.journal.placement;
        let devices = placement.devices.iter().map(|placed| placed.device.clone());
        devices.collect()
    }

    fn checkpoint(&mut self, step: Step) {
        let report = checkpoint(step.0);
        self.news(
            &self.members()[0].clone(),
            DeviceEvent::Checkpointed(report.clone()),
        );
        self.input(Input::CheckpointVerified(report));
    }

    fn news_of_all(&mut self, event: &DeviceEvent) {
        for device in self.members() {
            self.news(&device, event.clone());
        }
    }

    fn news_of_each(&mut self, devices: &[&str], event: &DeviceEvent) {
        for name in devices {
            self.news(&device(name), event.clone());
        }
    }

    fn news(&mut self, device: &DeviceId, event: DeviceEvent) {
        let generation = self.story().core.journal.generation;
        self.news_of(generation, device, event);
    }

    /// Reports an event, unless the machine has no stream.
    fn news_of(&mut self, generation: Generation, device: &DeviceId, event: DeviceEvent) {
        let machine = device.machine.to_string();
        if self.streams.contains_key(&machine) {
            let message = FromMachine::DeviceEvent {
                generation,
                device: device.index,
                event,
            };
            self.say(&machine, message);
        }
    }

    fn say(&mut self, machine: &str, message: FromMachine) {
        let stream = StreamId(self.streams[machine]);
        self.input(Input::Message { stream, message });
    }

    fn input(&mut self, input: Input) {
        self.story().input(input);
        self.note();
    }

    fn note(&mut self) {
        let effects = std::mem::take(&mut self.story().last);
        for effect in &effects {
            match effect {
                Effect::WriteMetrics(step) => self.metrics = step.report.step,
                Effect::TruncateAfter { after } => self.metrics = self.metrics.min(*after),
                _ => {}
            }
            // The notices tell who comes and goes.
            if !matches!(effect, Effect::Persist(JournalRecord::Roster(_))) {
                self.trace.push(self.show(effect));
            }
        }
    }

    /// Formats an effect as in the other tests, but with the names of machines.
    fn show(&self, effect: &Effect) -> String {
        let name = |stream: &StreamId| {
            let mut streams = self.streams.iter();
            let known = streams.find(|(_, number)| **number == stream.0);
            known.map_or("a stream that ended", |(machine, _)| machine.as_str())
        };
        match effect {
            Effect::Notify { notice, .. } => format!("note: {notice}"),
            Effect::Send { stream, message } => format!("to {}: {}", name(stream), show_message(message)),
            Effect::Close { stream } => format!("close {}", name(stream)),
            Effect::Reply { reply: answer, .. } => match answer {
                CommandReply::Accepted(accepted) => format!("answer: {accepted}"),
                CommandReply::Refused(refused) => format!("refuse: {refused}"),
            },
            other => show(other).unwrap_or_default(),
        }
    }
}

/// Parses a device such as `a:0`.
fn device(name: &str) -> DeviceId {
    let (machine, index) = name.split_once(':').unwrap();
    DeviceId {
        machine: machine.parse().unwrap(),
        index: DeviceIndex(index.parse().unwrap()),
    }
}
