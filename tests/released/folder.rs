//! A temporary folder with what a release stored, in which tests run command lines.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;
use tempfile::TempDir;
use testbed::{Binaries, Process};

use crate::release::Release;

/// Options with which `store.sh` ran `m2t train` and `m2t eval`, apart from `--data`.
pub(crate) const HERE_ONLY: &str = "--devices cpu:1 --name machine --listen 127.0.0.1:0";
/// The linear evaluation that `store.sh` ran.
pub(crate) const EVAL: &str = "m2t eval outputs/finished --data data/train --world 2 --batch-size 12 --epochs 30 --set run.keep_checkpoints=1";
/// The automatic run that `store.sh` stopped, apart from `--init`, and its folder in `outputs`.
pub(crate) const AUTOMATIC: &str = "m2t train data/train";
pub(crate) const AUTOMATIC_RUN: &str = "data-encoder.safetensors";

pub(crate) struct Folder {
    root: TempDir,
    /// For all commands.
    pub(crate) variables: Vec<(&'static str, String)>,
}

impl Folder {
    pub(crate) fn of(release: &Release) -> Self {
        eprintln!("the files of release {}", release.version);
        let folder = Self::empty();
        let mut tar = Command::new("tar");
        tar.arg("-xf").arg(release.tar());
        Process::start("tar", tar.current_dir(folder.root.path())).expect_exit(0);
        folder
    }

    /// For tests that need any small run and its images.
    pub(crate) fn of_oldest_release() -> Self {
        Self::of(&Release::all()[0])
    }

    pub(crate) fn empty() -> Self {
        Self {
            root: tempfile::tempdir().unwrap(),
            variables: Vec::new(),
        }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    pub(crate) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
    }

    /// Reads a file with a JSON value on each line.
    pub(crate) fn lines(&self, name: &str) -> Vec<Value> {
        self.read(name)
            .lines()
            .map(|line| line.parse().unwrap())
            .collect()
    }

    /// Returns the paths of all files below the folder `name`, relative to it and sorted.
    pub(crate) fn files(&self, name: &str) -> Vec<String> {
        let mut files = Vec::new();
        for entry in fs::read_dir(self.path(name)).unwrap() {
            let own = entry.unwrap().file_name().into_string().unwrap();
            let path = format!("{name}/{own}");
            if self.path(&path).is_dir() {
                files.extend(self.files(&path).iter().map(|below| format!("{own}/{below}")));
            } else {
                files.push(own);
            }
        }
        files.sort();
        files
    }

    /// Returns a command line, split at spaces, whose first word is one of the programs.
    pub(crate) fn command(&self, line: &str) -> Command {
        let mut words = line.split_whitespace();
        let mut command = Command::new(Binaries::get().path(words.next().unwrap()));
        command
            .args(words)
            .env_remove("RUST_LOG")
            .envs(self.variables.clone())
            .env("M2T_TOKENS", self.path(".tokens"))
            .current_dir(self.root.path());
        command
    }

    pub(crate) fn start(&self, line: &str) -> Process {
        Process::start(line, &mut self.command(line))
    }

    /// Runs a command line that must exit with `code`, and returns all that it printed.
    pub(crate) fn exits(&self, code: i32, line: &str) -> String {
        let mut process = self.start(line);
        process.expect_exit(code);
        process.output()
    }

    /// Runs a command line that must succeed, and returns all that it printed.
    pub(crate) fn run(&self, line: &str) -> String {
        self.exits(0, line)
    }

    /// Runs a command line that prints a line of JSON, whatever its exit code.
    pub(crate) fn json(&self, line: &str) -> Value {
        let output = self.command(line).output().unwrap();
        serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{line}: {error}: {output:?}"))
    }

    /// Verifies the newest checkpoint of `outputs/RUN`, and returns the digest of its state.
    pub(crate) fn digest(&self, run: &str) -> String {
        self.run(&format!("m2t checkpoint digest outputs/{run}"))
    }

    /// Returns the manifest of the newest checkpoint of `outputs/RUN`.
    pub(crate) fn manifest(&self, run: &str) -> Value {
        let checkpoints = format!("outputs/{run}/checkpoints");
        let mut files = self.files(&checkpoints).into_iter();
        let newest = files.rfind(|file| file.ends_with("manifest.json")).unwrap();
        self.read(&format!("{checkpoints}/{newest}")).parse().unwrap()
    }
}
