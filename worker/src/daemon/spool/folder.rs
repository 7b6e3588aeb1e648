//! The folder of a spool. It outlives its daemon and a reboot for as long as it may hold the only copy of a checkpoint.
//!
//! ```text
//!  PLACE/m2t-spool-UID/RUN-MACHINE/checkpoints/step-N
//! ```
//! A running daemon holds a lock on its folder. What other runs have left is bounded by count and by age. On a file system without
//! locks, a daemon touches no folder but its own. Daemons that start together take turns, because a new folder looks abandoned until
//! it is locked.

use std::cmp::Reverse;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use m2t_common::MachineName;
use m2t_common::protocol::manifest::{CheckpointName, Manifest};
use m2t_run_files::checkpoints::{CheckpointFolder, read_manifest};
use m2t_system::{LockOutcome, paths_in};
use rustix::process::geteuid;

/// Spools of other runs that stay, and for how long.
const N_KEPT: usize = 3;
const LONGEST_STAY: Duration = Duration::from_hours(30 * 24);
/// The permission of other users to create files in a folder.
const OTHERS_WRITE: u32 = 0o002;

/// The private folder with all spools of this user.
#[derive(Clone, Debug)]
pub(super) struct Spools(PathBuf);

#[derive(Debug)]
pub(super) struct SpoolFolder {
    pub(super) path: PathBuf,
    _lock: File,
}

impl Spools {
    pub(super) fn below(place: &Path) -> io::Result<Self> {
        let name = format!("m2t-spool-{}", geteuid().as_raw());
        Ok(Self(std::path::absolute(place)?.join(name)))
    }

    /// Returns the usual places, best first: systemd's folder for a service, and two that any user may write to. Only the last is
    /// often cleared by a reboot.
    pub(super) fn usual() -> Vec<Self> {
        let of_service = std::env::var_os("STATE_DIRECTORY");
        let of_service = of_service.and_then(|list| std::env::split_paths(&list).next());
        let places = of_service
            .into_iter()
            .chain(["/var/tmp".into(), std::env::temp_dir()]);
        places.flat_map(|place| Self::below(&place)).collect()
    }

    /// Creates the folder, and refuses one that another user has prepared.
    pub(super) fn create(&self) -> io::Result<()> {
        m2t_system::make_private_folder(&self.0)?;

        let found = fs::symlink_metadata(&self.0)?;
        let is_public = fs::metadata(m2t_system::folder_of(&self.0))?.mode() & OTHERS_WRITE != 0;
        if !found.is_dir() || (is_public && found.uid() != geteuid().as_raw()) {
            let problem = format!("{} belongs to another user", self.0.display());
            return Err(io::Error::other(problem));
        }
        Ok(())
    }

    /// Whether a daemon that has ended left a checkpoint of the `run`.
    pub(super) fn has_leftovers(&self, run: &str) -> bool {
        let _turn = self.take_turn();
        let abandoned = self.abandoned();
        abandoned.iter().any(|folder| folder.has_checkpoints_of(run))
    }

    /// Opens the spool of a `run`. It takes over what an earlier daemon left, even under another name.
    pub(super) fn open(&self, run: &str, machine: &MachineName) -> io::Result<SpoolFolder> {
        self.create()?;
        let _turn = self.take_turn();
        let path = self.0.join(format!("{run}-{machine}"));
        let (mut own, mut others): (Vec<_>, Vec<_>) = self
            .abandoned()
            .into_iter()
            .partition(|folder| folder.has_checkpoints_of(run));

        others.retain(|folder| folder.path != path);
        prune(others);
        if let Some(earlier) = own.pop().filter(|_| !path.exists()) {
            fs::rename(&earlier.path, &path)?;
        }
        drop(own);

        fs::create_dir_all(&path)?;
        let lock = File::open(&path)?;
        if let LockOutcome::Taken = m2t_system::lock(&lock) {
            return Err(io::Error::other("another worker of this name still uses it"));
        }
        Ok(SpoolFolder { path, _lock: lock })
    }

    /// Waits until no other daemon looks at the spools. Fails if there are none, or no locks.
    fn take_turn(&self) -> io::Result<File> {
        let folder = File::open(&self.0)?;
        folder.lock().map(|()| folder)
    }

    /// Locks and returns the spools that no daemon uses.
    fn abandoned(&self) -> Vec<SpoolFolder> {
        let take = |path: PathBuf| {
            let lock = File::open(&path).ok()?;
            matches!(m2t_system::lock(&lock), LockOutcome::Locked)
                .then_some(SpoolFolder { path, _lock: lock })
        };
        paths_in(&self.0).filter_map(take).collect()
    }
}

impl SpoolFolder {
    /// Returns the manifests of its complete checkpoints, oldest first.
    pub(super) fn checkpoints(&self) -> Vec<Manifest> {
        let is_checkpoint = |path: &PathBuf| name_of(path).and_then(CheckpointName::parse).is_some();
        let folders = paths_in(CheckpointFolder::of(&self.path).folder()).filter(is_checkpoint);

        let mut manifests = Vec::from_iter(folders.flat_map(|folder| read_manifest(&folder)));
        manifests.sort_by_key(|manifest| manifest.step);
        manifests
    }

    pub(super) fn clear(&self) {
        paths_in(&self.path).for_each(|path| remove(&path));
    }

