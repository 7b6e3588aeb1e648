//! Damage, loss, delay and foreign writes, in the folder, the spool and the mirror.

use std::fs;
use std::path::{Path, PathBuf};

use m2t_common::Step;
use m2t_common::protocol::manifest::{CheckpointName, MANIFEST_FILE, STATE_FILE};
use m2t_run_files::checkpoints::{CHECKPOINTS, CheckpointFolder};
use m2t_run_files::record_names;

use super::machine::State;
use super::store::Trouble;
use super::world::World;
use crate::mirror::head::{HEAD, hash, in_checkpoint, segment};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    OneCheckpoint(Harm),
    AllCheckpoints(Harm),
    Record(Harm),
    Journal(Harm),
    LostFolder,
    /// `rm -r out/*`, which leaves the hidden files.
    EmptiedFolder,
    /// A whole checkpoint of another run takes the place of one.
    ForeignCheckpoint,
    ForeignFile,
    Spool,
    SlowDisk,
    Object(Harm),
    NewestState(Harm),
    Head(Harm),
    LostBucket,
    ForeignObject,
    StoreAway,
    LostAnswer,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Harm {
    /// In a bucket, the object keeps its version.
    Flipped,
    Cut,
    Deleted,
}

impl Fault {
    /// Whether the coordinator's machine fails with it.
    pub(super) fn needs_a_crash(self) -> bool {
        matches!(self, Self::Journal(_) | Self::LostFolder | Self::EmptiedFolder)
    }

    fn harms_folder(self) -> bool {
        let of_checkpoints = matches!(
            self,
            Self::OneCheckpoint(_) | Self::AllCheckpoints(_) | Self::ForeignCheckpoint
        );
        of_checkpoints || matches!(self, Self::Record(_)) || self.needs_a_crash()
    }

    fn harms_mirror(self) -> bool {
        matches!(
            self,
            Self::Object(_) | Self::NewestState(_) | Self::Head(_) | Self::LostBucket
        )
    }
}

