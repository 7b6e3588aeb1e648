//! `cargo xtask lint`: the checks of the sources that are not Rust.
//!
//! Each linter takes every file of its language, so a new file is checked without being listed anywhere.

mod sources;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;

use crate::set_up;
use crate::workspace::{self, Workspace};
pub(crate) use sources::Sources;

pub(crate) const CLIPPY: &str = "clippy --release --workspace --all-targets --keep-going -- -D warnings";
/// If this variable is set, `worker/torch/build.rs` compiles with [`WARNINGS`], as `tests/fake_gpu/run.sh` always does.
const STRICT_BUILD: &str = "M2T_DENY_WARNINGS";
const WARNINGS: &str = "-Wall -Wextra -Werror";
/// What `worker/torch/build.rs` gives the shim.
const SHIM_FLAGS: &str = "-std=c++17 -Iworker/torch/cpp -DM2T_X86 -DUSE_C10D_GLOO -DM2T_KERNELS=kernels_plain -DM2T_CONVOLUTIONS=convolutions_plain";

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Linter {
    Ruff,
    Mypy,
    Shellcheck,
    Deno,
    /// The C and C++ compilers. A user's build shows no warnings, so that a newer compiler does not stop it.
    Cc,
}

/// How a check ends that finds no fault.
enum Verdict {
    Passed,
    Skipped { lack: &'static str },
}

struct Lint<'a> {
    workspace: &'a Workspace,
    /// Folder of the packages of `deploy/requirements/lint.txt`.
    tools: PathBuf,
    sources: Sources,
}

/// Checks `files`, or the whole clone if there are none.
pub(crate) fn run(workspace: &Workspace, files: &[PathBuf]) -> Result<ExitCode> {
    let lint = Lint::new(workspace, files)?;
    let results = Linter::ALL.map(|linter| (linter.name(), lint.check(linter)));
    for (name, result) in &results {
        match result {
            Ok(Verdict::Passed) => println!("{name}: passed"),
            Ok(Verdict::Skipped { lack }) => println!("{name}: skipped: {lack}"),
            Err(error) => println!("{name}: FAILED: {error:#}"),
        }
    }

    let has_failed = results.iter().any(|(_, result)| result.is_err());
    Ok(ExitCode::from(u8::from(has_failed)))
}

impl Linter {
    const ALL: [Self; 5] = [Self::Ruff, Self::Mypy, Self::Shellcheck, Self::Deno, Self::Cc];

    /// Returns its name in the gate's summary and in the list of exempt files.
    fn name(self) -> String {
        let value = self.to_possible_value().expect("no variant is skipped");
        value.get_name().to_owned()
    }
}

impl<'a> Lint<'a> {
    /// Installs the linters, and finds their files: `files`, or those of the whole clone if there are none.
    fn new(workspace: &'a Workspace, files: &[PathBuf]) -> Result<Self> {
        Ok(Self {
            workspace,
            sources: Sources::find(&workspace.root, files)?,
            tools: set_up::lint_tools(workspace)?,
        })
    }

    fn check(&self, linter: Linter) -> Result<Verdict> {
        let mut files = self.sources.of(linter);
        if std::env::var_os(STRICT_BUILD).is_some() {
            files.retain(|file| !is_built(file));
        }
        if files.is_empty() {
            return Ok(Verdict::Passed);
        }

        let commands = match linter {
            Linter::Ruff => vec![self.ruff(&files)],
            // Folder by folder, because mypy refuses two scripts of one name.
            Linter::Mypy => {
                let folders = files.chunk_by(|one, other| one.parent() == other.parent());
                folders.map(|files| self.mypy(files)).collect()
            }
            Linter::Shellcheck if !has_shellcheck() => {
                let lack = "shellcheck is not installed (Debian: apt install shellcheck)";
                return Ok(Verdict::Skipped { lack });
            }
            Linter::Shellcheck => vec![self.shellcheck(&files)],
            Linter::Deno => vec![self.deno(&files)],
            Linter::Cc => {
                set_up::libtorch(self.workspace, m2t_set_up::Variant::Cpu)?;
                let headers = libtorch_headers()?;
                files.iter().map(|file| self.compiler(file, &headers)).collect()
            }
        };

        // The runs of mypy share a cache.
        let n_at_once = if linter == Linter::Mypy {
            1
        } else {
            workspace::n_cores()
        };
        workspace::run_all(commands, n_at_once)?;
        Ok(Verdict::Passed)
    }

