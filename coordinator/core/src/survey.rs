//! Gathers what machines report of their data and devices, until an automatic recipe can be decided.
//!
//! ```text
//!  Gathering ── quorum, or m2t begin ──► Found ── `try_out` ──► Trying ── all answered, or too late ──► Tried
//!      │                                   │                      │
//!      └── nobody can read the data ───────┴─ `refuse`, a stop ───┴──► Over
//! ```
//! It is driven like the [`Core`](crate::Core), with the same inputs and effects. Once there are [`Survey::findings`], the
//! shell decides the recipe and passes it to [`Survey::try_out`]. Once there is a [`Survey::trial`], it creates the core,
//! which [takes over](crate::Core::take_over). Nothing is journalled, because a restarted coordinator can ask again.

mod findings;
mod status;

use std::collections::BTreeMap;
use std::time::Duration;

use m2t_common::protocol::machine::{FromMachine, Hello, ListingProgress, RunOutcome, ToMachine, Welcome};
use m2t_common::protocol::operator_command::{
    CommandAccepted, CommandRefused, CommandReply, OperatorCommand,
};
use m2t_common::protocol::survey::{MachineFacts, SurveyAnswer, SurveyTopic, Trial};
use m2t_common::recipe::timeouts::RunTimeouts;
use m2t_common::{MachineName, Recipe, Timestamp};

pub use findings::Findings;

use crate::connections::Connections;
use crate::output::Output;
use crate::{Effect, ExpectedCluster, Input, JoinRefusal, Marks, Notice, Rare, RequestId, StreamId};

/// Time after which a machine that could not answer is asked again. A disk or a mount may only be late.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub struct SurveySettings {
    /// The run, with a recipe that is complete only in the rules for images and in the timeouts.
    pub run: Welcome,
    pub quorum: Quorum,
    /// Version of this program. Daemons of any other version are refused.
    pub version: String,
}

/// The machines for which the recipe waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quorum {
    pub n_machines: u32,
    pub n_devices: u32,
    /// The devices that a person has asked for; 0 if nobody has. They are enough once no machine has come for long.
    pub n_given_devices: u32,
    /// If nobody has asked for devices, half of this is enough then.
    pub expected: ExpectedCluster,
    /// Time for which no further machine must have joined.
    pub quiet: Duration,
}

#[derive(Debug)]
pub struct Survey {
    settings: SurveySettings,
    stage: Stage,
    connections: Connections,
    machines: BTreeMap<MachineName, Respondent>,
    last_joined: Timestamp,
    /// When a machine last joined, or got on with listing its data.
    last_news: Timestamp,
    out: Output,
}

#[derive(Debug)]
enum Stage {
    Gathering,
    Found(Findings),
    Trying { until: Timestamp, is_elastic: bool },
    Tried(Trial),
    Over(RunOutcome),
}

/// A machine whose stream is open.
#[derive(Debug)]
struct Respondent {
    stream: StreamId,
    hello: Hello,
    answer: Answer,
}

#[derive(Debug)]
enum Answer {
    Awaited(ListingProgress),
    Facts(MachineFacts),
    /// `retry_at` is `None` while the machine is asked again.
    Failed {
        reason: String,
        retry_at: Option<Timestamp>,
    },
    TrialAwaited,
    Trial(Trial),
}

impl Survey {
    pub fn new(settings: SurveySettings) -> Self {
        Self {
            connections: Connections::new(settings.version.clone(), settings.run.heartbeat_timeout),
            settings,
            stage: Stage::Gathering,
            machines: BTreeMap::new(),
            last_joined: Timestamp(0),
            last_news: Timestamp(0),
            out: Output::default(),
        }
    }

    /// Handles one input and appends the resulting effects. [`Effect::Exit`] ends the survey without a run.
    pub fn handle(&mut self, now: Timestamp, input: Input, effects: &mut Vec<Effect>) {
        self.out.advance_to(now);
        match input {
            Input::Message { stream, message } => self.message(stream, message),
            Input::StreamEnded { stream } => self.forget(stream),
            Input::KeepsPlacement { stream } => self.connections.streams.keep_placements(stream),
            Input::StreamOpened { stream, ends } => self.connections.streams.open(stream, ends),
            Input::Command { request, command } => self.command(request, &command),
            Input::Tick => self.lose_silent_machines(),
            Input::Stop => self.end(RunOutcome::Stopped),
            Input::Interrupt => self.end(RunOutcome::Interrupted),
            _ => {}
        }

        match self.stage {
            Stage::Gathering => self.settle_gathering(),
            Stage::Trying { until, is_elastic } if self.out.now >= until || !self.awaits_trial() => {
                self.stage = Stage::Tried(findings::combined_trial(&self.machines, is_elastic));
            }
            _ => {}
        }
        effects.append(&mut self.out.effects);
    }

