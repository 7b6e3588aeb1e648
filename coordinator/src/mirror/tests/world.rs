//! One history: an operator who repeats a command, and what happens to its coordinators.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use clap::Parser;
use m2t_common::protocol::machine::RunOutcome;
use m2t_common::protocol::manifest::CheckpointName;
use m2t_common::recipe::random::RandomStream;
use m2t_common::{Step, UsageError};
use tempfile::TempDir;

use super::coordinator::Coordinator;
use super::faults::empty;
use super::invariants::{TEACHER, Watch, has_teacher, teacher_in};
use super::machine::{Machine, State};
use super::store::{MemoryBucket, Trouble};
use crate::Args;
use crate::mirror::Store;
use crate::mirror::copy::MirrorCopy;
use crate::mirror::head::{Snapshot, StoredHead};
use crate::mirror::restore::{FolderRun, prepare};
use crate::open::{PreparedRun, prepare_with};

const DATA: &str = "photographs";
const N_STEPS: u64 = 8;
const N_EXTENDED_STEPS: u64 = 10;

/// How often the histories met each situation.
#[derive(Debug, Default)]
pub(super) struct Seen {
    pub(super) finished: u64,
    pub(super) extended: u64,
    pub(super) crashes: u64,
    pub(super) crashes_in_requests: u64,
    pub(super) crashes_in_restorations: u64,
    pub(super) continued_from_mirror: u64,
    pub(super) other_runs_refused: u64,
    pub(super) refusals: u64,
}

/// What the faults have struck so far.
#[derive(Clone, Copy, Default)]
pub(super) struct Harmed {
    pub(super) folder: bool,
    pub(super) mirror: bool,
    pub(super) records: bool,
    pub(super) has_foreign_state: bool,
    /// A foreign object has the name of a checkpoint.
    pub(super) is_in_the_way: bool,
}

pub(super) struct World<'a> {
    pub(super) output: PathBuf,
    pub(super) bucket: MemoryBucket,
    pub(super) coordinator: Option<Coordinator>,
    pub(super) watch: Watch,
    pub(super) harmed: Harmed,
    pub(super) story: Vec<String>,
    random: RandomStream,
    n_kept: u64,
    n_steps: u64,
    pub(super) seen: &'a mut Seen,
    root: TempDir,
}

/// How a start ended before it had a machine.
pub(super) enum Opened {
    Running(Box<Coordinator>),
    Finished { digest: String },
    Failed(anyhow::Error),
}

impl<'a> World<'a> {
    pub(super) fn new(seed: u64, seen: &'a mut Seen) -> Self {
        // In memory, a sync costs nothing.
        let root = TempDir::new_in("/dev/shm").or_else(|_| TempDir::new()).unwrap();
        let mut undisturbed = vec![State::initial(DATA)];
        for step in 0..N_EXTENDED_STEPS {
            let schedule = if step < N_STEPS { N_STEPS } else { N_EXTENDED_STEPS };
            undisturbed.push(undisturbed[step as usize].next(schedule));
        }
        let output = root.path().join("run");
        fs::create_dir(&output).unwrap();
        fs::write(teacher_in(&output), TEACHER).unwrap();
        Self {
            output,
            bucket: MemoryBucket::default(),
            coordinator: None,
            watch: Watch::new(undisturbed),
            harmed: Harmed::default(),
            story: Vec::new(),
            random: RandomStream::new("mirror", &[seed]),
            n_kept: 1 + seed / 2 % 3,
            n_steps: N_STEPS,
            seen,
            root,
        }
    }