impl World<'_> {
    pub(super) fn draw_fault(&mut self) -> Fault {
        let harm = self.one_of(&[Harm::Flipped, Harm::Cut, Harm::Deleted]);
        self.one_of(&[
            Fault::OneCheckpoint(harm),
            Fault::AllCheckpoints(harm),
            Fault::AllCheckpoints(harm),
            Fault::Record(harm),
            Fault::Record(harm),
            Fault::Journal(harm),
            Fault::LostFolder,
            Fault::EmptiedFolder,
            Fault::ForeignCheckpoint,
            Fault::ForeignFile,
            Fault::Spool,
            Fault::SlowDisk,
            Fault::Object(harm),
            Fault::Object(harm),
            Fault::NewestState(harm),
            Fault::Head(harm),
            Fault::LostBucket,
            Fault::ForeignObject,
            Fault::ForeignObject,
            Fault::StoreAway,
            Fault::LostAnswer,
        ])
    }

    pub(super) fn strike(&mut self, fault: Fault) {
        self.story.push(format!("fault: {fault:?}"));
        self.harmed.folder |= fault.harms_folder();
        self.harmed.mirror |= fault.harms_mirror();
        self.harmed.records |= matches!(fault, Fault::Record(_) | Fault::Journal(_));
        match fault {
            Fault::Spool | Fault::SlowDisk | Fault::StoreAway | Fault::LostAnswer => {
                self.strike_process(fault);
            }
            Fault::ForeignFile | Fault::ForeignObject => self.write_foreign(fault),
            _ if fault.harms_folder() => self.strike_folder(fault),
            _ => self.strike_mirror(fault),
        }
        self.watch.accept_losses(&self.output, &self.bucket);
    }

    fn strike_process(&mut self, fault: Fault) {
        let n_requests = self.below(40);
        let Some(coordinator) = &mut self.coordinator else {
            return;
        };
        match fault {
            Fault::Spool => coordinator
                .machine
                .spool
                .iter_mut()
                .for_each(|(_, bytes)| bytes[0] ^= 1),
            Fault::SlowDisk => coordinator.slow_down_disk(),
            Fault::StoreAway => coordinator.connection.set(Trouble::Away(n_requests)),
            _ => coordinator.connection.set(Trouble::LostAnswerAfter(n_requests)),
        }
    }

    fn strike_folder(&mut self, fault: Fault) {
        let checkpoints = CheckpointFolder::of(&self.output);
        let names = checkpoints.list_by_ledger().unwrap().of_any_owner();
        let file = self.one_of(&[STATE_FILE, STATE_FILE, MANIFEST_FILE]);
        let of_checkpoints: Vec<_> = names
            .iter()
            .map(|name| checkpoints.path(name).join(file))
            .collect();
        let records = record_names(&self.output).unwrap_or_default();
        let records: Vec<_> = records.iter().map(|name| self.output.join(name)).collect();
        match fault {
            Fault::OneCheckpoint(harm) => self.harm_one_file(&of_checkpoints, harm),
            Fault::AllCheckpoints(harm) => {
                for path in of_checkpoints {
                    self.harm_one_file(&[path], harm);
                }
            }
            Fault::Record(harm) => self.harm_one_file(&records, harm),
            Fault::Journal(harm) => self.harm_one_file(&[self.output.join("state/journal.redb")], harm),
            Fault::LostFolder => drop(fs::remove_dir_all(&self.output)),
            Fault::EmptiedFolder => empty(&self.output),
            _ => {
                // The mirror's newest, because without a journal nothing tells an unknown state from the run's.
                let Some(step) = self.mirrored_step() else { return };
                if let Ok(own) = checkpoints.manifest(&CheckpointName::new(step)) {
                    let digest = hash(b"of another run");
                    State { step, digest }.write(&self.output, &own.recipe).unwrap();
                    self.harmed.has_foreign_state = true;
                }
            }
        }
    }

    fn strike_mirror(&mut self, fault: Fault) {
        let mut names: Vec<String> = self.bucket.objects().keys().cloned().collect();
        names.retain(|name| !self.watch.foreign_objects.contains_key(name));
        let harm = match fault {
            Fault::Object(harm) => {
                names.retain(|name| name != HEAD);
                harm
            }
            Fault::NewestState(harm) => {
                names = Vec::from_iter(names.into_iter().rfind(|name| name.ends_with(STATE_FILE)));
                harm
            }
            Fault::Head(harm) => {
                names.retain(|name| name == HEAD);
                harm
            }
            _ => return self.bucket.objects().clear(),
        };
        if names.is_empty() {
            return;
        }
        let name = self.one_of(&names);
        self.story.push(format!("  in {name}"));
        let (bytes, etag) = self.bucket.objects().remove(&name).unwrap();
        match self.harmed_bytes(bytes, harm) {
            Some(bytes) if harm == Harm::Flipped => drop(self.bucket.objects().insert(name, (bytes, etag))),
            Some(bytes) => drop(self.bucket.put(&name, bytes)),
            None => {}
        }
    }

    fn write_foreign(&mut self, fault: Fault) {
        let step = Step(1 + self.below(5));
        let name = self.one_of(&[
            format!("{CHECKPOINTS}/keep-for-paper/{STATE_FILE}"),
            format!("{CHECKPOINTS}/encoder.pth"),
            in_checkpoint(&CheckpointName::new(step), "notes.txt"),
            in_checkpoint(&CheckpointName::new(step), STATE_FILE),
            segment("notes.txt"),
            segment(&hash(b"something else")),
            "notes.txt".to_owned(),
        ]);
        let content = b"a user's".to_vec();
        if fault == Fault::ForeignObject {
            // A mirror is begun only at an address without such objects, and m2t overwrites the names that it claims.
            let head = self
                .bucket
                .objects()
                .get(HEAD)
                .map(|(json, _)| String::from_utf8_lossy(json).into_owned());
            let is_claimed = |head: &String| {
                name.ends_with(STATE_FILE) && head.contains(CheckpointName::new(step).as_str())
            };
            if !self.harmed.mirror && head.is_some_and(|head| !is_claimed(&head)) {
                self.story.push(format!("  at {name}"));
                self.harmed.is_in_the_way |= name == in_checkpoint(&CheckpointName::new(step), STATE_FILE);
                self.bucket.put(&name, content.clone());
                self.watch.foreign_objects.insert(name, content);
            }
        } else if self.output.exists() && !name.contains("step-") {
            let path = self.output.join(name);
            fs::create_dir_all(path.with_file_name("")).unwrap();
            fs::write(&path, content).unwrap();
            self.watch.foreign_files.insert(path);
        }
    }

    fn harm_one_file(&mut self, paths: &[PathBuf], harm: Harm) {
        if paths.is_empty() {
            return;
        }
        let path = self.one_of(paths);
        self.story.push(format!(
            "  in {}",
            path.strip_prefix(&self.output).unwrap().display()
        ));
        let Ok(bytes) = fs::read(&path) else { return };
        match self.harmed_bytes(bytes, harm) {
            Some(bytes) => fs::write(path, bytes).unwrap(),
            None => fs::remove_file(path).unwrap(),
        }
    }

    fn harmed_bytes(&mut self, mut bytes: Vec<u8>, harm: Harm) -> Option<Vec<u8>> {
        // Most of a journal's file is unused.
        let used: Vec<usize> = (0..bytes.len()).filter(|i| bytes[*i] != 0).collect();
        let at = self.below(used.len().max(1) as u64) as usize;
        match (harm, used.get(at)) {
            (Harm::Deleted, _) => return None,
            (Harm::Flipped, Some(&at)) => bytes[at] ^= 1,
            (Harm::Cut, Some(&at)) => bytes.truncate(at),
            (_, None) => {}
        }
        Some(bytes)
    }
}

pub(super) fn empty(folder: &Path) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        if !entry.file_name().to_string_lossy().starts_with('.') {
            fs::remove_dir_all(entry.path())
                .or_else(|_| fs::remove_file(entry.path()))
                .unwrap();
        }
    }
}