    /// Returns when the shell must pass an [`Input::Tick`] at the latest.
    pub fn next_deadline(&self) -> Option<Timestamp> {
        let of_stage = match self.stage {
            Stage::Gathering => {
                let later = [Some(self.patience_over_at()), self.given_up_at()];
                let later = later.into_iter().flatten().filter(|_| self.has_machines());
                let waits = later.chain([self.quiet_at()]).filter(|at| *at > self.out.now);
                let retries = self.machines.values().filter_map(Respondent::retry_at);
                retries.chain(waits).min()
            }
            Stage::Trying { until, .. } => Some(until),
            Stage::Found(_) | Stage::Tried(_) => None,
            Stage::Over(_) => return None,
        };
        let next = of_stage.into_iter().chain(self.connections.next_loss()).min()?;
        Some(self.out.wall_time(next))
    }

    /// As [`Core::stand_still`](crate::Core::stand_still).
    pub fn stand_still(&mut self, duration: Duration) {
        self.out.stand_still(duration);
    }

    pub fn marks(&self) -> &Marks {
        &self.out.marks
    }

    /// Returns what the recipe is to be decided from, while that is the next thing to do.
    pub fn findings(&self) -> Option<&Findings> {
        match &self.stage {
            Stage::Found(findings) => Some(findings),
            _ => None,
        }
    }

    /// Has the machines time the decided recipe. The next input yields the effects.
    pub fn try_out(&mut self, recipe: Recipe) {
        let patience = RunTimeouts::of(recipe.run.heartbeat_timeout).startup_or_drain();
        self.stage = Stage::Trying {
            until: self.out.now.after(patience),
            is_elastic: recipe.run.elastic,
        };
        self.settings.run.recipe = recipe;

        for machine in self.machines.values_mut() {
            if machine.facts().is_some() {
                machine.answer = Answer::TrialAwaited;
                self.out
                    .push(self.settings.question(machine.stream, SurveyTopic::Trial));
            }
        }
    }

    /// Dismisses the machines, because no run can be made of the findings. The next input yields the effects.
    pub fn refuse(&mut self) {
        self.end(RunOutcome::Refused);
    }

    /// Returns the speed of an average device and the notes on the data, once the survey is complete.
    pub fn trial(&self) -> Option<&Trial> {
        match &self.stage {
            Stage::Tried(trial) => Some(trial),
            _ => None,
        }
    }

    /// Returns the open streams, and the inputs that introduce their machines to a core.
    pub(crate) fn hand_over(mut self) -> (Connections, Vec<Input>) {
        let mut hellos = Vec::new();
        for (name, Respondent { stream, hello, .. }) in self.machines {
            self.connections.remove(&name);
            let message = FromMachine::Hello(hello);
            hellos.push(Input::Message { stream, message });
        }
        (self.connections, hellos)
    }

    pub fn has_machines(&self) -> bool {
        !self.machines.is_empty()
    }

    /// Returns why no machine can train, if that is so.
    pub fn problem(&self) -> Option<String> {
        let mut first = None;
        for (name, machine) in &self.machines {
            let Answer::Failed { reason, .. } = &machine.answer else {
                return None;
            };
            first.get_or_insert_with(|| format!("machine {name} cannot train: {reason}"));
        }
        first
    }

    fn message(&mut self, stream: StreamId, message: FromMachine) {
        let sender = self.connections.hear(stream, self.out.now);
        match message {
            FromMachine::Hello(hello) => self.hello(stream, hello),
            FromMachine::Surveyed(answer) if let Some(name) = &sender => self.answered(name, answer),
            FromMachine::Listing(progress) if let Some(name) = &sender => {
                let machine = self.machines.get_mut(name);
                if let Some(Answer::Awaited(known)) = machine.map(|machine| &mut machine.answer) {
                    *known = progress;
                    self.last_news = self.out.now;
                }
            }
            // A daemon may still report on the run of an earlier coordinator.
            _ => {}
        }
    }

