//! `.probe`: the text by which programs recognise their run's output folder.
//!
//! Daemons and trainers outlive their coordinator. Meanwhile the folder may be deleted, and its path taken by another
//! run or by one that is being restored. They look at the probe before they change anything there.

use std::path::Path;
use std::{fs, io};

pub const PROBE: &str = ".probe";

/// Fails unless `output` is the folder of the run with this `probe`.
pub fn require(output: &Path, probe: &str) -> io::Result<()> {
    let found = crate::if_found(fs::read(output.join(PROBE)))?;
    if probe.is_empty() || found.as_deref() != Some(probe.as_bytes()) {
        return Err(io::Error::other(
            "the run's output folder is gone, or another has taken its place",
        ));
    }
    Ok(())
}
