//! Prepares a run: recipe, output folder, journal, checkpoints. Refuses invalid input before the run starts.

mod messages;
mod recipe;
mod result;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail};
use m2t_common::recipe::presets::USUAL_DATA;
use m2t_common::recipe::timeouts::RunTimeouts;
use m2t_common::records::coordinator_file::CoordinatorFile;
use m2t_common::records::journal::JournalState;
use m2t_common::{Recipe, Step, UsageError, usage};
use m2t_coordinator_core::{Core, CoreSettings, DiskState, JournalRecord};
use m2t_run_files::MetricsLine;
use m2t_run_files::journal::{JOURNAL, OUTDATED, STATE};
use m2t_system::{address_of_route, host_name};

use crate::args::PageAddress;
use crate::checkpoints::Checkpoints;
use crate::journal::{Journal, RedbJournal};
use crate::lost_journal::{missing_records, set_damaged_aside};
use crate::mirror::{self, Mirror, Store};
use crate::output::{LockedFolder, OutputFolder};
use crate::run_history::RunHistory;
use crate::security::{self, Security};
use crate::{Args, init};
use recipe::Decision;

pub struct OpenedRun {
    pub(crate) core: Core,
    pub(crate) disk: DiskState,
    pub(crate) settings: CoreSettings,
    pub(crate) journal: Box<dyn Journal>,
    pub(crate) output: OutputFolder,
    pub(crate) history: RunHistory,
    pub(crate) security: Option<Arc<Security>>,
    pub(crate) mirror: Option<Mirror>,
    pub(crate) is_service: bool,
}

/// Opens a new run, or one to be continued. Fails with [`UsageError`] if the input cannot be used.
pub fn open(args: &Args) -> anyhow::Result<OpenedRun> {
    let store = args.mirror.as_deref().map(mirror::bucket).transpose()?;
    open_with(args, store)
}

/// `store` is that of the mirror.
pub(crate) fn open_with(args: &Args, store: Option<Arc<dyn Store>>) -> anyhow::Result<OpenedRun> {
    let request = recipe::request(args)?;
    let provisional = recipe::provisional(&request)?;
    let usual_output = Path::new("outputs").join(&provisional.name);
    let output_folder = absolute("--output", args.output.as_ref().unwrap_or(&usual_output))?;

    // The rest reads the folder, which the mirror may have to fill first.
    let (locked, mirror) = open_mirror(args, store, &output_folder, &provisional)?.unzip();
    mirror::require_whole(&output_folder)?;

    let Decision {
        recipe,
        init,
        teacher,
    } = Decision::make(args, &request, &provisional, &output_folder)?;
    init::warn_without_weights(&recipe, &output_folder, init.as_ref());

    let world = recipe.training.world;
    let min_devices = within_world("--min-devices", args.min_devices.unwrap_or(1), world)?;
    let start_devices = args.start_devices.or(args.min_devices).unwrap_or(world);
    let start_devices = within_world("--start-devices", start_devices, world)?;

    let timeouts = RunTimeouts::of(recipe.run.heartbeat_timeout);
    timeouts.check().map_err(UsageError::of)?;
    m2t_bucket::data_paths::refuse_malformed(&recipe.run.evaluate_on)?;

    let data = m2t_bucket::data_paths::join_any(&args.data);
    let data = m2t_bucket::data_paths::absolute(data.as_deref().unwrap_or(Path::new(USUAL_DATA)))?;
    if data.to_str().is_none() {
        bail!(usage!(
            "--data {} is not UTF-8; choose another path",
            data.display()
        ));
    }

    let output = OutputFolder::open(locked.map_or_else(|| LockedFolder::take(&output_folder), Ok)?)?;
    crate::teacher::provide(&recipe, teacher.as_ref(), &output_folder)?;
    if let Some(init) = &init {
        init::import(init, &recipe, &output_folder)?;
    }

    let settings = CoreSettings {
        start_devices: start_devices.max(min_devices),
        min_devices,
        replace_wait: args.replace_wait,
        data,
        output: output_folder,
        probe: output.probe.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        recipe,
    };
    resume_or_begin(args, settings, output, mirror)
}

/// Refuses more devices than the run has ranks.
fn within_world(option: &str, n: u32, world: u32) -> Result<u32, UsageError> {
    if n > world {
        return Err(usage!(
            "{option} {n} is more than the world of {world} ranks; give at most {world}"
        ));
    }
    Ok(n)
}