    pub(super) fn live(&mut self) -> Result<()> {
        for _ in 0..1 + self.below(3) {
            self.troubled_start()?;
            match self.below(8) {
                0 => self.run_another()?,
                1 | 2 => self.crash_in_restoration()?,
                _ => {}
            }
        }
        if !self.finish()? {
            return Ok(());
        }
        self.seen.finished += 1;
        self.harmed = Harmed {
            folder: false,
            mirror: false,
            ..self.harmed
        };
        if self.below(3) > 0 {
            return Ok(());
        }
        for _ in 0..2 {
            let fault = self.draw_fault();
            self.strike(fault);
        }
        if self.below(2) == 0 {
            return self.finish().map(drop);
        }
        // An extension may be refused, but must not continue from another state.
        self.n_steps = N_EXTENDED_STEPS;
        if let Some(digest) = self
            .calm_start()?
            .ok()
            .filter(|_| self.has_checkpoint_of_extension())
        {
            self.check_result(&digest)?;
            self.seen.extended += 1;
        }
        Ok(())
    }

    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.random.below(bound)
    }

    pub(super) fn one_of<T: Clone>(&mut self, all: &[T]) -> T {
        all[self.below(all.len() as u64) as usize].clone()
    }

    /// Returns the newest checkpoint that the mirror's head lists.
    pub(super) fn mirrored_step(&self) -> Option<Step> {
        self.snapshot()?.checkpoints.last().map(CheckpointName::step)
    }

    pub(super) fn snapshot(&self) -> Option<Snapshot> {
        match StoredHead::read(&self.bucket.connect_to_read()).ok()? {
            StoredHead::Whole(head, _) => head.content().snapshot,
            _ => None,
        }
    }

    /// With both copies lost, the longer command is that of a new run.
    fn has_checkpoint_of_extension(&self) -> bool {
        let ledger = m2t_run_files::account(&self.output, &mut Default::default());
        ledger.is_some_and(|ledger| !ledger.extended.is_empty())
            || !(self.harmed.folder && self.harmed.mirror)
    }

    pub(super) fn check(&mut self) -> Result<()> {
        self.watch.check(&self.output, &self.bucket)
    }

    /// Starts the command. `trouble` strikes its first requests; without it, there is no `--mirror`.
    fn open(&mut self, data: &'static str, trouble: Option<Trouble>) -> Opened {
        let (output, n_steps, n_kept) = (self.output.display(), self.n_steps, self.n_kept);
        let extend = if n_steps > N_STEPS { "--extend" } else { "" };
        let mirror = trouble.map_or("", |_| "--mirror s3://runs/a");
        let line = format!(
            "m2t-coordinator --world 1 --insecure --output {output} {extend} {mirror} --set batch=2 --set steps={n_steps} \
             --set warmup_epochs=0 --set run.keep_checkpoints={n_kept} --set run.heartbeat_timeout=10s"
        );
        let connection = self.bucket.connect();
        connection.set(trouble.unwrap_or(Trouble::None));
        let store = trouble.map(|_| Arc::clone(&connection) as Arc<dyn Store>);
        let opened =
            prepare_with(&Args::parse_from(line.split_whitespace()), store, None).and_then(|prepared| {
                let PreparedRun::Opened(opened) = prepared else {
                    bail!("the recipe is not decided yet");
                };
                let opened = *opened;
                if let Some(digest) = opened.core.finished().map(|(_, digest)| digest.to_owned()) {
                    opened.close()?;
                    return Ok(Opened::Finished { digest });
                }
                let machine = Machine::new(data, self.story.len() as u64);
                Ok(Opened::Running(Box::new(Coordinator::new(
                    opened, connection, machine,
                ))))
            });
        let opened = opened.unwrap_or_else(Opened::Failed);
        self.story.push(match &opened {
            Opened::Running(coordinator) => format!("start from {:?}", coordinator.newest_checkpoint()),
            Opened::Finished { .. } => "start of a finished run".to_owned(),
            Opened::Failed(error) => format!("start fails: {error:#}"),
        });
        opened
    }

    /// Opens the run, which must continue from no older a checkpoint than an unharmed mirror has.
    pub(super) fn start(&mut self, trouble: Trouble) -> Result<Opened> {
        let mirrored = self.mirrored_step().filter(|_| !self.harmed.mirror);
        let opened = self.open(DATA, Some(trouble));
        self.check()?;
        if let Opened::Running(coordinator) = &opened {
            let newest = coordinator.newest_checkpoint();
            ensure!(
                newest >= mirrored,
                "it continues from {newest:?}, and the mirror has {mirrored:?}"
            );
            self.seen.continued_from_mirror += u64::from(self.harmed.folder && mirrored.is_some());
        }
        Ok(opened)
    }

    /// Makes only some of the renames of a restoration.
    fn crash_in_restoration(&mut self) -> Result<()> {
        let Some(snapshot) = &self.snapshot() else {
            return Ok(());
        };
        let (output, store) = (self.output.clone(), &self.bucket.connect_to_read());
        let state = output.join("state");
        fs::create_dir_all(&output)?;
        let Ok(mut restoration) = prepare(MirrorCopy { store, snapshot }, &FolderRun::read(&output, &state)?)
        else {
            return Ok(());
        };
        let renames = &mut restoration.changes.renames;
        if !renames.is_empty() {
            renames.truncate(self.below(renames.len() as u64) as usize);
            self.story
                .push(format!("a restoration crashes after {} renames", renames.len()));
            self.seen.crashes_in_restorations += 1;
            restoration.changes.apply()?;
        }
        self.check()
    }

    /// Empties the folder, trains on other data in it, and gives that run this run's mirror by mistake.
    fn run_another(&mut self) -> Result<()> {
        if self.mirrored_step().is_none() || self.harmed.mirror {
            return Ok(());
        }
        self.story.push("another run".to_owned());
        self.clear_folder();
        let Opened::Running(mut other) = self.open("drawings", None) else {
            return Ok(());
        };
        other.run_to_end();
        drop(other);
        let before = self.snapshot();
        let opened = self.open("drawings", Some(Trouble::None));
        self.check()?;
        let is_refused = matches!(&opened, Opened::Failed(error) if error.is::<UsageError>());
        ensure!(
            is_refused && self.snapshot() == before,
            "another run got the mirror"
        );
        self.seen.other_runs_refused += 1;
        self.clear_folder();
        Ok(())
    }

    fn clear_folder(&mut self) {
        empty(&self.output);
        self.harmed.folder = true;
        self.watch.accept_losses(&self.output, &self.bucket);
    }

    /// Runs the command without faults. Returns the digest if it exits with 0, else the reason.
    fn calm_start(&mut self) -> Result<Result<String>> {
        let mut coordinator = match self.start(Trouble::None)? {
            Opened::Running(coordinator) => coordinator,
            Opened::Finished { digest } => return Ok(Ok(digest)),
            Opened::Failed(error) => return Ok(Err(error)),
        };
        let Some(outcome) = coordinator.run_to_end() else {
            bail!("the run does not end");
        };
        let completed = coordinator.complete_mirror();
        self.check()?;
        let digest = coordinator.digest().filter(|_| outcome == RunOutcome::Finished);
        Ok(completed.and(digest.ok_or_else(|| anyhow::anyhow!("the run ends as {outcome:?}"))))
    }

    /// Repeats the command until the run is finished. It may be refused only if both copies were harmed.
    fn finish(&mut self) -> Result<bool> {
        let mut ending = self.calm_start()?;
        if ending.as_ref().is_err_and(|error| !error.is::<UsageError>()) {
            ending = self.calm_start()?;
        }
        match ending {
            Ok(digest) => self.check_result(&digest).map(|()| true),
            Err(error) => {
                self.seen.refusals += 1;
                let is_excused = self.harmed.mirror && (self.harmed.folder || self.snapshot().is_none());
                ensure!(is_excused, "the run cannot be finished: {error:#}");
                Ok(false)
            }
        }
    }

    pub(super) fn check_result(&mut self, digest: &str) -> Result<()> {
        let copy: &Path = &self.root.path().join("copy");
        let _ = fs::remove_dir_all(copy);
        // Only the journal tells a foreign state from the run's, and both of its copies may be lost.
        if self.harmed.has_foreign_state && self.harmed.records && self.harmed.mirror {
            return Ok(());
        }
        self.watch
            .check_result(self.n_steps, digest, &self.bucket, copy)?;
        ensure!(
            has_teacher(copy) || !has_teacher(&self.output),
            "the mirror lacks the teacher"
        );
        ensure!(
            has_teacher(&self.output) || !has_teacher(copy),
            "the folder lacks the teacher"
        );
        if !self.harmed.is_in_the_way {
            Watch::check_best(&self.output, copy)?;
        }
        if !self.harmed.records {
            Watch::check_records(&self.output, copy)?;
        }
        Ok(())
    }
}
