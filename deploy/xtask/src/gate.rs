//! `cargo xtask test`: the checks that every change must pass. They change no file of the checkout.
//!
//! A failed check does not stop the later ones, so that one run shows everything there is to fix. The last line
//! counts the tests in a form that CI systems read.

mod suite;

use std::path::PathBuf;
use std::process::{Command, ExitCode, ExitStatus};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use crate::interrupt::Interrupt;
use crate::workspace::Workspace;
use crate::{TestArguments, chaos, set_up, show};
use suite::{Suite, TestCounts};

enum CheckOutcome {
    Passed,
    Failed(String),
    Skipped(String),
}

impl CheckOutcome {
    fn of(status: ExitStatus, typed: &str) -> Self {
        if status.success() {
            return Self::Passed;
        }
        Self::Failed(format!("`{typed}` failed ({status})"))
    }
}

struct FinishedCheck {
    name: &'static str,
    took: Duration,
    outcome: CheckOutcome,
}

struct Gate<'a> {
    workspace: &'a Workspace,
    /// Folder of cargo-nextest and cargo-deny.
    tools: PathBuf,
    finished: Vec<FinishedCheck>,
    counts: TestCounts,
}

/// Runs the gate. The exit code says whether it passed.
pub(crate) fn run(workspace: &Workspace, arguments: &TestArguments) -> Result<ExitCode> {
    let start = Instant::now();
    let mut gate = Gate {
        workspace,
        tools: PathBuf::new(),
        finished: Vec::new(),
        counts: TestCounts::default(),
    };
    gate.check("set-up", |gate| {
        set_up::run(gate.workspace)?;
        gate.tools = set_up::gate_tools(gate.workspace)?;
        Ok(CheckOutcome::Passed)
    });
    // Without libtorch and a compiler every other check would fail.
    if gate.has_passed() {
        if arguments.quick {
            gate.check_sources();
            gate.check("tests", |gate| gate.run_tests(Suite::Pure));
        } else if arguments.gpu {
            gate.build();
            gate.check("tests on GPUs", |gate| gate.run_tests(Suite::AllOnGpus));
        } else {
            gate.check_all(arguments.advisories);
        }
    }
    gate.summarise(start.elapsed());
    Ok(if gate.has_passed() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

impl Gate<'_> {
    fn check_sources(&mut self) {
        self.cargo("fmt", &["fmt", "--all", "--check"]);
        let clippy = ["clippy", "--release", "--workspace", "--all-targets"];
        self.cargo("clippy", &[&clippy[..], &["--", "-D", "warnings"]].concat());
    }

    fn build(&mut self) {
        self.cargo(
            "build",
            &["build", "--release", "--workspace", "--bins", "--tests"],
        );
    }

    fn check_documentation(&mut self) {
        self.check("docs", |gate| {
            let mut command = gate
                .workspace
                .cargo(&["doc", "--release", "--workspace", "--no-deps"]);
            command.env("RUSTDOCFLAGS", "-D warnings");
            execute(gate.workspace, command)
        });
    }

    fn check_all(&mut self, advisories: bool) {
        let (workspace, [real, fake]) = (self.workspace, chaos::gate_runs());
        self.check_beside(
            "python clients",
            || Ok(python_clients(workspace)),
            Self::check_sources,
        );
        self.build();
        self.check("tests", |gate| gate.run_tests(Suite::All));
        self.check("tests on GPUs", |gate| gate.run_tests(Suite::SomeOnGpus));
        self.check_beside(
            "chaos, fake",
            || chaos(workspace, &fake),
            Self::check_documentation,
        );
        self.check("chaos, real", |_| chaos(workspace, &real));
        self.check("dependencies", |gate| gate.check_dependencies(advisories));
    }

    /// Checks licences, banned crates and sources of all dependencies against `.deny.toml`.
    ///
    /// Advisories are optional: a new entry in their database would fail an unchanged commit.
    fn check_dependencies(&self, advisories: bool) -> Result<CheckOutcome> {
        let mut command = Command::new(self.tools.join("cargo-deny"));
        command
            .current_dir(&self.workspace.root)
            .args(["--workspace", "--all-features", "check"])
            .args(["licenses", "bans", "sources"])
            .args(advisories.then_some("advisories"));
        execute(self.workspace, command)
    }

    fn cargo(&mut self, name: &'static str, arguments: &[&str]) {
        self.check(name, |gate| {
            execute(gate.workspace, gate.workspace.cargo(arguments))
        });
    }

    fn check(&mut self, name: &'static str, work: impl FnOnce(&mut Self) -> Result<CheckOutcome>) {
        show::heading(name);
        let start = Instant::now();
        let outcome = work(self).unwrap_or_else(|error| CheckOutcome::Failed(format!("{error:#}")));
        if let CheckOutcome::Failed(reason) = &outcome {
            println!("{name}: {reason}");
        }
        self.finished.push(FinishedCheck {
            name,
            took: start.elapsed(),
            outcome,
        });
    }

    /// Runs a check that mostly waits while `others` use the processor. Its time is what it adds to theirs.
    fn check_beside(
        &mut self,
        name: &'static str,
        work: impl FnOnce() -> Result<CheckOutcome> + Send,
        others: fn(&mut Self),
    ) {
        std::thread::scope(|scope| {
            let running = scope.spawn(work);
            others(self);
            self.check(name, |_| running.join().expect("a check does not panic"));
        });
    }

    fn has_passed(&self) -> bool {
        !self
            .finished
            .iter()
            .any(|check| matches!(check.outcome, CheckOutcome::Failed(_)))
    }

    fn summarise(&self, took: Duration) {
        show::heading("summary");
        for FinishedCheck { name, took, outcome } in &self.finished {
            let outcome = match outcome {
                CheckOutcome::Passed => "passed".to_owned(),
                CheckOutcome::Failed(reason) => format!("FAILED: {reason}"),
                CheckOutcome::Skipped(reason) => format!("skipped: {reason}"),
            };
            println!("{name:<14}{:>13}  {outcome}", show::duration(*took));
        }
        match self.counts.skipped_lines.as_slice() {
            [] => println!("\nno test was skipped"),
            lines => {
                println!("\nskipped tests:");
                for line in lines {
                    println!("  {line}");
                }
            }
        }
        let verdict = if self.has_passed() { "passed" } else { "FAILED" };
        println!("\ngate: {verdict} in {}", show::duration(took));
        println!("{}", self.counts.closing_line());
    }
}

/// Installs the Python packages that some tests need. Without them those tests are skipped, except in CI.
fn python_clients(workspace: &Workspace) -> CheckOutcome {
    match set_up::python_clients(workspace) {
        Ok(()) => CheckOutcome::Passed,
        Err(error) if std::env::var("CI").as_deref() == Ok("true") => {
            CheckOutcome::Failed(format!("{error:#}"))
        }
        Err(error) => CheckOutcome::Skipped(format!("{error:#}")),
    }
}

fn chaos(workspace: &Workspace, arguments: &chaos::ChaosArguments) -> Result<CheckOutcome> {
    chaos::run(workspace, arguments, &Interrupt::listen()?)?;
    Ok(CheckOutcome::Passed)
}

/// Prints a command and runs it.
fn execute(workspace: &Workspace, mut command: Command) -> Result<CheckOutcome> {
    let typed = workspace.typed(&command);
    println!("$ {typed}");
    let status = command
        .status()
        .with_context(|| format!("cannot run `{typed}`"))?;
    Ok(CheckOutcome::of(status, &typed))
}
