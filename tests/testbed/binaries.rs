//! Builds and finds the programs under test, so that no test runs an outdated one.

use std::path::PathBuf;
use std::process::Command;
use std::sync::OnceLock;

#[derive(Debug)]
pub struct Binaries {
    folder: PathBuf,
}

impl Binaries {
    /// Builds all programs, once per process. With `M2T_BINARIES=DIR`, uses those in `DIR` instead.
    pub fn get() -> &'static Self {
        static BINARIES: OnceLock<Binaries> = OnceLock::new();
        BINARIES.get_or_init(|| match std::env::var_os("M2T_BINARIES") {
            Some(folder) => Self {
                folder: folder.into(),
            },
            None => Self::build(),
        })
    }

    pub fn path(&self, name: &str) -> PathBuf {
        let path = self.folder.join(name);
        assert!(path.is_file(), "{} is missing", path.display());
        path
    }

    fn build() -> Self {
        let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
        let built = Command::new(cargo)
            .args(["build", "--release", "--quiet", "--bins", "--workspace"])
            .current_dir(env!("CARGO_MANIFEST_DIR"))
            .status()
            .expect("cargo runs");
        assert!(built.success(), "cannot build the programs under test");
        let this = std::env::current_exe().expect("a test knows where it lies");
        let target = this
            .ancestors()
            .nth(3)
            .expect("a test lies in target/PROFILE/deps");
        Self {
            folder: target.join("release"),
        }
    }
}
