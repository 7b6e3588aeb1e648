//! The shell of a [`Survey`]: it takes the driver's place until an automatic recipe is decided, recorded and printed.
//!
//! The streams of the daemons stay open, and pass to the driver with the opened run.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use m2t_common::UsageError;
use m2t_common::protocol::machine::{RunOutcome, Welcome};
use m2t_common::protocol::operator_command::CommandReply;
use m2t_common::protocol::status::Status;
use m2t_common::protocol::survey::Trial;
use m2t_common::recipe::TrainingPlan;
use m2t_common::records::coordinator_file::CoordinatorFile;
use m2t_coordinator_core::{Effect, Findings, Input, Quorum, RequestId, StreamId, Survey, SurveySettings};
use m2t_decision::{Decided, Observations, Overview, automatic_file};
use m2t_program::log::{Messages, warn_user};
use m2t_system::Clock;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use crate::driver_handle::{DriverCommand, Outbox};
use crate::open::SurveyNote;
use crate::{Args, OpenedRun, UndecidedRun, driver, output};

/// Time for the next machine to join, if no option says how many will. People start their workers one after another.
const QUIET: Duration = Duration::from_secs(20);
/// Least time between two published statuses, and between two lines on the wait.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) enum SurveyEnd {
    Opened(Box<OpenedRun>),
    Stopped(RunOutcome),
}

struct Shell<'a> {
    survey: Survey,
    clock: Clock,
    queue: &'a mut mpsc::Receiver<DriverCommand>,
    status: &'a watch::Sender<Status>,
    outboxes: BTreeMap<StreamId, Outbox>,
    /// What the core must know of each open stream.
    descriptions: BTreeMap<StreamId, Vec<Input>>,
    /// Of the operator whose command is being handled.
    asker: Option<oneshot::Sender<CommandReply>>,
    next_report: Instant,
    logged_wait: String,
    outcome: Option<RunOutcome>,
}

/// Returns the survey of a run, before any machine has joined.
pub(crate) fn of(run: &UndecidedRun) -> Survey {
    let recipe = run.undecided.provisional.clone();
    let heartbeat_timeout = recipe.run.heartbeat_timeout;
    Survey::new(SurveySettings {
        quorum: quorum(&run.args, heartbeat_timeout),
        run: Welcome {
            recipe,
            data: run.site.data.clone(),
            output: run.site.folder.path.clone(),
            bound: None,
            probe: run.site.folder.probe.clone(),
            heartbeat_timeout,
        },
        version: env!("CARGO_PKG_VERSION").to_owned(),
    })
}

fn quorum(args: &Args, grace: Duration) -> Quorum {
    let (n_devices, quiet) = match (args.machines, args.start_devices.or(args.world)) {
        (Some(_), _) => (args.start_devices, Duration::ZERO),
        // As in any run, machines that start together with these are counted in.
        (None, Some(n_devices)) => (Some(n_devices), grace),
        (None, None) => (None, QUIET),
    };
    Quorum {
        n_machines: args.machines.unwrap_or(1),
        n_devices: n_devices.max(args.min_devices).unwrap_or(1),
        quiet,
    }
}

/// Serves the commands of `queue` until the run is open. Fails with [`UsageError`] if no run can be made of the input.
pub(crate) async fn hold(
    run: UndecidedRun,
    queue: &mut mpsc::Receiver<DriverCommand>,
    status: &watch::Sender<Status>,
) -> anyhow::Result<SurveyEnd> {
    let folder = run.site.folder.path.clone();
    let mut shell = Shell {
        survey: of(&run),
        clock: Clock::start(),
        queue,
        status,
        outboxes: BTreeMap::new(),
        descriptions: BTreeMap::new(),
        asker: None,
        next_report: Instant::now(),
        logged_wait: String::new(),
        outcome: None,
    };

    let end = shell.decide_and_open(run).await;
    match &end {
        Ok(SurveyEnd::Opened(_)) => return end,
        Ok(SurveyEnd::Stopped(outcome)) => {
            tracing::info!("stopped before the recipe was chosen");
            let stopped = (*outcome == RunOutcome::Stopped).then_some(&CoordinatorFile::Stopped);
            output::announce(&folder, stopped);
        }
        Err(error) => {
            // After another error, the daemons wait for the next coordinator.
            if error.is::<UsageError>() {
                shell.survey.refuse();
                shell.handle(Input::Tick);
            }
            output::announce(&folder, None);
        }
    }
    status.send_replace(shell.survey.status());
    end
}