    fn ruff(&self, files: &[&Path]) -> Command {
        let arguments = "check --no-cache --config .config/ruff.toml";
        let mut ruff = self.workspace.command(self.tools.join("bin/ruff"), arguments);
        ruff.args(files);
        ruff
    }

    fn mypy(&self, files: &[&Path]) -> Command {
        let arguments = "-m mypy --config-file .config/mypy.ini";
        let mut mypy = self.workspace.command("python3", arguments);
        mypy.env("PYTHONPATH", &self.tools)
            .env("MYPY_CACHE_DIR", self.workspace.target.join("mypy-cache"))
            .args(files);
        mypy
    }

    fn shellcheck(&self, files: &[&Path]) -> Command {
        let mut shellcheck = self.workspace.command("shellcheck", "--severity=info");
        shellcheck.args(files);
        shellcheck
    }

    fn deno(&self, files: &[&Path]) -> Command {
        let arguments = "lint --config .config/deno.json";
        let mut deno = self.workspace.command(self.tools.join("bin/deno"), arguments);
        deno.env("DENO_DIR", self.workspace.target.join("deno-cache"))
            .env("DENO_NO_UPDATE_CHECK", "1")
            .args(files);
        deno
    }

    /// Compiles to assembly and discards it: a check of the syntax alone misses warnings, such as unused functions.
    fn compiler(&self, file: &Path, libtorch_headers: &Path) -> Command {
        let is_c = file.extension().is_some_and(|extension| extension == "c");
        let line = if is_c {
            format!("{} -x c", compiler_in("CC", "cc"))
        } else {
            format!("{} -x c++ {SHIM_FLAGS}", compiler_in("CXX", "c++"))
        };
        let (program, flags) = line.split_once(' ').expect("flags follow the program");
        let mut compiler = self
            .workspace
            .command(program, &format!("{flags} {WARNINGS} -S -o /dev/null"));

        if !is_c {
            compiler.arg("-isystem").arg(libtorch_headers);
            compiler
                .arg("-isystem")
                .arg(libtorch_headers.join("torch/csrc/api/include"));
        }

        if sources::is_header(file) {
            // As the main file, a header would be warned of for its `#pragma once`.
            compiler.arg("-include").arg(file).arg("/dev/null");
        } else {
            compiler.arg(file);
        }
        compiler
    }
}

/// Whether the gate compiles this C++ file anyway.
fn is_built(file: &Path) -> bool {
    let of_shim =
        ["shim.cpp", "kernels.cpp", "convolutions.cpp"].map(|name| Path::new("worker/torch/cpp").join(name));
    let is_of_stand_in =
        file.parent() == Some(Path::new("tests/fake_gpu")) && file.extension() == Some("cpp".as_ref());
    is_of_stand_in || of_shim.contains(&file.to_owned())
}

/// Its makers publish it on no registry that the set-up uses.
fn has_shellcheck() -> bool {
    let answer = Command::new("shellcheck").arg("--version").output();
    !answer.is_err_and(|error| error.kind() == ErrorKind::NotFound)
}

/// Returns the compiler that a variable names, perhaps with arguments: `ccache g++`.
fn compiler_in(variable: &str, usual: &str) -> String {
    let named = std::env::var(variable).unwrap_or_default();
    match named.trim() {
        "" => usual.to_owned(),
        named => named.to_owned(),
    }
}

/// Looks where torch-sys does.
fn libtorch_headers() -> Result<PathBuf> {
    if std::env::var_os("LIBTORCH_USE_PYTORCH").is_some() {
        let question = "import torch; print(torch.__path__[0])";
        let answer = Command::new("python3").args(["-c", question]).output()?;
        ensure!(
            answer.status.success(),
            "LIBTORCH_USE_PYTORCH is set, but python3 has no torch"
        );
        return Ok(Path::new(String::from_utf8(answer.stdout)?.trim()).join("include"));
    }

    let folder = std::env::var_os("LIBTORCH_INCLUDE").or_else(|| std::env::var_os("LIBTORCH"));
    let folder = folder.context("LIBTORCH is not set; run this through `cargo xtask`")?;
    Ok(Path::new(&folder).join("include"))
}
