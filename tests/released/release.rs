//! The stored releases, and which of them a test takes.
//!
//! The folder of a release has `stored.tar.xz`. If most of its weights are those of another release, it has
//! `stored.patch.zst` instead, which `zstd --patch-from` made against the tar file of the release in `base.txt`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use testbed::made_once;

use crate::root;

const ARCHIVE: &str = "stored.tar.xz";
const PATCH: &str = "stored.patch.zst";

pub(crate) struct Release {
    pub(crate) version: String,
    folder: PathBuf,
}

impl Release {
    /// Returns `None` if that version stored nothing.
    pub(crate) fn named(version: &str) -> Option<Self> {
        let folder = root().join("tests/released").join(version);
        let is_stored = folder.join(ARCHIVE).is_file() || folder.join(PATCH).is_file();
        let version = version.to_owned();
        is_stored.then_some(Self { version, folder })
    }

    /// Returns all releases, oldest first.
    pub(crate) fn all() -> Vec<Self> {
        let mut releases = Vec::new();
        for entry in fs::read_dir(root().join("tests/released")).unwrap() {
            releases.extend(Self::named(entry.unwrap().file_name().to_str().unwrap()));
        }

        releases.sort_by_key(|release| {
            let numbers = release.version.split('.');
            Vec::from_iter(numbers.map(|number| number.parse::<u32>().unwrap()))
        });
        releases
    }

    pub(crate) fn newest() -> Self {
        Self::all().pop().expect("a release is stored")
    }

    /// Returns the first release that stored a certain file or folder. It lacks all later records, and has the oldest version
    /// of each format.
    pub(crate) fn first_with(name: &str) -> Self {
        let first = Self::all().into_iter().find(|release| release.has(name));
        first.unwrap_or_else(|| panic!("no release has {name}"))
    }

    fn has(&self, name: &str) -> bool {
        let listed = Command::new("tar").arg("-tf").arg(self.tar()).arg(name).output();
        listed.unwrap().status.success()
    }

    /// Returns the uncompressed archive.
    pub(crate) fn tar(&self) -> PathBuf {
        let base = fs::read_to_string(self.folder.join("base.txt")).ok();
        let file = self.folder.join(if base.is_some() { PATCH } else { ARCHIVE });
        let digest = blake3::hash(&fs::read(&file).unwrap()).to_hex();

        made_once(&format!("stored-{}.tar", &digest[..16]), |tar| match base {
            Some(base) => apply_patch(&file, &Self::named(base.trim()).unwrap().tar(), tar),
            None => decompress(&file, tar),
        })
    }
}

fn decompress(archive: &Path, to: &Path) {
    let mut xz = Command::new("xz");
    xz.args(["--decompress", "--stdout"]).arg(archive);
    xz.stdout(File::create(to).unwrap());
    assert!(xz.status().unwrap().success());
}

fn apply_patch(patch: &Path, base: &Path, to: &Path) {
    let patch = fs::read(patch).unwrap();
    let base = fs::read(base).unwrap();
    let mut decoder = zstd::Decoder::with_ref_prefix(&patch[..], &base).unwrap();
    std::io::copy(&mut decoder, &mut File::create(to).unwrap()).unwrap();
}
