//! Several `--data` as one path, which is what the messages and records of a run have room for.
//!
//! The form is `/a + /b`. It reads well in a log, and `--data` takes it back. A path that begins with `s3://` lies in
//! a bucket, and means the same in every folder and on every machine.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use m2t_common::{UsageError, usage};

use crate::address::BucketUrl;

const SEPARATOR: &str = " + ";

/// Leaves a single path as it is, and makes several absolute.
pub fn join(paths: &[PathBuf]) -> PathBuf {
    if let [path] = paths {
        return path.clone();
    }

    let absolute = |path: &PathBuf| absolute(path).unwrap_or_else(|_| path.clone()).into_os_string();
    let paths: Vec<_> = paths.iter().map(absolute).collect();
    paths.join(OsStr::new(SEPARATOR)).into()
}

/// Like [`join`], for an option that may be left out.
pub fn join_any(paths: &[PathBuf]) -> Option<PathBuf> {
    if paths.is_empty() { None } else { Some(join(paths)) }
}

/// Returns what other processes are given for `joined`. Refuses a bucket's address that is malformed or contains
/// credentials, without repeating it.
pub fn absolute(joined: &Path) -> Result<PathBuf, UsageError> {
    refuse_malformed(joined)?;
    if BucketUrl::is_meant(joined) {
        return Ok(joined.to_owned());
    }

    // The paths after the first are absolute, and the two slashes of an address must stay.
    let mut paths = split(joined);
    paths[0] = std::path::absolute(&paths[0])
        .map_err(|error| usage!("{} is not a path: {error}", joined.display()))?;
    let paths: Vec<&OsStr> = paths.iter().map(|path| path.as_os_str()).collect();
    Ok(paths.join(OsStr::new(SEPARATOR)).into())
}

/// The check of [`absolute`], for a path that is relative on another machine.
pub fn refuse_malformed(joined: &Path) -> Result<(), UsageError> {
    for path in split(joined).iter().filter(|path| BucketUrl::is_meant(path)) {
        path.to_string_lossy()
            .parse::<BucketUrl>()
            .map_err(UsageError::of)?;
    }
    Ok(())
}

/// Reverses [`join`].
pub fn split(joined: &Path) -> Vec<PathBuf> {
    let mut rest = joined.as_os_str().as_bytes();
    let mut paths = Vec::new();
    while let Some(end) = (0..rest.len()).find(|end| begins_with_separator(&rest[*end..])) {
        paths.push(OsStr::from_bytes(&rest[..end]).into());
        rest = &rest[end + SEPARATOR.len()..];
    }
    paths.push(OsStr::from_bytes(rest).into());
    paths
}

fn begins_with_separator(bytes: &[u8]) -> bool {
    let next = bytes.strip_prefix(SEPARATOR.as_bytes());
    next.is_some_and(|next| next.starts_with(b"/") || BucketUrl::is_meant(OsStr::from_bytes(next)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joined_paths_split_into_what_they_were() {
        for paths in [
            &["relative"][..],
            &["/a", "/b + c/{0..9}.tar", "/d,e"],
            &["s3://b/a", "/c", "s3://d"],
            &["/c", "s3://d/e"],
        ] {
            let paths: Vec<PathBuf> = paths.iter().map(PathBuf::from).collect();
            assert_eq!(split(&join(&paths)), paths);
        }
    }

    #[test]
    fn addresses_of_buckets_stay_as_they_are_unless_they_contain_credentials() {
        for joined in ["s3://b/a", "/c + s3://d/e"] {
            assert_eq!(absolute(joined.as_ref()).unwrap().as_os_str(), joined);
        }
        let refusal = absolute("/c + s3://me:hush@d/e".as_ref())
            .unwrap_err()
            .to_string();
        assert!(
            refusal.contains("password") && !refusal.contains("hush"),
            "{refusal}"
        );
    }
}
