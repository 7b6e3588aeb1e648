//! Disks: their room and their folders, sizes as people write them, their errors in plain words, and early write-back.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::num::NonZeroU64;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bytesize::ByteSize;
use rustix::fs::{Advice, FlockOperation, fadvise, fcntl_lock, flock};
use rustix::io::Errno;

/// Written bytes after which write-back is started.
const STRETCH_BYTES: u64 = 32 << 20;

/// Starts writing a growing file to the disk, to leave little for the final fsync. An fsync in between would block,
/// and commit the file system's journal each time.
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

/// Returns the bytes that this user may still write to the disk of `path`.
pub fn free_bytes(path: &Path) -> io::Result<u64> {
    let disk = rustix::fs::statvfs(path)?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Whether both paths exist on one disk, so that removing files from one makes room for the other.
pub fn is_same_disk(one: &Path, other: &Path) -> bool {
    matches!((one.metadata(), other.metadata()), (Ok(one), Ok(other)) if one.dev() == other.dev())
}

/// Lists a folder, and leaves out what cannot be read.
pub fn paths_in(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}

/// Reads a file or a pipe that the user has named. More than `limit` bytes are an error of the kind [`ErrorKind::FileTooLarge`].
pub fn read_at_most(path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    read_rest_at_most(&File::open(path)?, Vec::new(), limit)
}

/// Like [`read_at_most`], for a file whose first `bytes` were read already.
pub fn read_rest_at_most(file: &File, mut bytes: Vec<u8>, limit: u64) -> io::Result<Vec<u8>> {
    let size = file.metadata()?.len();
    if size <= limit {
        bytes.try_reserve_exact((size as usize).saturating_sub(bytes.len()))?;
        file.take(limit + 1).read_to_end(&mut bytes)?;
    }

    if size.max(bytes.len() as u64) > limit {
        let problem = format!("it is larger than the limit of {}", ByteSize(limit));
        return Err(io::Error::new(ErrorKind::FileTooLarge, problem));
    }
    Ok(bytes)
}

/// Like [`read_at_most`], for UTF-8.
pub fn read_text_at_most(path: &Path, limit: u64) -> io::Result<String> {
    String::from_utf8(read_at_most(path, limit)?).map_err(io::Error::other)
}

/// Parses a size such as "1.5GiB" or "1GB" into bytes. The error says how to write one.
pub fn parse_size(text: &str) -> Result<u64, String> {
    let lacks_unit = text.contains('.') && !text.contains(char::is_alphabetic);
    match text.parse() {
        // The parser saturates.
        Ok(ByteSize(size)) if size < u64::MAX && !lacks_unit => Ok(size),
        _ => Err(format!("{text} is not a size; write for example 512MiB")),
    }
}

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

// Locks a file against other programs. The kernel releases the lock when the process ends, however it ends.

const EXCLUSIVE: FlockOperation = FlockOperation::NonBlockingLockExclusive;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockOutcome {
    Locked,
    /// The file system has no flock, as some network file systems. The lock is one of fcntl, which ends when
    /// this process closes any of its handles of the file.
    LockedByFcntl,
    /// Another process holds the lock.
    Taken,
    /// The file system has no locks at all.
    Unsupported,
}

/// Locks a file, which must be open for writing, until it is closed.
pub fn lock(file: &File) -> LockOutcome {
    choose(flock(file, EXCLUSIVE), || fcntl_lock(file, EXCLUSIVE))
}

fn choose(by_flock: Result<(), Errno>, by_fcntl: impl FnOnce() -> Result<(), Errno>) -> LockOutcome {
    match by_flock {
        Ok(()) => LockOutcome::Locked,
        Err(Errno::WOULDBLOCK) => LockOutcome::Taken,
        Err(_) => match by_fcntl() {
            Ok(()) => LockOutcome::LockedByFcntl,
            Err(Errno::WOULDBLOCK | Errno::ACCESS) => LockOutcome::Taken,
            Err(_) => LockOutcome::Unsupported,
        },
    }
}

/// Whether a disk has caused the error, and the same input may succeed later.
pub fn may_pass(error: &(dyn std::error::Error + 'static)) -> bool {
    use std::io::ErrorKind::{
        FileTooLarge, InvalidData, IsADirectory, NotADirectory, NotFound, PermissionDenied, UnexpectedEof,
    };
    let permanent = [
        NotFound,
        PermissionDenied,
        NotADirectory,
        IsADirectory,
        InvalidData,
        FileTooLarge,
        UnexpectedEof,
    ];

    let causes = std::iter::successors(Some(error), |cause| cause.source());
    causes
        .filter_map(|cause| cause.downcast_ref::<std::io::Error>())
        .any(|cause| !permanent.contains(&cause.kind()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_lock_is_tried_only_where_flock_does_not_work() {
        for (by_flock, by_fcntl, expected) in [
            (Ok(()), Err(Errno::NOLCK), LockOutcome::Locked),
            (Err(Errno::WOULDBLOCK), Ok(()), LockOutcome::Taken),
            (Err(Errno::NOSYS), Ok(()), LockOutcome::LockedByFcntl),
            (Err(Errno::OPNOTSUPP), Err(Errno::ACCESS), LockOutcome::Taken),
            (Err(Errno::NOLCK), Err(Errno::NOLCK), LockOutcome::Unsupported),
        ] {
            assert_eq!(
                choose(by_flock, || by_fcntl),
                expected,
                "{by_flock:?}, {by_fcntl:?}"
            );
        }
    }

    #[test]
    fn a_file_has_one_owner_at_a_time() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert_eq!(lock(file.as_file()), LockOutcome::Locked);
        let other = File::options().append(true).open(file.path()).unwrap();
        assert_eq!(lock(&other), LockOutcome::Taken);
        drop(file);
        assert_eq!(lock(&other), LockOutcome::Locked);
    }
}