fn open_mirror(
    args: &Args,
    store: Option<Arc<dyn Store>>,
    output: &Path,
    recipe: &Recipe,
) -> anyhow::Result<Option<(LockedFolder, Mirror)>> {
    let Some(store) = store else {
        return Ok(None);
    };

    let mut locked = LockedFolder::take(output)?;
    let state = args.state.clone().unwrap_or_else(|| output.join(STATE));
    let mirror = Mirror::open(store, &mut locked, &state, recipe.run.heartbeat_timeout)?;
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

/// Opens journal and checkpoints. Refuses a recipe that differs from the one they were made with, unless no step
/// was done with that.
fn resume_or_begin(
    args: &Args,
    settings: CoreSettings,
    mut output: OutputFolder,
    mirror: Option<Mirror>,
) -> anyhow::Result<OpenedRun> {
    let default = output.folder.join(STATE);
    let state = args.state.clone().unwrap_or_else(|| default.clone());
    let is_elsewhere = |folder| std::fs::canonicalize(&default).ok() != std::fs::canonicalize(folder).ok();
    let credentials = args.credentials.as_ref().unwrap_or(&state);
    let security = open_security(args, credentials, &settings)?;
    if security.is_none() || is_elsewhere(credentials) {
        security::remove_tokens(&default);
    }

    let (mut journal, mut records) = open_journal(&state, &output.folder, mirror.as_ref())?;
    let checkpoints = Checkpoints::of(&output.folder);
    let reopening = result::reopening(&records, &checkpoints, &settings.recipe, args)?;
    if !reopening.is_empty() {
        // A crash must not leave the announcement of the end, from which a lost journal is completed.
        output.announce(None);
        journal.append(&reopening)?;
        records.extend(reopening);
    }

    let journalled = JournalState::of(&records);
    let last_step = output.last_step()?;
    let has_other_recipe =
        (journalled.recipe.as_ref()).is_some_and(|then| !settings.recipe.differences(then).is_empty());
    let is_begun_anew = last_step == Step(0) && !journalled.has_begun() && has_other_recipe;
    if is_begun_anew {
        // The last generation may not have ended, for example after a crash.
        records.push(JournalRecord::Ended);
    }

    let core = Core::new(settings.clone(), records).map_err(UsageError::of)?;
    if core.finished().is_none() {
        // Other machines must neither take an extended run for finished, nor look for a killed coordinator.
        output.announce(None);
    }
    // A checkpoint from the mirror may be older than the extension.
    if core.finished().is_none() && !core.run_ledger().extended.is_empty() {
        checkpoints.adopt(&settings.recipe)?;
    }

    let mut disk = checkpoints
        .scan(&settings.recipe)
        .with_context(|| format!("could not look for checkpoints in {}", output.folder.display()))?
        .map_err(UsageError::of)?;
    if is_begun_anew {
        journal.append(&[JournalRecord::Ended])?;
        output.forget_evaluations()?;
    }

    let ledger = m2t_run_files::account(&output.folder, &mut m2t_run_files::Warnings::default());
    disk.goodput = ledger.and_then(|ledger| ledger.goodput).unwrap_or_default();
    disk.metrics = last_step;
    disk.initial_weights = init::weights_of(&output.folder);
    disk.evaluations = output.evaluations.all(|line| serde_json::from_str(line).ok())?;
    disk.measures = MetricsLine::measure_history(&output.folder, &settings.recipe)?;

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
    }

    if args.extend && core.finished().is_none() {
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
        mirror,
        is_service: args.service,
    })
}

/// Returns `None` with `--insecure`.
fn open_security(
    args: &Args,
    folder: &Path,
    settings: &CoreSettings,
) -> anyhow::Result<Option<Arc<Security>>> {
    if args.insecure {
        return Ok(None);
    }

    let mut security = Security::open(folder, &args.tls, args.keyring.clone(), names_of(args))?;
    if args.credentials.is_some() {
        security.run = Some(settings.probe.clone());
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

    let missing = missing_records(&records, output);
    if !missing.is_empty() {
        tracing::warn!(
            "the journal in {} lacks a part of the run, so it is completed from {}",
            state.display(),
            output.display()
        );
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
        bail!(usage!("{flag} {shown} is not UTF-8; choose another path"));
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

    /// Writes the coordinator's addresses to the output folder, and then returns the message that it listens. Whoever has
    /// read the message can therefore reach it through the folder.
    pub fn announce(&self, args: &Args, listeners: &crate::Listeners) -> std::io::Result<String> {
        let listening = CoordinatorFile::Listening(addresses(listeners.grpc.local_addr()?));
        self.output.announce(Some(&listening));
        self.startup_message(args, listeners)
    }
}

/// Returns the addresses of a coordinator that listens on `address`, in the order in which others should try them.
fn addresses(address: SocketAddr) -> Vec<String> {
    // Names of cloned machines may resolve to the machine that asks, so the route's address comes first.
    let by_route = address.ip().is_unspecified().then(address_of_route).flatten();
    let by_route = by_route.map(|ip| SocketAddr::new(ip, address.port()).to_string());
    by_route.into_iter().chain([reachable(address)]).collect()
}

/// Returns the address as other machines can use it: this host's name replaces an unspecified address.
fn reachable(address: SocketAddr) -> String {
    if !address.ip().is_unspecified() {
        return address.to_string();
    }
    format!("{}:{}", host_name(), address.port())
}

#[cfg(test)]
mod tests;