impl Shell<'_> {
    async fn decide_and_open(&mut self, run: UndecidedRun) -> anyhow::Result<SurveyEnd> {
        let Some(findings) = self.serve_until(|survey| survey.findings().cloned()).await? else {
            return self.end();
        };
        let decided = run
            .undecided
            .decide(Some(findings.data), Some(findings.devices))?;
        let plan = decided.resolved.recipe.plan(findings.data.n_samples);
        let plan = plan.map_err(UsageError::of)?;

        self.survey.try_out(decided.resolved.recipe.clone());
        let Some(trial) = self.serve_until(|survey| survey.trial().cloned()).await? else {
            return self.end();
        };

        // Weights may have to be downloaded, so the status is served meanwhile. All else waits for the core.
        let mut opening = tokio::task::spawn_blocking(move || {
            let folder = &run.site.folder.path;
            decided.record(folder)?;
            SurveyNote::write(&run.args, folder, findings.devices.n_devices, trial.notes.clone())?;
            print_plan(&run, &decided, &plan, &findings, &trial);
            run.site.open(&run.args, decided.setup())
        });
        let mut later = Vec::new();
        let mut opened = loop {
            tokio::select! {
                opened = &mut opening => break opened.context("could not open the run")??,
                Some(command) = self.queue.recv() => match command {
                    DriverCommand::Status(_) => self.execute(command),
                    other => later.push(other),
                },
            }
        };

        opened.handed_over = self.hand_over();
        opened.handed_over.extend(later);
        Ok(SurveyEnd::Opened(Box::new(opened)))
    }

    /// Returns `None` if the survey ends before `result` has one.
    async fn serve_until<T>(&mut self, result: impl Fn(&Survey) -> Option<T>) -> anyhow::Result<Option<T>> {
        loop {
            self.handle(Input::Tick);
            if self.outcome.is_some() {
                return Ok(None);
            }
            if let Some(result) = result(&self.survey) {
                return Ok(Some(result));
            }

            self.report();
            let deadline = self.survey.next_deadline().map(|due| self.clock.until(due));
            let wait = deadline.unwrap_or(Duration::MAX).min(REPORT_INTERVAL);
            // Timestamps are truncated to milliseconds.
            if let Ok(command) =
                tokio::time::timeout(wait + Duration::from_millis(1), self.queue.recv()).await
            {
                self.execute(command.context("the gRPC service ended")?);
            }
        }
    }

    fn end(&self) -> anyhow::Result<SurveyEnd> {
        match self.outcome {
            Some(outcome @ (RunOutcome::Stopped | RunOutcome::Interrupted)) => {
                Ok(SurveyEnd::Stopped(outcome))
            }
            _ => Err(UsageError::new(self.survey.reason()).into()),
        }
    }

    fn execute(&mut self, command: DriverCommand) {
        match command {
            DriverCommand::Attached { stream, outbox } => drop(self.outboxes.insert(stream, outbox)),
            DriverCommand::Broken { stream, error } => {
                driver::close_broken(self.outboxes.remove(&stream), error);
                self.handle(Input::StreamEnded { stream });
            }
            DriverCommand::Input(input) if let Some(stream) = input.described_stream() => {
                self.descriptions.entry(stream).or_default().push(input);
            }
            DriverCommand::Input(input) => {
                if let Input::StreamEnded { stream } = &input {
                    self.outboxes.remove(stream);
                    self.descriptions.remove(stream);
                }
                self.handle(input);
            }
            DriverCommand::Control(command, asker) => {
                self.asker = Some(asker);
                let request = RequestId(0);
                self.handle(Input::Command { request, command });
            }
            DriverCommand::Status(asker) => {
                let status = self.survey.status();
                self.status.send_replace(status.clone());
                // The requester may be gone.
                let _ = asker.send(status);
            }
            // Only a run has checkpoints and a disk writer.
            DriverCommand::Ask(_) | DriverCommand::Written(_) => {}
        }
    }

    fn handle(&mut self, input: Input) {
        let mut effects = Vec::new();
        self.survey.handle(self.clock.now(), input, &mut effects);

        for effect in effects {
            driver::log(&effect);
            match effect {
                Effect::Send { stream, message } => driver::send(&mut self.outboxes, stream, message),
                Effect::Close { stream } => drop(self.outboxes.remove(&stream)),
                // The operator may be gone.
                Effect::Reply { reply, .. } => drop(self.asker.take().map(|asker| asker.send(reply))),
                Effect::Exit(outcome) => self.outcome = Some(outcome),
                _ => {}
            }
        }
    }

    /// Publishes the status, and logs what the survey waits for if that has changed.
    fn report(&mut self) {
        if Instant::now() < self.next_report {
            return;
        }
        self.next_report = Instant::now() + REPORT_INTERVAL;

        let status = self.survey.status();
        if status.reason != self.logged_wait && !status.machines.is_empty() {
            tracing::info!("the run waits: {}", status.reason);
            self.logged_wait.clone_from(&status.reason);
        }
        self.status.send_replace(status);
    }

    /// Returns the commands by which a driver learns of the open streams and their machines.
    fn hand_over(&mut self) -> Vec<DriverCommand> {
        let mut commands = Vec::new();
        for (stream, outbox) in std::mem::take(&mut self.outboxes) {
            commands.push(DriverCommand::Attached { stream, outbox });
            let descriptions = self.descriptions.remove(&stream).unwrap_or_default();
            commands.extend(descriptions.into_iter().map(DriverCommand::from));
        }
        commands.extend(self.survey.hellos().map(DriverCommand::from));
        commands
    }
}

fn print_plan(
    run: &UndecidedRun,
    decided: &Decided,
    plan: &TrainingPlan,
    findings: &Findings,
    trial: &Trial,
) {
    for caveat in &trial.notes.caveats {
        warn_user(caveat);
    }

    let seen = Observations {
        init: run.args.init.as_deref(),
        labels: &findings.labels,
        images_per_second: trial.images_per_second,
    };
    let folder: &Path = run.args.output.as_ref().unwrap_or(&run.site.folder.path);
    if let Some(overview) = Overview::of(&decided.resolved.recipe, &decided.facts, plan, &seen) {
        // The run goes on without a reader.
        let _ = writeln!(Messages, "{}", overview.in_full(&automatic_file(folder)));
    }
}
