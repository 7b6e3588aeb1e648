//! Prepares a run: recipe, output folder, journal, checkpoints. Refuses invalid input before the run starts.

mod admission;
mod messages;
mod recipe;
mod result;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use m2t_common::recipe::timeouts::RunTimeouts;
use m2t_common::records::CoordinatorFile;
use m2t_common::{Recipe, UsageError, refuse, usage};
use m2t_coordinator_core::{Core, CoreSettings, DiskState, JournalRecord};
use m2t_decision::{RunSetup, Undecided};
use m2t_run_files::journal::{JOURNAL, OUTDATED, STATE};
use m2t_run_files::mirror_location;
use m2t_run_files::{WeightsSource, measure_log};
use m2t_system::host_name;

use crate::args::PageAddress;
use crate::journal::{Journal, RedbJournal};
use crate::lost_journal::{missing_records, set_damaged_aside};
use crate::mirror::{self, Mirror, Store};
use crate::output::failed;
use crate::output::{self, LockedFolder, OutputFolder};
use crate::run_history::RunHistory;
use crate::security::{self, Security};
use crate::{Args, Savepoint, init, teacher};
use admission::Admission;
pub use messages::Ending;
use messages::Greeting;
pub(crate) use recipe::SurveyNote;
use recipe::{Decision, RecipeOrigin};

/// A run as the coordinator finds it at its start.
pub enum PreparedRun {
    Opened(Box<OpenedRun>),
    Undecided(Box<UndecidedRun>),
}

/// A new run whose recipe needs the workers' reports.
pub struct UndecidedRun {
    pub(crate) args: Args,
    pub(crate) undecided: Undecided,
    pub(crate) site: Site,
    pub(crate) security: Option<Arc<Security>>,
}

/// The locations of a run. Nobody else uses its output folder and its mirror.
pub(crate) struct Site {
    pub(crate) data: PathBuf,
    pub(crate) folder: LockedFolder,
    mirror: Option<Mirror>,
    announcement: Announcement,
}

/// Whose address the output folder has when the run is opened.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Announcement {
    /// That of an earlier coordinator, if any.
    Stale,
    /// This coordinator has listened during its survey.
    Own,
}

pub struct OpenedRun {
    pub(crate) core: Core,
    pub(crate) disk: DiskState,
    pub(crate) settings: CoreSettings,
    pub(crate) journal: Box<dyn Journal>,
    pub(crate) output: OutputFolder,
    pub(crate) history: RunHistory,
    pub(crate) security: Option<Arc<Security>>,
    pub(crate) mirror: Option<Mirror>,
    pub(crate) savepoint: Savepoint,
    /// Where the run's first weights are now, if the command gave them under another name.
    pub(crate) weights: Option<WeightsSource>,
    /// Whether this start has extended a finished run.
    pub(crate) is_extension: bool,
    pub(crate) is_service: bool,
    /// Whether the recipe is ImageNet's only because `--world` named no other.
    pub(crate) assumes_imagenet: bool,
}

/// Prepares a new run, or one to be continued, which it first stores in `savepoint`. Fails with [`UsageError`] if the input
/// cannot be used.
pub fn prepare(args: &Args, savepoint: Option<&Savepoint>) -> anyhow::Result<PreparedRun> {
    let store = args.run.mirror.as_deref().map(mirror::bucket).transpose()?;
    prepare_with(args, store, savepoint)
}

