//! A disk that is full, failing, read-only or slow whenever a test wants it to be.

use std::path::{Path, PathBuf};
use std::process::Command;

/// What is wrong with the disk. `tests/testbed/bad_disk.c` carries it out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFault {
    Full,
    Failing,
    ReadOnly,
    /// Each fsync takes this many milliseconds.
    Slow(u32),
    /// Folders cannot be synced.
    Unsynced,
}

/// A library that programs preload, and the file that tells it about the fault.
#[derive(Clone, Debug)]
pub struct BadDisk {
    library: PathBuf,
    fault: PathBuf,
    /// Only files below this folder are on the disk.
    below: PathBuf,
}

impl BadDisk {
    /// Compiles the library in `scratch`.
    pub fn new(scratch: &Path, below: &Path) -> Self {
        Self {
            library: compile_library("bad_disk.c", scratch),
            fault: scratch.join("disk-fault"),
            below: below.to_owned(),
        }
    }

    pub fn fail(&self, fault: DiskFault) {
        let text = match fault {
            DiskFault::Full => "full".to_owned(),
            DiskFault::Failing => "failing".to_owned(),
            DiskFault::ReadOnly => "read-only".to_owned(),
            DiskFault::Slow(milliseconds) => format!("slow {milliseconds}"),
            DiskFault::Unsynced => "unsynced".to_owned(),
        };
        let draft = self.fault.with_extension("draft");
        std::fs::write(&draft, text).expect("the temporary folder can be written");
        std::fs::rename(draft, &self.fault).expect("the temporary folder can be written");
    }

    pub fn repair(&self) {
        std::fs::remove_file(&self.fault).expect("the disk has a fault");
    }

    /// Makes a program and its children use this disk.
    pub fn serve(&self, command: &mut Command) {
        command
            .env("LD_PRELOAD", &self.library)
            .env("BAD_DISK", &self.below)
            .env("BAD_DISK_FAULT", &self.fault);
    }
}

/// Compiles `tests/testbed/NAME.c` to a library in `scratch`.
pub(crate) fn compile_library(name: &str, scratch: &Path) -> PathBuf {
    let source = format!("{}/testbed/{name}", env!("CARGO_MANIFEST_DIR"));
    let library = scratch.join(format!("{name}.so"));
    let compiled = Command::new("cc")
        .args([
            "-shared",
            "-fPIC",
            "-O1",
            "-fno-exceptions",
            &source,
            "-ldl",
            "-o",
        ])
        .arg(&library)
        .status();
    let compiled = compiled.expect("the project needs a C compiler");
    assert!(compiled.success(), "cc cannot compile {source}");
    library
}