    fn hello(&mut self, stream: StreamId, hello: Hello) {
        if let Stage::Over(outcome) = self.stage {
            return self.out.send_final(stream, ToMachine::Dismiss(outcome));
        }
        let name = hello.machine.clone();
        if let Err(refusal) = self.connections.check(stream, &hello) {
            return self.turn_away(name, stream, refusal);
        }

        self.connections.admit(stream, &hello, self.out.now);
        match self.machines.get(&name).map(|known| known.stream) {
            Some(old) if old == stream => return,
            Some(old) => self.out.push(Effect::Close { stream: old }),
            None => {
                self.last_joined = self.out.now;
                self.last_news = self.out.now;
            }
        }

        let answer = Answer::Awaited(ListingProgress::default());
        self.machines.insert(
            name,
            Respondent {
                stream,
                hello,
                answer,
            },
        );
        // It is asked even if the answer comes too late, because the question tells it how often to send heartbeats.
        self.out.push(self.settings.question(stream, SurveyTopic::Facts));
    }

    fn lose_silent_machines(&mut self) {
        if matches!(self.stage, Stage::Over(_)) {
            return;
        }

        for (machine, by) in self.connections.overdue(self.out.now) {
            if let Some(&Respondent { stream, .. }) = self.machines.get(&machine) {
                self.forget(stream);
                self.out.push(Effect::Close { stream });
                self.out.notify(Notice::Lost { machine, by });
                self.out.marks.set(Rare::LostInSurvey);
            }
        }
    }

    /// A machine has no trainers yet, so nothing is kept for its return.
    fn forget(&mut self, stream: StreamId) {
        if let Some(name) = self.connections.end(stream, self.out.now) {
            self.connections.remove(&name);
            self.machines.remove(&name);
        }
    }

    fn turn_away(&mut self, machine: MachineName, stream: StreamId, refusal: JoinRefusal) {
        self.forget(stream);
        self.out.turn_away(machine, Some(stream), refusal);
    }

    fn answered(&mut self, name: &MachineName, answer: SurveyAnswer) {
        let Some(machine) = self.machines.get_mut(name) else {
            return;
        };

        let is_gathering = matches!(self.stage, Stage::Gathering);
        machine.answer = match (&machine.answer, answer) {
            (Answer::TrialAwaited, SurveyAnswer::Trial(trial)) => Answer::Trial(trial),
            // The machine's check before training reports whatever is wrong.
            (Answer::TrialAwaited, SurveyAnswer::Failed { .. }) => Answer::Trial(Trial::default()),
            (_, SurveyAnswer::Facts(facts)) if is_gathering && facts.data.side.is_some() => {
                Answer::Facts(facts)
            }
            (before, SurveyAnswer::Failed { reason }) if is_gathering => {
                if !matches!(before, Answer::Failed { reason: known, .. } if *known == reason) {
                    self.out.notify(Notice::Unable {
                        machine: machine.hello.machine.clone(),
                        reason: reason.clone(),
                    });
                }
                let retry_at = Some(self.out.now.after(RETRY_INTERVAL));
                Answer::Failed { reason, retry_at }
            }
            _ => return,
        };
    }

    fn command(&mut self, request: RequestId, command: &OperatorCommand) {
        let is_gathering = matches!(self.stage, Stage::Gathering);
        let answer = match command {
            _ if matches!(self.stage, Stage::Over(_)) => Err(CommandRefused::Over),
            OperatorCommand::Stop => Ok(CommandAccepted::WillStop),
            OperatorCommand::Begin if is_gathering => match self.conclude() {
                Some(n_devices) => Ok(CommandAccepted::WillDecide { n_devices }),
                None => Err(CommandRefused::NoDevices),
            },
            OperatorCommand::Begin => Err(CommandRefused::NotWaiting),
            _ => Err(CommandRefused::NoRecipe),
        };

        let reply = answer.map_or_else(CommandReply::Refused, CommandReply::Accepted);
        self.out.push(Effect::Reply { request, reply });
        if *command == OperatorCommand::Stop {
            self.end(RunOutcome::Stopped);
        }
    }

