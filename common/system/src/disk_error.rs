//! Errors of disks in plain words.

use std::io::{self, ErrorKind};

pub fn is_disk_full(error: &io::Error) -> bool {
    [
        ErrorKind::StorageFull,
        ErrorKind::QuotaExceeded,
        ErrorKind::WriteZero,
    ]
    .contains(&error.kind())
}

/// Returns what a person can do about a failed access to a file, as a clause.
pub fn disk_advice(error: &io::Error) -> &'static str {
    match error.kind() {
        _ if is_disk_full(error) => "make room there",
        ErrorKind::ReadOnlyFilesystem | ErrorKind::PermissionDenied => "make it writable",
        ErrorKind::NotFound => "create the folder again",
        _ => "check the disk and its mount",
    }
}
