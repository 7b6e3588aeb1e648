//! Syntax and error handling of the shell scripts. `cargo xtask lint` runs ShellCheck on them.

use std::path::PathBuf;
use std::process::Command;

use crate::deploy;
use crate::tools::succeed;

fn scripts() -> Vec<PathBuf> {
    let mut found = Vec::new();
    let folders = std::fs::read_dir(deploy("")).unwrap().flatten();
    for folder in folders
        .map(|folder| folder.path())
        .chain([deploy("../tests/trials"), deploy("../tests/trials/arm")])
    {
        let Ok(files) = std::fs::read_dir(folder) else {
            continue;
        };
        found.extend(files.flatten().map(|file| file.path()).filter(|path| {
            path.extension()
                .is_some_and(|extension| extension == "sh" || extension == "sbatch")
        }));
    }
    assert!(found.len() >= 4, "{found:?}");
    found
}

#[test]
fn every_script_parses_and_stops_at_its_first_error() {
    for script in scripts() {
        let text = std::fs::read_to_string(&script).unwrap();
        // Scripts for machines without bash. Not every sh has pipefail.
        let (shell, options) = if text.starts_with("#!/bin/sh\n") {
            ("sh", "set -eu")
        } else {
            ("bash", "set -euo pipefail")
        };
        succeed(Command::new(shell).arg("-n").arg(&script));
        let stops = text.lines().any(|line| line == options);
        assert!(stops, "{}: {options}", script.display());
    }
}
