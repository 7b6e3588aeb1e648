//! Starts writing a growing file to the disk, to leave little for the final fsync. An fsync in between would block,
//! and commit the file system's journal each time.

use std::fs::File;
use std::num::NonZeroU64;

use rustix::fs::{Advice, fadvise};

/// Written bytes after which write-back is started.
const STRETCH_BYTES: u64 = 32 << 20;

#[derive(Debug, Default)]
pub struct WriteBack {
    /// Where the bytes begin whose write-back has not been started.
    begun: u64,
}

impl WriteBack {
    /// Notes that `file` has grown to `end`. Does not wait for the disk.
    pub fn reach(&mut self, file: &File, end: u64) {
        let stretch = end - self.begun;
        if stretch >= STRETCH_BYTES {
            // An error does not matter, because fsync writes everything.
            let _ = fadvise(file, self.begun, NonZeroU64::new(stretch), Advice::DontNeed);
            self.begun = end;
        }
    }
}
