//! A full disk takes the room for a checkpoint from the caches. `tests/cluster/disks.rs` has the other faults of disks.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::fixture::CommandFixture;

pub(crate) struct Mount(PathBuf);

impl Mount {
    /// Mounts a tmpfs. If this user may not mount, the test is skipped.
    pub(crate) fn tmpfs(at: &Path, options: &str) -> Option<Self> {
        std::fs::create_dir_all(at).unwrap();
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", options, "m2t-test"])
            .arg(at)
            .output();
        if mounted.as_ref().is_ok_and(|output| output.status.success()) {
            return Some(Self(at.to_owned()));
        }
        testbed::skip("cannot mount a file system, which only root may");
        None
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        // Lazy, because a process of a failed test may still use the file system.
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

/// Creates a `folder` for `M2T_CACHE`. It knows the build of libtorch if the usual cache does, which saves a trainer.
pub(crate) fn new_cache(fixture: &CommandFixture, folder: &str) {
    std::fs::create_dir_all(fixture.path(folder)).unwrap();
    let usual = std::env::var_os("M2T_CACHE").map(|cache| Path::new(&cache).join("libtorch.json"));
    if let Some(known) = usual.filter(|known| known.exists()) {
        std::fs::copy(known, fixture.path(folder).join("libtorch.json")).unwrap();
    }
}

#[test]
fn each_cache_gives_up_its_room_for_a_checkpoint() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    let Some(_mount) = Mount::tmpfs(&fixture.path("disk"), "size=16m") else {
        return;
    };
    new_cache(&fixture, "disk/cache");
    for (run, cached) in [
        ("one", "disk/one/features/0123456789abcdef/0.records"),
        ("other", "disk/cache/buckets/blocks/00/00-0"),
    ] {
        fixture.write(cached, "");
        // The journal fits into the rest, but a checkpoint of 8 MB does not.
        let room = rustix::fs::statvfs(fixture.path("disk")).unwrap();
        let n_bytes = room.f_bavail * room.f_frsize - (6 << 20);
        std::fs::write(fixture.path(cached), vec![1; n_bytes as usize]).unwrap();
        let cache = fixture.path("disk/cache");
        let line = "m2t train -d cpu:1 --listen 127.0.0.1:0 -f tiny.toml --data set/train --set channels=16 --set steps=1";
        let mut training = fixture.start(&format!(
            "M2T_CACHE={} {line} --output disk/{run}",
            cache.display()
        ));

        // A run without room for its last checkpoint would wait for good.
        let ends = |line: &str| line.contains("could not be written") || line.contains("finished at step");
        let end = training.wait_for_line("its end", |line| ends(line).then(|| line.to_owned()));
        assert!(
            end.contains("finished") && !fixture.path(cached).exists(),
            "{end}"
        );
        training.expect_exit(0);
        std::fs::remove_dir_all(fixture.path("disk").join(run)).unwrap();
    }
}