    fn settle_gathering(&mut self) {
        let is_listing = |machine: &Respondent| matches!(machine.answer, Answer::Awaited(_));
        if self.out.now >= self.quiet_at() && !self.machines.values().any(is_listing) {
            if self.settings.quorum.is_met_by(self.able()) {
                self.conclude();
                return;
            }
            if self.settings.quorum.is_met_by(self.machines.values()) && self.problem().is_some() {
                return self.refuse();
            }
        }

        if self.out.now >= self.patience_over_at() && self.settings.quorum.is_enough_at_last(self.able()) {
            self.conclude();
            return;
        }
        if self.given_up_at().is_some_and(|at| at <= self.out.now) {
            return self.end(RunOutcome::Halted);
        }

        for machine in self.machines.values_mut() {
            if let Answer::Failed { retry_at, .. } = &mut machine.answer
                && retry_at.is_some_and(|at| at <= self.out.now)
            {
                *retry_at = None;
                self.out
                    .push(self.settings.question(machine.stream, SurveyTopic::Facts));
            }
        }
    }

    /// Takes the machines that have answered as those of the run. Returns the number of their devices, unless there are none.
    fn conclude(&mut self) -> Option<u64> {
        if self.able().any(|machine| machine.hello.has_gpus()) {
            let on_cpus = self.able().filter(|machine| !machine.hello.has_gpus());
            let on_cpus =
                Vec::from_iter(on_cpus.map(|machine| (machine.hello.machine.clone(), machine.stream)));
            for (name, stream) in on_cpus {
                self.turn_away(name, stream, JoinRefusal::NoGpus);
            }
        }

        let findings = Findings::of(&self.machines)?;
        let n_devices = findings.devices.n_devices;
        self.stage = Stage::Found(findings);
        Some(n_devices.into())
    }

    fn end(&mut self, outcome: RunOutcome) {
        if matches!(self.stage, Stage::Over(_)) {
            return;
        }

        self.stage = Stage::Over(outcome);
        for machine in self.machines.values() {
            self.out.send_final(machine.stream, ToMachine::Dismiss(outcome));
        }
        self.out.push(Effect::Exit(outcome));
    }

    fn able(&self) -> impl Iterator<Item = &Respondent> {
        self.machines.values().filter(|machine| machine.facts().is_some())
    }

    fn awaits_trial(&self) -> bool {
        let mut machines = self.machines.values();
        machines.any(|machine| matches!(machine.answer, Answer::TrialAwaited))
    }

    /// Returns when half of the quorum is enough.
    fn patience_over_at(&self) -> Timestamp {
        let timeouts = RunTimeouts::of(self.settings.run.heartbeat_timeout);
        self.last_news.after(timeouts.startup_or_drain())
    }

    /// Returns when machines that are too few are sent away; `None` if they may wait for ever.
    fn given_up_at(&self) -> Option<Timestamp> {
        let run = &self.settings.run.recipe.run;
        let n_devices: u32 = self.able().map(Respondent::n_devices).sum();
        let is_asked = (1..self.settings.quorum.n_given_devices).contains(&n_devices);
        if !self.has_machines() || is_asked || run.pause_limit.is_zero() {
            return None;
        }

        let lacks_data = self.able().count() < self.machines.len();
        let for_data = if lacks_data { run.data_wait } else { Duration::ZERO };
        Some(self.patience_over_at().after(for_data + run.pause_limit))
    }

    fn quiet_at(&self) -> Timestamp {
        self.last_joined.after(self.settings.quorum.quiet)
    }
}

impl SurveySettings {
    fn question(&self, stream: StreamId, topic: SurveyTopic) -> Effect {
        let run = Box::new(self.run.clone());
        let message = ToMachine::Survey { topic, run };
        Effect::Send { stream, message }
    }
}

impl Quorum {
    fn is_enough_at_last<'a>(self, machines: impl Iterator<Item = &'a Respondent>) -> bool {
        let sizes = Vec::from_iter(machines.map(Respondent::n_devices));
        let n_devices: u32 = sizes.iter().sum();
        match self.n_given_devices {
            0 => self.expected.is_half_present(n_devices as usize, sizes.len()),
            n_given => n_devices >= n_given,
        }
    }

    fn is_met_by<'a>(self, machines: impl Iterator<Item = &'a Respondent>) -> bool {
        let sizes = Vec::from_iter(machines.map(Respondent::n_devices));
        sizes.len() >= self.n_machines.max(1) as usize && sizes.iter().sum::<u32>() >= self.n_devices
    }
}

impl Respondent {
    fn facts(&self) -> Option<&MachineFacts> {
        match &self.answer {
            Answer::Facts(facts) => Some(facts),
            _ => None,
        }
    }

    fn retry_at(&self) -> Option<Timestamp> {
        match self.answer {
            Answer::Failed { retry_at, .. } => retry_at,
            _ => None,
        }
    }

    fn n_devices(&self) -> u32 {
        self.hello.devices.len() as u32
    }
}
