//! Looks at a file before a command replaces it.

use std::io::Read;
use std::path::Path;

use m2t_common::refuse;

/// Returns the beginning of the file that `option` would replace, which shows who wrote it. Refuses a folder.
pub(crate) fn head_of_replaced(option: &str, path: &Path) -> anyhow::Result<Option<String>> {
    if path.is_dir() {
        refuse!("{option} {} is a folder; name a file in it", path.display());
    }
    let mut head = Vec::new();
    let read = std::fs::File::open(path).map(|file| file.take(1024).read_to_end(&mut head));
    Ok(read.ok().map(|_| String::from_utf8_lossy(&head).into_owned()))
}
