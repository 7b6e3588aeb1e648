//! A file that exists during work which can take a trainer down, so that its successors leave that work out.

use std::fs;
use std::path::PathBuf;

/// Lies in a folder that outlives the trainer, but not its daemon. Without such a folder it is never set.
#[derive(Clone, Debug, Default)]
pub struct Mark(pub Option<PathBuf>);

impl Mark {
    pub fn is_set(&self) -> bool {
        self.0.as_ref().is_some_and(|file| file.exists())
    }

    pub fn set(&self) {
        // Without the file, work that fails only costs more restarts.
        let _ = self.0.as_ref().map(|file| fs::write(file, ""));
    }

    pub fn clear(&self) {
        let _ = self.0.as_ref().map(fs::remove_file);
    }
}
