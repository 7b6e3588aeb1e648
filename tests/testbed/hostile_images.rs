//! Unusual and damaged image files, as large data sets contain them.
//!
//! Tests of other crates include this file together with `python.rs`, so it must need nothing else.

use std::path::Path;

use super::python::{python, workspace};

/// Writes the files into `folder`, with an `expected.json` that gives the fate of each. Without Python, the test is
/// skipped.
#[must_use]
pub fn hostile_images(folder: &Path) -> Option<()> {
    let mut script = python(&workspace().join("tests/clients/hostile_images.py"))?;
    let made = script.arg(folder).output().expect("Python runs");
    let said = String::from_utf8_lossy(&made.stderr);
    assert!(made.status.success(), "cannot make hostile images: {said}");
    Some(())
}
