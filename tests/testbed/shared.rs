//! Files that several tests need, and that only the first of them makes.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

/// Returns the file or folder `name` in the build folder, which `make` creates if it is missing.
///
/// It outlives the run of the tests, so its name must change with its content. No test may change it.
pub fn made_once(name: &str, make: impl FnOnce(&Path)) -> PathBuf {
    let this = std::env::current_exe().expect("a test knows where it lies");
    let target = this
        .ancestors()
        .nth(3)
        .expect("a test lies in target/PROFILE/deps");
    let folder = target.join("tmp");
    fs::create_dir_all(&folder).expect("the build folder can be written");
    let lock = File::create(folder.join(format!("{name}.lock"))).expect("the build folder can be written");
    lock.lock().expect("a file can be locked");
    let path = folder.join(name);
    if !path.exists() {
        // An interrupted test must leave nothing that looks complete.
        let drafts = tempfile::tempdir_in(&folder).expect("the build folder can be written");
        let draft = drafts.path().join(name);
        make(&draft);
        fs::rename(draft, &path).expect("the build folder can be written");
    }
    path
}
