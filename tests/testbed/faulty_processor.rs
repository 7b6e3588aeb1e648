//! A real trainer that computes wrongly. `tests/testbed/faulty_processor.cpp` carries that out.

use std::fs::{self, Permissions};
use std::ops::Range;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use super::Binaries;
use super::bad_disk::compile_library;

/// A program that takes the place of `m2t-trainer`, for float32 and libtorch's convolutions on a CPU. It has a cache
/// folder of its own.
#[derive(Clone, Debug)]
pub struct FaultyProcessor {
    trainer: PathBuf,
    log: PathBuf,
}

impl FaultyProcessor {
    /// The line of an experiment file without which no fault has an effect.
    pub const KERNELS: &str = "cpu_kernels = \"libtorch\"\n";

    /// Has one fault for each seed, about five verified steps apart: a bit, a stuck lane, a swapped block and an image
    /// take turns.
    pub fn passing(scratch: &Path, seeds: Range<u64>) -> Self {
        Self::new(scratch, &format!("FAULTY_SEEDS='{} {}'", seeds.start, seeds.end))
    }

    /// Errs in the same way in every convolution, once `from` has existed.
    pub fn lasting(scratch: &Path, from: &Path) -> Self {
        Self::new(scratch, &format!("FAULTY_FROM='{}'", from.display()))
    }

    /// The same, but each process errs in its own way.
    pub fn erratic(scratch: &Path, from: &Path) -> Self {
        Self::new(
            scratch,
            &format!("FAULTY_ERRATIC=1 FAULTY_FROM='{}'", from.display()),
        )
    }

    fn new(scratch: &Path, variables: &str) -> Self {
        let processor = Self {
            trainer: scratch.join("faulty-trainer"),
            log: scratch.join("faults.log"),
        };
        let library = compile_library("faulty_processor.cpp", scratch);
        processor.write_script(&format!("{variables} LD_PRELOAD='{}'", library.display()));
        processor
    }

    /// Makes the trainers sound that start from now on.
    pub fn repair(&self) {
        self.write_script("");
    }

    fn write_script(&self, variables: &str) {
        let script = format!(
            "#!/bin/sh\n{variables} M2T_CACHE='{}' FAULTY_LOG='{}' exec '{}' \"$@\"\n",
            self.trainer.with_file_name("cache").display(),
            self.log.display(),
            Binaries::get().path("m2t-trainer").display()
        );

        let written = fs::write(&self.trainer, script);
        let written =
            written.and_then(|()| fs::set_permissions(&self.trainer, Permissions::from_mode(0o755)));
        written.expect("the temporary folder can be written");
    }

    /// Returns the options with which a daemon uses it.
    pub fn options(&self) -> [&str; 2] {
        [
            "--trainer",
            self.trainer.to_str().expect("temporary paths are text"),
        ]
    }

    /// Returns the kinds of the faults so far.
    pub fn faults(&self) -> Vec<String> {
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        log.lines().map(str::to_owned).collect()
    }
}