/// `store` is that of the mirror.
pub(crate) fn prepare_with(
    args: &Args,
    store: Option<Arc<dyn Store>>,
    savepoint: Option<&Savepoint>,
) -> anyhow::Result<PreparedRun> {
    let args = &Args {
        run: args.run.clone().completed(),
        ..args.clone()
    };
    let origin = RecipeOrigin::of(args)?;
    let output_folder = absolute("--output", &origin.output(&args.run)?)?;
    let state = args.state_of(&output_folder);
    security::refuse_state_of_another_user(&state)?;

    // The rest reads the folder, which the mirror may have to fill first.
    let (locked, mirror) = open_mirror(args, store, &output_folder, origin.provisional())?.unzip();
    mirror::require_whole(&output_folder)?;

    let decision = origin.decide(args, &output_folder)?;
    match &decision {
        Decision::Made(setup) => {
            check(&setup.recipe)?;
            device_limits(args, &setup.recipe, &output_folder)?;
        }
        Decision::AwaitsWorkers(undecided) => check(&undecided.provisional)?,
    }

    let site = Site {
        data: data_location(args)?,
        folder: locked.map_or_else(|| LockedFolder::take(&output_folder), Ok)?,
        mirror,
        announcement: match decision {
            Decision::Made(_) => Announcement::Stale,
            Decision::AwaitsWorkers(_) => Announcement::Own,
        },
    };
    if let Decision::AwaitsWorkers(undecided) = &decision
        && undecided.is_evaluation()
    {
        // A run may delete its checkpoint before the workers come.
        teacher::provide_encoder(&undecided.provisional, &output_folder)?;
    }

    Ok(match decision {
        Decision::Made(setup) => {
            if let Some(savepoint) = savepoint {
                savepoint.take(&site.folder, &state, setup.start.way)?;
            }
            PreparedRun::Opened(Box::new(OpenedRun {
                savepoint: savepoint.cloned().unwrap_or_default(),
                ..site.open(args, *setup)?
            }))
        }
        Decision::AwaitsWorkers(undecided) => PreparedRun::Undecided(Box::new(UndecidedRun {
            args: args.clone(),
            undecided: *undecided,
            security: open_security(args, &output_folder, &site.folder.probe)?,
            site,
        })),
    })
}

impl Site {
    /// Compares the run with its journal, and only then writes to its folder.
    pub(crate) fn open(self, args: &Args, mut setup: RunSetup) -> anyhow::Result<OpenedRun> {
        tracing::debug!("the run {}", setup.start.way);
        teacher::provide_loss(&mut setup.recipe, &self.folder.path)?;
        init::branch(&setup, &self.folder.path)?;
        let mut output = OutputFolder::open(self.folder)?;
        let limits = device_limits(args, &setup.recipe, &output.folder)?;
        init::check_without_weights(&setup.recipe, &output.folder, setup.init.as_ref())?;

        let settings = CoreSettings {
            start_devices: limits.to_start,
            is_minimum_given: args.is_minimum_given(),
            n_machines: args.machines,
            min_devices: limits.to_continue,
            replace_wait: args.replace_wait,
            deadline: args.run.deadline.budget().map(|budget| budget.deadline.clone()),
            job_stop: m2t_program::time::job_stop(),
            continuation: m2t_decision::continuation_command(&args.run, &setup.recipe, &output.folder),
            data: self.data,
            output: output.folder.clone(),
            probe: output.probe.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            recipe: setup.recipe.clone(),
        };

        let security = open_security(args, &output.folder, &settings.probe)?;
        let state = args.state_of(&output.folder);
        let (mut journal, records) = open_journal(&state, &output.folder, self.mirror.as_ref())?;
        let admission = Admission::of(records, &settings, &setup, args, output.last_step()?)?;

        if admission.core.finished().is_none() && self.announcement == Announcement::Stale {
            // Other machines must neither take an extended run for finished, nor look for a killed coordinator.
            output.announce(None);
        }
        if let Some(cause) = settings.recipe.needs_whole_ranks()
            && settings.recipe.run.elastic
        {
            m2t_program::log::warn_user(&format!(
                "the run keeps whole ranks instead of being elastic: {cause}"
            ));
        }
        let is_extension = args.run.extend && admission.reopens();
        let (core, mut disk) = admission.record(&mut *journal, &mut output, &settings.recipe)?;
        read_progress(&mut disk, &mut output, &settings.recipe)?;

        let default = output.folder.join(STATE);
        let is_elsewhere =
            |folder| std::fs::canonicalize(&default).ok() != std::fs::canonicalize(folder).ok();
        if security.is_none() || is_elsewhere(args.credentials.as_ref().unwrap_or(&state)) {
            security::remove_tokens(&default);
        }

        // The files of a finished run stay as they were sealed.
        if core.finished().is_none() {
            output.remove_seal()?;
            if is_elsewhere(&state) {
                // Audits must not trust a journal that the run has left behind. Usually there is none.
                let _ = std::fs::rename(default.join(JOURNAL), default.join(OUTDATED));
            }
            disk.samples = output.keep_samples(settings.recipe.run.ledger, disk.metrics)?;
            output.write_recipe(&settings.recipe)?;
            output.write_data_location(&settings.data);
        } else {
            warn_of_changed_keys(&settings.recipe, &output.folder);
        }

        if args.run.extend && core.finished().is_none() {
            output.ledger = Some(core.run_ledger());
            output.write()?;
        }

        Ok(OpenedRun {
            history: RunHistory::new(&output.folder, &disk),
            core,
            disk,
            settings,
            journal,
            output,
            security,
            mirror: self.mirror,
            savepoint: Savepoint::default(),
            weights: setup.start.weights,
            is_extension,
            is_service: args.service,
            assumes_imagenet: args.run.experiment.is_none(),
        })
    }
}

