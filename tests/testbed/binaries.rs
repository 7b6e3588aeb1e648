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
        let built = cargo()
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

/// Returns cargo without the variables that describe this package. Some build scripts watch them, and would run again.
pub fn cargo() -> Command {
    let mut cargo = Command::new(env!("CARGO"));
    for (name, _) in std::env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"]
            .iter()
            .any(|prefix| name.to_string_lossy().starts_with(prefix))
        {
            cargo.env_remove(name);
        }
    }
    cargo
}
