//! Several `--data` as one path, which is what the messages and records of a run have room for.
//!
//! The form is `/a + /b`. It reads well in a log, and `--data` takes it back.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

const SEPARATOR: &str = " + ";

/// Leaves a single path as it is, and makes several absolute.
pub fn join(paths: &[PathBuf]) -> PathBuf {
    if let [path] = paths {
        return path.clone();
    }
    let absolute = |path: &PathBuf| {
        std::path::absolute(path)
            .unwrap_or_else(|_| path.clone())
            .into_os_string()
    };
    let paths: Vec<_> = paths.iter().map(absolute).collect();
    paths.join(OsStr::new(SEPARATOR)).into()
}

/// Like [`join`], for an option that may be left out.
pub fn join_any(paths: &[PathBuf]) -> Option<PathBuf> {
    if paths.is_empty() { None } else { Some(join(paths)) }
}

/// Reverses [`join`].
pub fn split(joined: &Path) -> Vec<PathBuf> {
    let mut rest = joined.as_os_str().as_bytes();
    let mut paths = Vec::new();
    let is_separator = |bytes: &[u8]| bytes.strip_suffix(b"/") == Some(SEPARATOR.as_bytes());
    while let Some(end) = rest.windows(SEPARATOR.len() + 1).position(is_separator) {
        paths.push(OsStr::from_bytes(&rest[..end]).into());
        rest = &rest[end + SEPARATOR.len()..];
    }
    paths.push(OsStr::from_bytes(rest).into());
    paths
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joined_paths_split_into_what_they_were() {
        for paths in [&["relative"][..], &["/a", "/b + c/{0..9}.tar", "/d,e"]] {
            let paths: Vec<PathBuf> = paths.iter().map(PathBuf::from).collect();
            assert_eq!(split(&join(&paths)), paths);
        }
    }
}
