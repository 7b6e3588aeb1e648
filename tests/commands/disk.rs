//! Full disks and damaged checkpoints: the run loses no step, and its log names the problem.

use std::path::{Path, PathBuf};
use std::process::Command;

use testbed::photographs;

use crate::fixture::{CommandFixture, TINY, with_four_ranks};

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

fn digest(fixture: &CommandFixture, run: &str) -> String {
    let mut digest = fixture.start(&format!("m2t checkpoint digest {run}"));
    digest.expect_exit(0);
    digest.output()
}

#[test]
fn a_full_disk_during_a_checkpoint_ends_nothing_and_the_last_one_waits_for_room() {
    let data = photographs();
    let fixture = CommandFixture::new();
    let Some(_mount) = Mount::tmpfs(&fixture.path("outputs"), "size=64m") else {
        return;
    };
    fixture.write("tiny.toml", &with_four_ranks(24));
    let line = format!("m2t train -d cpu:2 -f tiny.toml --data {}", data.display());
    let mut calm = fixture.start(&format!("{line} -expn calm"));
    calm.expect_exit(0);

    // Leaves only a few pages free: enough for the metrics, too little for a checkpoint.
    let filler = fixture.path("outputs/filler");
    let fill = |bytes: u64| std::fs::write(&filler, vec![1; usize::try_from(bytes).unwrap()]);
    let room = rustix::fs::statvfs(fixture.path("outputs")).unwrap();
    let coordinator_takes = 4 << 20;
    fill(room.f_bavail * room.f_frsize - coordinator_takes).unwrap();
    let mut trained = fixture.start(&format!("{line} -expn full"));
    trained.wait_for_text("generation 1 trains");
    let left = rustix::fs::statvfs(fixture.path("outputs")).unwrap();
    let more = (left.f_bavail * left.f_frsize).saturating_sub(64 << 10);
    std::fs::write(
        fixture.path("outputs/filler2"),
        vec![1; usize::try_from(more).unwrap()],
    )
    .unwrap();
    trained.wait_for_line("the failure of the last checkpoint", |line| {
        let words = ["step 24 could not be written", "No space left", "make room there"];
        words.iter().all(|word| line.contains(word)).then_some(())
    });
    std::fs::remove_file(filler).unwrap();
    trained.expect_exit(0);
    assert_eq!(digest(&fixture, "outputs/full"), digest(&fixture, "outputs/calm"));
    let lines = |run: &str| {
        let metrics = std::fs::read_to_string(fixture.path(&format!("outputs/{run}/metrics.jsonl"))).unwrap();
        metrics.lines().count()
    };
    assert_eq!((lines("full"), lines("calm")), (24, 24));
}

#[test]
fn each_cache_gives_up_its_room_for_a_checkpoint() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    let Some(_mount) = Mount::tmpfs(&fixture.path("disk"), "size=16m") else {
        return;
    };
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
        let line = "m2t train -d cpu:1 -f tiny.toml --data set/train --set channels=16 --set steps=1";
        let said = fixture.run(
            &format!("M2T_CACHE={} {line} --output disk/{run}", cache.display()),
            0,
        );
        assert!(
            !said.contains("could not be written") && !fixture.path(cached).exists(),
            "{said}"
        );
        std::fs::remove_dir_all(fixture.path("disk").join(run)).unwrap();
    }
}

#[test]
fn a_damaged_newest_checkpoint_is_set_aside_and_the_one_before_continues() {
    let data = photographs();
    let fixture = CommandFixture::new();
    let line = format!("m2t train -d cpu:2 -f tiny.toml --data {}", data.display());
    let mut calm = fixture.start(&format!("{line} -expn calm"));
    calm.expect_exit(0);
    fixture.write(
        "tiny.toml",
        &TINY.replace("checkpoint_every = 3", "checkpoint_every = 1"),
    );
    let mut begun = fixture.start(&format!("{line} -expn x"));
    begun.wait_for_text("checkpoint step-000000003 is complete");
    begun.signal(rustix::process::Signal::TERM);
    let code = begun.wait();
    assert!(code == Some(4) || code == Some(0), "{code:?}");
    if code == Some(0) {
        // A fast machine may finish before the signal arrives. Then there is nothing to continue.
        return assert_eq!(digest(&fixture, "outputs/x"), digest(&fixture, "outputs/calm"));
    }
    let newest = std::fs::read_dir(fixture.path("outputs/x/checkpoints"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .max()
        .unwrap();
    let state = newest.join("state.safetensors");
    let mut bytes = std::fs::read(&state).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&state, bytes).unwrap();
    let name = newest.file_name().unwrap().to_str().unwrap().to_owned();
    let mut resumed = fixture.start(&format!("{line} -expn x"));
    resumed.expect_exit(0);
    let said = resumed.output();
    assert!(
        said.contains(&format!("checkpoint {name} is damaged and was set aside")),
        "{said}"
    );
    assert_eq!(digest(&fixture, "outputs/x"), digest(&fixture, "outputs/calm"));
}