/// Keys that decide the result are refused, and no step is left on which the others could act.
fn warn_of_changed_keys(recipe: &Recipe, finished: &Path) {
    let changed = m2t_run_files::begun_recipe(finished).map(|stored| recipe.changed_keys(&stored));
    if let Some(keys) = changed.filter(|keys| !keys.is_empty()) {
        m2t_program::log::warn_user(&format!(
            "the run has finished, so it keeps its own {}; hint: m2t knn and m2t probe evaluate it in other ways",
            keys.join(", ")
        ));
    }
}

/// Adds what the records in the output folder say about the steps so far.
fn read_progress(disk: &mut DiskState, output: &mut OutputFolder, recipe: &Recipe) -> anyhow::Result<()> {
    let ledger = m2t_run_files::account(&output.folder, &mut m2t_run_files::Warnings::default());
    disk.goodput = ledger.and_then(|ledger| ledger.goodput).unwrap_or_default();
    disk.initial_weights = init::weights_of(&output.folder);
    disk.evaluations = output.evaluations.all(|line| serde_json::from_str(line).ok())?;
    disk.measures = measure_log::history(&output.folder, recipe)?;
    Ok(())
}

/// Refuses the keys whose values only a coordinator can judge.
fn check(recipe: &Recipe) -> anyhow::Result<()> {
    let timeouts = RunTimeouts::of(recipe.run.heartbeat_timeout);
    timeouts.check().map_err(UsageError::of)?;
    Ok(m2t_bucket::data_paths::refuse_malformed(&recipe.run.evaluate_on)?)
}

fn data_location(args: &Args) -> anyhow::Result<PathBuf> {
    let data = m2t_bucket::data_paths::absolute(&args.run.data())?;
    if data.to_str().is_none() {
        refuse!("--data {} is not UTF-8; choose another path", data.display());
    }
    Ok(data)
}

/// The fewest devices with which a run trains.
struct DeviceLimits {
    to_start: u32,
    to_continue: u32,
}

fn device_limits(args: &Args, recipe: &Recipe, output: &Path) -> Result<DeviceLimits, UsageError> {
    let world = recipe.training.world;
    let to_continue = within_world("--min-devices", args.run.min_devices.unwrap_or(1), world)?;
    let given = args.run.start_devices.or(args.run.min_devices);

    let surveyed = SurveyNote::read(args, output).map(|note| note.n_devices);
    let to_start = if args.run.is_automatic() || (recipe.training.linear.is_some() && surveyed.is_some()) {
        // The user cannot know the world, which few images keep small.
        args.run
            .start_devices
            .or(surveyed)
            .or(given)
            .unwrap_or(world)
            .min(world)
    } else {
        within_world("--start-devices", given.unwrap_or(world), world)?
    };
    Ok(DeviceLimits {
        to_start: to_start.max(to_continue),
        to_continue,
    })
}

