//! Refusals of options and input, which end the program with exit code 2.

use std::io::Read;
use std::path::Path;

/// Formats a `UsageError`, as `anyhow!` formats other errors.
macro_rules! usage {
    ($($message:tt)+) => { m2t_common::UsageError::new(format!($($message)+)) };
}

/// Returns early with a `UsageError`, as `bail!` does with other errors.
macro_rules! refuse {
    ($($message:tt)+) => { return Err($crate::usage::usage!($($message)+).into()) };
}

pub(crate) use {refuse, usage};

/// Returns the beginning of the file that `option` would replace, which shows who wrote it. Refuses a folder.
pub(crate) fn head_of_replaced(option: &str, path: &Path) -> anyhow::Result<Option<String>> {
    if path.is_dir() {
        refuse!("{option} {} is a folder; name a file in it", path.display());
    }
    let mut head = Vec::new();
    let read = std::fs::File::open(path).map(|file| file.take(1024).read_to_end(&mut head));
    Ok(read.ok().map(|_| String::from_utf8_lossy(&head).into_owned()))
}