    /// Deletes all but the checkpoints, which a coordinator cannot provide again. Returns whether there are any.
    pub(super) fn close(self) -> bool {
        if self.checkpoints().is_empty() {
            remove(&self.path);
            return false;
        }

        let checkpoints = CheckpointFolder::of(&self.path);
        for path in paths_in(&self.path).filter(|path| path != checkpoints.folder()) {
            remove(&path);
        }
        true
    }

    fn has_checkpoints_of(&self, run: &str) -> bool {
        name_of(&self.path).is_some_and(|name| name.starts_with(run)) && !self.checkpoints().is_empty()
    }

    /// Returns the time since its checkpoints last changed; `None` without any.
    fn age(&self) -> Option<Duration> {
        self.checkpoints().last()?;
        let changed =
            fs::metadata(CheckpointFolder::of(&self.path).folder()).and_then(|found| found.modified());
        Some(changed.ok()?.elapsed().unwrap_or_default())
    }
}

/// Deletes the spools without a checkpoint, and those beyond the bounds.
fn prune(mut abandoned: Vec<SpoolFolder>) {
    abandoned.sort_by_cached_key(|folder| Reverse(folder.age().map(Reverse)));

    for (position, folder) in abandoned.into_iter().enumerate() {
        let age = folder.age();
        if age.is_some_and(|age| position < N_KEPT && age < LONGEST_STAY) {
            continue;
        }
        if age.is_some() {
            tracing::info!(
                "deleting {}, whose run has not come back for its checkpoints",
                folder.path.display()
            );
        }
        remove(&folder.path);
    }
}

fn name_of(path: &Path) -> Option<&str> {
    path.file_name()?.to_str()
}

/// What stays is tried again by the next daemon.
fn remove(path: &Path) {
    let _ = fs::remove_dir_all(path).or_else(|_| fs::remove_file(path));
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use m2t_common::Step;
    use m2t_common::protocol::manifest::{FORMAT, FileEntry, STATE_FILE};
    use m2t_common::recipe::resolve::{RecipeSource, resolve};

    use super::*;

    /// Leaves a spool with a checkpoint of so many days ago.
    fn leave(spools: &Spools, run: &str, n_days: u64) {
        let folder = spools.open(run, &"a".parse().unwrap()).unwrap();
        let recipe = resolve(RecipeSource::Preset("8x_v100_100e"), &[], None).unwrap();
        let manifest = Manifest {
            format: FORMAT,
            step: Step(7),
            n_samples: 1,
            recipe_digest: recipe.digest(),
            recipe,
            state_digest: String::new(),
            files: vec![FileEntry {
                name: STATE_FILE.to_owned(),
                size: 0,
                blake3: String::new(),
            }],
            network_digests: None,
            measures: std::collections::BTreeMap::new(),
            chain: None,
            origin: None,
        };

        let checkpoints = CheckpointFolder::of(&folder.path);
        checkpoints.draft("test").unwrap().commit(&manifest).unwrap();
        let then = SystemTime::now() - Duration::from_hours(24 * n_days);
        File::open(checkpoints.folder())
            .unwrap()
            .set_modified(then)
            .unwrap();
        fs::write(folder.path.join("teacher"), "x").unwrap();
        assert!(folder.close());
    }

    fn names(spools: &Spools) -> Vec<String> {
        let mut names = Vec::from_iter(paths_in(&spools.0).map(|path| name_of(&path).unwrap().to_owned()));
        names.sort();
        names
    }

    #[test]
    fn the_next_daemon_finds_the_checkpoints_even_under_another_name() {
        let place = tempfile::tempdir().unwrap();
        let spools = Spools::below(place.path()).unwrap();
        leave(&spools, "run", 0);
        assert!(spools.has_leftovers("run") && !spools.has_leftovers("other"));

        let folder = spools.open("run", &"b".parse().unwrap()).unwrap();
        assert_eq!(folder.checkpoints()[0].step, Step(7));
        assert!(!folder.path.join("teacher").exists());
        let neighbour = spools.open("run", &"c".parse().unwrap()).unwrap();
        assert!(neighbour.checkpoints().is_empty(), "a spool in use is not taken");

        folder.clear();
        assert!(!folder.close() && !neighbour.close());
        assert_eq!(names(&spools), [""; 0]);
    }

    #[test]
    fn daemons_that_start_together_keep_their_spools() {
        let place = tempfile::tempdir().unwrap();
        let spools = Spools::below(place.path()).unwrap();
        std::thread::scope(|scope| {
            for machine in ["a", "b", "c", "d"] {
                let spools = &spools;
                scope.spawn(move || {
                    for _ in 0..500 {
                        assert!(!spools.has_leftovers("run"));
                        let own = spools.open("run", &machine.parse().unwrap()).unwrap();
                        assert!(own.path.is_dir());
                        own.close();
                    }
                });
            }
        });
    }

    #[test]
    fn spools_of_other_runs_are_bounded_by_count_and_age() {
        let place = tempfile::tempdir().unwrap();
        let spools = Spools::below(place.path()).unwrap();
        leave(&spools, "old", 31);
        leave(&spools, "r1", 1);
        assert_eq!(names(&spools), ["r1-a"]);

        for (run, n_days) in [("r2", 4), ("r3", 2), ("r4", 3)] {
            leave(&spools, run, n_days);
        }
        let _own = spools.open("new", &"a".parse().unwrap()).unwrap();
        assert_eq!(names(&spools), ["new-a", "r1-a", "r3-a", "r4-a"]);
    }
}