/// Refuses more devices than the run has ranks.
fn within_world(option: &str, n: u32, world: u32) -> Result<u32, UsageError> {
    if n > world {
        refuse!("{option} {n} is more than the world of {world} ranks; give at most {world}");
    }
    Ok(n)
}

fn open_mirror(
    args: &Args,
    store: Option<Arc<dyn Store>>,
    output: &Path,
    recipe: &Recipe,
) -> anyhow::Result<Option<(LockedFolder, Mirror)>> {
    // A finished run that stays so has nothing to add to its mirror.
    let trains = args.run.extend || !output.join(m2t_run_files::SEAL).exists();
    let store = match store {
        Some(store) => store,
        None if trains && let Some(earlier) = mirror_location::read(output)? => mirror::bucket(&earlier)?,
        None => return Ok(None),
    };

    let mut locked = LockedFolder::take(output)?;
    let state = args.state_of(output);
    let mirror = Mirror::open(store, &mut locked, &state, recipe.run.heartbeat_timeout)?;
    if let Some(address) = &args.run.mirror {
        mirror_location::write(output, address).map_err(failed("write", output))?;
    }
    Ok(Some((locked, mirror)))
}

/// Returns the names and addresses of this host, for its certificate.
fn names_of(args: &Args) -> Vec<String> {
    let page = match args.http {
        Some(PageAddress::At(address)) => Some(address),
        Some(PageAddress::Off) | None => None,
    };

    let given = [args.listen, page].into_iter().flatten();
    let given = given.filter(|address| !address.ip().is_unspecified());
    let mut names: Vec<String> = given.map(|address| address.ip().to_string()).collect();
    names.extend(["localhost", "127.0.0.1", "::1", &host_name()].map(str::to_owned));

    names.sort_unstable();
    names.dedup();
    names
}

/// Returns `None` with `--insecure`.
fn open_security(args: &Args, output: &Path, probe: &str) -> anyhow::Result<Option<Arc<Security>>> {
    if args.insecure {
        return Ok(None);
    }

    let mut folder = args.credentials.clone().unwrap_or_else(|| args.state_of(output));
    if args.credentials.is_none() && args.state.is_none() {
        let state = folder;
        m2t_system::make_private_folder(&state)
            .map_err(|e| usage!("could not create {}: {e}", state.display()))?;
        folder = security::place_of_secrets(&state);
        if folder != state {
            security::remove_tokens(&state);
            tracing::info!(
                "the output folder's file system ignores permissions, so the tokens are in {}",
                folder.display()
            );
        }
    }
    let mut security = Security::open(&folder, &args.tls, args.keyring.clone(), names_of(args))?;
    if args.credentials.is_some() {
        security.run = Some(probe.to_owned());
    }
    Ok(Some(Arc::new(security)))
}

/// Opens the journal, and completes it from the output folder if it lacks a part of the run.
fn open_journal(
    state: &Path,
    output: &Path,
    mirror: Option<&Mirror>,
) -> anyhow::Result<(Box<dyn Journal>, Vec<JournalRecord>)> {
    set_damaged_aside(state, output)?;
    let (mut journal, mut records) = RedbJournal::open(state)
        .map_err(|e| usage!("{e:#}; choose another folder with m2t-coordinator --state"))?;

    let mut missing = missing_records(&records, output);
    if !missing.is_empty() {
        tracing::warn!(
            "the journal in {} lacks a part of the run, so it is completed from {}",
            state.display(),
            output.display()
        );
    }
    if let Some(point) = m2t_run_files::branch::point(output)?
        && !records
            .iter()
            .any(|record| matches!(record, JournalRecord::Branched(_)))
    {
        missing.push(JournalRecord::Branched(Box::new(point.inherited)));
    }
    if !missing.is_empty() {
        journal.append(&missing)?;
        records.extend(missing);
    }

    let journal: Box<dyn Journal> = match mirror {
        Some(mirror) => mirror.feed.follow(Box::new(journal), &records),
        None => Box::new(journal),
    };
    Ok((journal, records))
}

