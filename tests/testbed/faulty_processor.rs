//! A real trainer that computes wrongly. `tests/testbed/faulty_processor.c` carries that out.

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
    /// Has one fault for each seed, about five verified steps apart: a bit, a stuck lane, a swapped block and an image
    /// take turns.
    pub fn passing(scratch: &Path, seeds: Range<u64>) -> Self {
        Self::new(scratch, &format!("FAULTY_SEEDS='{} {}'", seeds.start, seeds.end))
    }

    /// Errs in the same way in every convolution, once `from` has existed.
    pub fn lasting(scratch: &Path, from: &Path) -> Self {
        Self::new(scratch, &format!("FAULTY_FROM='{}'", from.display()))
    }

    fn new(scratch: &Path, variable: &str) -> Self {
        let (trainer, log) = (scratch.join("faulty-trainer"), scratch.join("faults.log"));
        let library = compile_library("faulty_processor", scratch);
        let script = format!(
            "#!/bin/sh\n{variable} M2T_CACHE='{}' FAULTY_LOG='{}' LD_PRELOAD='{}' exec '{}' \"$@\"\n",
            scratch.join("cache").display(),
            log.display(),
            library.display(),
            Binaries::get().path("m2t-trainer").display()
        );
        let written = fs::write(&trainer, script);
        let written = written.and_then(|()| fs::set_permissions(&trainer, Permissions::from_mode(0o755)));
        written.expect("the temporary folder can be written");
        Self { trainer, log }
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
