//! Images for the tests that really train.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::{Binaries, made_once};

/// No batch size of the tests divides the 3,410 training images.
const OPTIONS: &str = "--classes 10 --train-per-class 341 --val-per-class 37 --pixels 64";

/// Returns a folder `train` of synthetic photographs in ten classes, with `val` beside it.
///
/// The first caller makes them in the build folder. All tests share them, so none may change them.
pub fn photographs() -> PathBuf {
    shared(OPTIONS).join("train")
}

/// Fills `folder` as `m2t data synth` does with these options, from images that are drawn only once. A test may change its copy.
pub fn copy_photographs(options: &str, folder: &Path) {
    std::fs::create_dir_all(folder).expect("the temporary folder can be written");
    let mut copy = Command::new("cp");
    copy.arg("-rT").arg(shared(options)).arg(folder);
    assert!(copy.status().expect("cp runs").success(), "{copy:?}");
}

fn shared(options: &str) -> PathBuf {
    let name = format!("photographs-{}", options.replace("--", "").replace(' ', "-"));
    made_once(&name, |folder| synthesise(options, folder))
}

/// Returns real photographs, which `M2T_SHARED` must have if it is set. Otherwise `../shared` may have them.
///
/// They are no part of the project. A test may use them in addition to [`photographs`], never instead.
pub fn real_photographs() -> Option<PathBuf> {
    const NAME: &str = "datasets/clothing/train";
    if let Some(shared) = std::env::var_os("M2T_SHARED") {
        let folder = Path::new(&shared).join(NAME);
        assert!(folder.is_dir(), "M2T_SHARED has no folder {NAME}");
        return Some(folder);
    }

    let folder = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../shared")
        .join(NAME);
    folder.is_dir().then_some(folder)
}

fn synthesise(options: &str, folder: &Path) {
    let made = Command::new(Binaries::get().path("m2t"))
        .args(["data", "synth"])
        .arg(folder)
        .args(options.split(' '))
        .output()
        .expect("m2t runs");
    assert!(made.status.success(), "cannot make photographs: {made:?}");
}
