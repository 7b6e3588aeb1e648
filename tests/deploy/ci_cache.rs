//! `.ci/cache.py` in small imitations of a clone: whatever the cache holds, a clone gets the right files or none.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;
use testbed::Process;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const INPUTS: &str = "Cargo.toml Cargo.lock .cargo common/set-up/src/installer.rs deploy/requirements deploy/xtask/src/set_up.rs";
const LIBRARY: &str = ".libtorch/torch/lib/libtorch.so";

struct Checkout {
    root: TempDir,
    cache: PathBuf,
    size_gb: &'static str,
}

impl Checkout {
    fn new(cache: &Path) -> Self {
        let root = tempfile::tempdir().unwrap();
        let mut copy = Command::new("cp");
        copy.args(["-r", "--parents"]).args(INPUTS.split(' '));
        Process::start("cp", copy.arg(root.path()).current_dir(ROOT)).expect_exit(0);

        Self {
            root,
            cache: cache.to_owned(),
            size_gb: "",
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        fs::write(self.path(name), text).unwrap();
    }

    /// Runs the script, which must succeed, and returns its standard output.
    fn cache(&self, arguments: &str) -> String {
        let output = Command::new(Path::new(ROOT).join(".ci/cache.py"))
            .args(arguments.split(' '))
            .env("M2T_CI_CACHE", &self.cache)
            .env("M2T_CI_CACHE_GB", self.size_gb)
            .env_remove("CARGO_TARGET_DIR")
            .current_dir(&self.root)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn save_library(&self, content: &str) {
        self.write(LIBRARY, content);
        self.cache("save libtorch");
    }

    fn restore_library(&self) -> Option<String> {
        let missing = self.cache("restore");
        assert_eq!(missing.contains("libtorch"), !self.path(".libtorch").exists());
        fs::read_to_string(self.path(LIBRARY)).ok()
    }
}

#[test]
fn restores_third_party_builds_with_their_times_and_none_of_ours() {
    let theirs = [
        "target/release/.fingerprint/torch-sys-00000000000000aa/lib-torch_sys",
        "target/release/build/torch-sys-00000000000000aa/out/libtch.a",
        "target/release/deps/libtorch_sys-00000000000000aa.rlib",
    ];
    let ours = [
        "target/release/.fingerprint/m2t-torch-00000000000000bb/lib-m2t_torch",
        "target/release/build/m2t-torch-00000000000000bb/out/shim.o",
        "target/release/deps/libm2t_torch-00000000000000bb.rlib",
        "target/release/m2t",
    ];
    let cache = tempfile::tempdir().unwrap();
    let first = Checkout::new(cache.path());
    for file in theirs.iter().chain(&ours) {
        first.write(file, "built");
    }
    first.cache("save crates");

    let second = Checkout::new(cache.path());
    second.cache("restore");
    for file in theirs {
        let time = |checkout: &Checkout| checkout.path(file).metadata().unwrap().modified().unwrap();
        assert_eq!(time(&second), time(&first));
    }
    for file in ours {
        assert!(!second.path(file).exists(), "{file}");
    }
}

#[test]
fn ignores_a_stale_damaged_or_unusable_cache() {
    let cache = tempfile::tempdir().unwrap();
    Checkout::new(cache.path()).save_library("cached");

    let newer = Checkout::new(cache.path());
    newer.write("deploy/requirements/torch.txt", "torch==3.0.0\n");
    assert_eq!(newer.restore_library(), None);

    let installed = Checkout::new(cache.path());
    installed.write(LIBRARY, "its own");
    assert_eq!(installed.restore_library().unwrap(), "its own");

    // tar itself would not notice this damage.
    let archive = fs::read_dir(&cache).unwrap().next().unwrap().unwrap().path();
    let damaged = fs::read_to_string(&archive).unwrap().replace("cached", "broken");
    fs::write(&archive, damaged).unwrap();
    Checkout::new(&archive.join("no folder")).save_library("lost");

    let unlucky = Checkout::new(cache.path());
    assert_eq!(unlucky.restore_library(), None);
    unlucky.save_library("cached");
    assert_eq!(Checkout::new(cache.path()).restore_library().unwrap(), "cached");
}

#[test]
fn evicts_only_its_own_least_recently_used_files() {
    let cache = tempfile::tempdir().unwrap();
    let content = "x".repeat(400_000);
    let foreign = cache.path().join("backup.tar");
    fs::write(&foreign, &content).unwrap();
    let with_torch = |version| {
        let mut checkout = Checkout::new(cache.path());
        checkout.write("deploy/requirements/torch.txt", version);
        checkout.size_gb = "0.001";
        checkout
    };

    with_torch("1").save_library(&content);
    with_torch("2").save_library(&content);
    assert!(with_torch("1").restore_library().is_some());
    with_torch("3").save_library(&content);

    let kept = ["1", "2", "3"].map(|version| with_torch(version).restore_library().is_some());
    assert_eq!(kept, [true, false, true]);
    assert!(foreign.exists());
}
