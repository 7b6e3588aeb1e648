//! What must hold after every operation of m2t, whatever the faults have left.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::ensure;
use m2t_common::Step;
use m2t_common::protocol::manifest::{CheckpointName, STATE_FILE};
use m2t_common::recipe::Distillation;
use m2t_run_files::checkpoints::{CheckpointFolder, VerifyDepth};
use m2t_run_files::seal::Seal;
use m2t_run_files::{METRICS, chain};

use super::machine::{BEST, State};
use super::store::MemoryBucket;
use crate::mirror::head::{hash, in_checkpoint};
use crate::mirror::restore::{Restored, restore};

pub(super) const TEACHER: &[u8] = b"a frozen teacher";

pub(super) fn teacher_in(folder: &Path) -> PathBuf {
    let digest = hash(TEACHER);
    folder.join(Distillation::file_of_digest(&digest))
}

pub(super) fn has_teacher(folder: &Path) -> bool {
    fs::read(teacher_in(folder)).is_ok_and(|found| found == TEACHER)
}

pub(super) struct Watch {
    /// The states of an undisturbed run, by step.
    pub(super) undisturbed: Vec<State>,
    pub(super) foreign_objects: BTreeMap<String, Vec<u8>>,
    pub(super) foreign_files: BTreeSet<PathBuf>,
    newest_anywhere: Option<Step>,
    newest_in_mirror: Option<Step>,
}

impl Watch {
    pub(super) fn new(undisturbed: Vec<State>) -> Self {
        Self {
            undisturbed,
            foreign_objects: BTreeMap::new(),
            foreign_files: BTreeSet::new(),
            newest_anywhere: None,
            newest_in_mirror: None,
        }
    }

    /// What a fault destroys is not m2t's doing.
    pub(super) fn accept_losses(&mut self, output: &Path, bucket: &MemoryBucket) {
        self.newest_in_mirror = self.in_mirror(bucket);
        self.newest_anywhere = self.newest_in_mirror.max(self.in_folder(output));
        self.foreign_files.retain(|path| path.exists());
        self.foreign_objects
            .retain(|name, _| bucket.objects().contains_key(name));
    }

    /// The newest checkpoint is still somewhere, the mirror's newest is still in the mirror, and nothing foreign is
    /// deleted or replaced.
    pub(super) fn check(&mut self, output: &Path, bucket: &MemoryBucket) -> anyhow::Result<()> {
        let in_mirror = self.in_mirror(bucket);
        let anywhere = in_mirror.max(self.in_folder(output));
        let (had, mirror_had) = (self.newest_anywhere, self.newest_in_mirror);
        ensure!(
            anywhere >= had,
            "the newest checkpoint was {had:?}, and is {anywhere:?}"
        );
        ensure!(
            in_mirror >= mirror_had,
            "the mirror had {mirror_had:?}, and has {in_mirror:?}"
        );
        self.newest_anywhere = anywhere;
        self.newest_in_mirror = in_mirror;
        for (name, content) in &self.foreign_objects {
            let is_kept = bucket
                .objects()
                .get(name)
                .is_some_and(|(found, _)| found == content);
            ensure!(is_kept, "the foreign object {name} was deleted or replaced");
        }
        for path in &self.foreign_files {
            ensure!(path.exists(), "the foreign file {} was deleted", path.display());
        }
        Ok(())
    }

    /// A run that ended with 0 has the undisturbed digest, and a reader restores it into the empty folder `copy`.
    pub(super) fn check_result(
        &self,
        step: u64,
        digest: &str,
        bucket: &MemoryBucket,
        copy: &Path,
    ) -> anyhow::Result<()> {
        let expected = &self.undisturbed[step as usize];
        ensure!(digest == expected.digest, "the run ended with another digest");
        let restored = restore(&bucket.connect_to_read(), copy)?;
        ensure!(restored == Restored::Run, "the restoration found {restored:?}");
        let last =
            CheckpointFolder::of(copy).whole(&CheckpointName::new(expected.step), VerifyDepth::Bytes)?;
        ensure!(last.state_digest == digest, "the restored run has another digest");
        Ok(())
    }

    /// The restored run has the best checkpoint, if the folder has it and the run keeps it.
    pub(super) fn check_best(output: &Path, run: &Path) -> anyhow::Result<()> {
        let has_best = |folder| {
            CheckpointFolder::of(folder)
                .whole(&CheckpointName::new(BEST), VerifyDepth::Bytes)
                .is_ok()
        };
        ensure!(
            has_best(run) || !has_best(output),
            "the mirror lacks the best checkpoint"
        );
        Ok(())
    }

    /// The restored run has the folder's metrics, which are those that were sealed.
    pub(super) fn check_records(output: &Path, run: &Path) -> anyhow::Result<()> {
        let metrics = fs::read_to_string(run.join(METRICS))?;
        ensure!(
            metrics == fs::read_to_string(output.join(METRICS))?,
            "the metrics differ"
        );
        ensure!(chain::link("", &metrics) == metrics, "the hash chain is broken");
        // A coordinator may crash between the end of the run and its seal.
        if let Some(seal) = Seal::read(run)? {
            ensure!(
                seal.checksum(METRICS) == Seal::compute(run)?.checksum(METRICS),
                "the seal differs"
            );
        }
        Ok(())
    }

    fn in_mirror(&self, bucket: &MemoryBucket) -> Option<Step> {
        let objects = bucket.objects();
        self.newest(|name| Some(objects.get(&in_checkpoint(name, STATE_FILE))?.0.clone()))
    }

    /// Also looks where m2t sets things aside.
    fn in_folder(&self, output: &Path) -> Option<Step> {
        let aside = fs::read_dir(output.join("set-aside"))
            .into_iter()
            .flatten()
            .flatten();
        let places: Vec<_> = aside
            .map(|entry| entry.path())
            .chain([output.to_owned()])
            .collect();
        let in_place = |(place, ending): (&PathBuf, &str)| {
            let folder = CheckpointFolder::of(place);
            self.newest(|name| fs::read(folder.path(name).with_extension(ending).join(STATE_FILE)).ok())
        };
        let with_endings = places.iter().flat_map(|place| [(place, ""), (place, "damaged")]);
        with_endings.filter_map(in_place).max()
    }

    fn newest(&self, read: impl Fn(&CheckpointName) -> Option<Vec<u8>>) -> Option<Step> {
        let is_there = |state: &&State| {
            read(&CheckpointName::new(state.step)).as_deref() == Some(state.digest.as_bytes())
        };
        self.undisturbed.iter().rfind(is_there).map(|state| state.step)
    }
}
