//! Turns the results of a [`Survey`] into an open run: decides the automatic recipe, records it and prints the plan.

use std::io::Write;
use std::path::Path;
use std::time::Duration;

use m2t_common::protocol::machine::Welcome;
use m2t_common::protocol::survey::Trial;
use m2t_common::recipe::TrainingPlan;
use m2t_common::{Recipe, UsageError};
use m2t_coordinator_core::{Findings, Quorum, Survey, SurveySettings};
use m2t_decision::{Decided, Observations, Overview, automatic_file};
use m2t_program::log::{Messages, warn_user};

use crate::open::SurveyNote;
use crate::{Args, OpenedRun, UndecidedRun};

/// Time for the next machine to join, if no option says how many will. People start their workers one after another.
const QUIET: Duration = Duration::from_secs(20);

/// A new run whose recipe the machines are timing.
pub(super) struct DecidedRun {
    run: UndecidedRun,
    findings: Findings,
    decided: Decided,
    plan: TrainingPlan,
}

impl DecidedRun {
    pub(super) fn of(run: UndecidedRun, findings: Findings) -> Result<Self, UsageError> {
        let decided = run
            .undecided
            .decide(Some(findings.data), Some(findings.devices))?;
        let plan = decided.resolved.recipe.plan(findings.data.n_samples);
        let plan = plan.map_err(UsageError::of)?;
        Ok(Self {
            run,
            findings,
            decided,
            plan,
        })
    }

    pub(super) fn recipe(&self) -> &Recipe {
        &self.decided.resolved.recipe
    }

    /// May take long, because weights may have to be downloaded.
    pub(super) fn open(self, trial: &Trial) -> anyhow::Result<OpenedRun> {
        let Self {
            run,
            findings,
            decided,
            plan,
        } = self;

        let folder = &run.site.folder.path;
        decided.record(folder)?;
        SurveyNote::write(&run.args, folder, findings.devices.n_devices, trial.notes.clone())?;
        print_plan(&run, &decided, &plan, &findings, trial);
        if !run.args.run.is_automatic() && !run.undecided.is_evaluation() {
            for line in decided.adjustments() {
                tracing::info!("{line}");
            }
        }
        run.site.open(&run.args, decided.setup())
    }
}

/// Returns the survey of a run, before any machine has joined.
pub(crate) fn survey_of(run: &UndecidedRun) -> Survey {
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
    let (n_devices, quiet) = match (args.machines, args.run.start_devices.or(args.run.world)) {
        (Some(_), _) => (args.run.start_devices, Duration::ZERO),
        // A named recipe needs only the images, which any machine can count.
        (None, _) if !args.run.is_automatic() => (args.run.start_devices, grace),
        // As in any run, machines that start together with these are counted in.
        (None, Some(n_devices)) => (Some(n_devices), grace),
        (None, None) => (None, QUIET),
    };
    Quorum {
        n_machines: args.machines.unwrap_or(1),
        n_devices: n_devices.max(args.run.min_devices).unwrap_or(1),
        n_given_devices: args.run.start_devices.max(args.run.min_devices).unwrap_or(0),
        expected: args.expected_cluster(),
        quiet,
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
        init: run.args.run.init.as_ref(),
        labels: &findings.labels,
        images_per_second: trial.images_per_second,
        warning: None,
        copies: None,
    };
    let folder: &Path = run.args.run.output.as_ref().unwrap_or(&run.site.folder.path);
    if let Some(overview) = Overview::of(&decided.resolved, &decided.facts, plan, &seen) {
        // The run goes on without a reader.
        let _ = writeln!(Messages, "{}", overview.in_full(&automatic_file(folder)));
    }
}