/// Makes a path absolute, because other machines receive it as text. Refuses a path that is not UTF-8.
fn absolute(flag: &str, path: &Path) -> anyhow::Result<PathBuf> {
    let shown = path.display();
    let absolute = std::path::absolute(path).map_err(|e| usage!("{flag} {shown} is not a path: {e}"))?;
    if absolute.to_str().is_none() {
        refuse!("{flag} {shown} is not UTF-8; choose another path");
    }
    Ok(absolute)
}

impl OpenedRun {
    /// Returns a message if there is nothing left to do.
    pub fn finished_message(&self) -> Option<String> {
        let (step, digest) = self.core.finished()?;
        self.output.announce(Some(&CoordinatorFile::Finished));
        if messages::is_among_rows() {
            return Some(format!(
                "finished  already, at step {step}; to train longer, add --extend and more epochs"
            ));
        }

        Some(format!(
            "the run in {} finished at step {step}; the state's digest is {digest}\nto train it longer, repeat the command with --extend and more epochs",
            self.settings.output.display()
        ))
    }

    /// Closes a run that has nothing left to do. Completes its mirror, which the last coordinator may not have.
    pub fn close(self) -> anyhow::Result<()> {
        let Some(mirror) = self.mirror else {
            return Ok(());
        };

        mirror.feed.settle(None);
        mirror.start(None, &self.history)?.finish()
    }
}

impl PreparedRun {
    /// Writes the coordinator's addresses to the output folder, and then returns the message that it listens. Whoever has
    /// read the message can therefore reach it through the folder.
    pub fn announce(&self, args: &Args, listeners: &crate::Listeners) -> std::io::Result<String> {
        let listening = CoordinatorFile::Listening(listeners.addresses());
        output::announce(self.folder(), Some(&listening));

        let (data, settings, recipe) = match self {
            Self::Opened(opened) => (
                &opened.settings.data,
                Some(&opened.settings),
                &opened.settings.recipe,
            ),
            Self::Undecided(run) => (&run.site.data, None, &run.undecided.provisional),
        };
        let greeting = Greeting {
            data,
            output: self.folder(),
            settings,
            heartbeat_timeout: recipe.run.heartbeat_timeout,
            security: self.security().map(Arc::as_ref),
        };
        greeting.text(args, listeners)
    }

    pub fn ending(&self) -> Ending {
        let is_wanted = !RunSetup::is_inherited();
        Ending(is_wanted.then(|| self.folder().to_owned()))
    }

    pub fn folder(&self) -> &Path {
        match self {
            Self::Opened(opened) => &opened.settings.output,
            Self::Undecided(run) => &run.site.folder.path,
        }
    }

    pub(crate) fn probe(&self) -> &str {
        match self {
            Self::Opened(opened) => &opened.settings.probe,
            Self::Undecided(run) => &run.site.folder.probe,
        }
    }

    pub(crate) fn is_service(&self) -> bool {
        match self {
            Self::Opened(opened) => opened.is_service,
            Self::Undecided(run) => run.args.service,
        }
    }

    pub(crate) fn security(&self) -> Option<&Arc<Security>> {
        match self {
            Self::Opened(opened) => opened.security.as_ref(),
            Self::Undecided(run) => run.security.as_ref(),
        }
    }
}

#[cfg(test)]
mod tests;
