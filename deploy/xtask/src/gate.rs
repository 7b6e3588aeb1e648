//! `cargo xtask test`: the tiers of checks. They change no file of the checkout.
//!
//! | tier | for | needs |
//! | --- | --- | --- |
//! | `CRATE [FILTER]` | an edit | libtorch |
//! | `--changed` | one change | Python packages |
//! | no option: the core | anyone with a clone | libtorch |
//! | `--rest`, after the core | CI | Python packages, system packages, root |
//!
//! A failed check does not stop the later ones, so that one run shows everything there is to fix.

mod budget;
mod changed;
pub(crate) mod cpu_time;
mod one_crate;
mod selection;
mod stages;
mod test_counts;

use std::path::PathBuf;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result};
use m2t_set_up::Variant;

use crate::lint::{CLIPPY, Linter};
use crate::set_up::{self, Python};
use crate::workspace::{self, Workspace};
use budget::Budget;
use changed::Change;
use one_crate::Crate;
use stages::{Background, Stages};
use test_counts::TestCounts;

pub(crate) use selection::FEATURES;

const BUILD: &str = "build --release --workspace --bins";
const DURATION: &str =
    "On two cores, the tests take up to 20 minutes. In a fresh clone, the build adds up to 20 more.";

#[derive(clap::Args)]
#[command(group = clap::ArgGroup::new("tier"))]
pub(crate) struct Options {
    /// Build only this crate, incrementally, and run its unit tests: m2t-data, data or common/data
    #[arg(value_name = "CRATE", group = "tier")]
    package: Option<String>,
    /// A test program of the crate, or a part of the names of tests; test programs are searched if no unit test matches
    filter: Option<String>,
    /// Run everything: the whole gate, or the crate's test programs too
    #[arg(long)]
    all: bool,
    /// Run what the last `cargo xtask test` has left to CI
    #[arg(long, group = "tier")]
    rest: bool,
    /// Run the linters, and the tests for the files that differ from COMMIT [default: HEAD]
    #[arg(long, value_name = "COMMIT", group = "tier", num_args = 0..=1, default_missing_value = "HEAD", conflicts_with = "all")]
    changed: Option<String>,
    /// Run only formatting, clippy and the tests of the pure crates
    #[arg(long, group = "tier")]
    quick: bool,
    /// Run formatting, all linters, and the tests that start no real processes
    #[arg(long, group = "tier")]
    medium: bool,
    /// Run only the tests of parity, transactions, evaluation and training, on stand-in GPUs
    #[arg(long, group = "tier")]
    gpu: bool,
    /// Run the whole gate with every release, placement, seed and cut of the slowest tests, which take turns in CI, and
    /// build the documentation
    #[arg(long, group = "tier")]
    full: bool,
    /// Also check dependencies for known vulnerabilities; downloads their database, and implies --all
    #[arg(long)]
    advisories: bool,
    /// Fail if a test is skipped because this machine lacks a program or a permission; implies --all
    #[arg(long)]
    no_skips: bool,
    /// With --all or --rest: run this shell command while the tests are built
    #[arg(long, value_name = "COMMAND")]
    prepare: Option<String>,
    /// Also run this shell command at the end, and fail if it fails; may be repeated
    #[arg(long, value_name = "COMMAND")]
    also: Vec<String>,
}

impl Options {
    fn is_run_by_ci(&self) -> bool {
        let is_part =
            self.package.is_some() || self.changed.is_some() || self.quick || self.medium || self.gpu;
        self.rest || !(is_part || self.is_whole())
    }

    fn is_whole(&self) -> bool {
        self.all || self.full || self.no_skips || self.advisories
    }
}

struct Gate<'a> {
    workspace: &'a Workspace,
    options: &'a Options,
    /// Folder of cargo-nextest and cargo-deny.
    tools: PathBuf,
    stages: Stages,
    counts: TestCounts,
    /// They run until all other stages are over.
    linters: Option<Result<Background>>,
    /// Says what has not run.
    left_out: String,
}

pub(crate) fn run(workspace: &Workspace, options: &Options) -> Result<ExitCode> {
    if options.is_run_by_ci() && !options.rest {
        eprintln!("{DURATION}");
    }

    let budget = if options.is_run_by_ci() {
        Some(Budget::of(workspace)?)
    } else {
        None
    };
    let mut stages = Stages::begin(budget);
    let package = options.package.as_ref();
    let package = package.map(|name| Crate::find(workspace, name)).transpose()?;
    let commit = options.changed.as_ref();
    let change = commit
        .map(|commit| Change::since(workspace, commit))
        .transpose()?;

    set_up::libtorch_while_compiling(workspace, Variant::Cpu, crate::RELEASE)?;
    let tools = set_up::gate_tools(workspace)?;
    stages.record("set-up", Ok(()));

    let mut gate = Gate {
        workspace,
        options,
        tools,
        stages,
        counts: TestCounts::default(),
        linters: None,
        left_out: String::new(),
    };
    if let Some(package) = package {
        gate.one_crate(&package);
    } else if let Some(change) = change {
        gate.changed(&change);
    } else if options.quick {
        gate.format();
        gate.check("clippy", &mut workspace.cargo(CLIPPY));
        gate.test("tests", gate.nextest().args(selection::PURE_CRATES));
    } else if options.medium {
        gate.format();
        gate.build_tests();
        gate.start_linters(None);
        gate.test_workspace("tests", &mut gate.nextest(), selection::WITHOUT_PROCESSES);
    } else if options.gpu {
        gate.check("build", &mut workspace.cargo(BUILD));
        gate.test_on_gpus(selection::ALL_ON_GPUS);
    } else if options.rest {
        gate.rest(Some(selection::of_rest(workspace)?));
    } else if options.is_whole() {
        gate.format();
        gate.rest(None);
    } else {
        gate.core();
    }

    if !options.also.is_empty() {
        gate.also();
    }
    if let Some(linters) = gate.linters.take() {
        gate.stages
            .record("linters", linters.and_then(Background::finish));
    }
    if options.no_skips {
        gate.stages.record("no skips", gate.counts.ensure_no_skips());
    }
    Ok(gate.summarise())
}

impl Gate<'_> {
    fn one_crate(&mut self, package: &Crate) {
        let filter = self.options.filter.as_deref();
        let names_program = filter.is_some_and(|name| package.has_program(name));
        if !self.options.all && !self.options.no_skips && !names_program {
            let mut nextest = self.nextest();
            nextest.args(package.unit_tests(filter)).arg("--no-tests=pass");
            let ran = self.run_tests(&mut nextest);
            if ran.is_err() || !self.counts.is_empty() {
                self.left_out = "These were unit tests; --all adds the crate's test programs.\n".to_owned();
                return self.stages.record("unit tests", ran);
            }
        }

        self.set_up_gpus();
        if package.tests_all_programs() {
            self.check("build", self.workspace.cargo(BUILD).args(package.incremental()));
        }
        self.test("tests", self.nextest().args(package.all_tests(filter)));
    }

    fn changed(&mut self, change: &Change) {
        self.format();
        self.set_up_gpus();
        self.build_tests();
        self.start_linters(change.unaffected_linter());

        self.test_workspace("tests", &mut self.nextest(), &change.filter());
        self.left_out = change.summary();
    }

    fn core(&mut self) {
        self.format();
        self.check("build", &mut self.workspace.cargo(BUILD));
        let mut build = self.workspace.cargo("test --release --no-run");
        self.check("build of core tests", build.args(selection::core_targets()));

        let mut nextest = self.nextest();
        nextest.args(selection::core_targets()).arg(selection::of_core());
        nextest.env("M2T_PYTHON", "none");
        self.test("core tests", &mut nextest);

        let noted = selection::note_rest(self.workspace, self.counts.skipped());
        if noted.is_err() {
            self.stages.record("note", noted);
        }
        self.left_out = selection::LEFT_TO_CI.to_owned();
    }

    /// Without a `selection` of tests, it runs all.
    fn rest(&mut self, selection: Option<String>) {
        self.build_tests();
        // Before clippy, for whose lock on the build folder nextest would wait.
        self.test_on_gpus(selection::SOME_ON_GPUS);
        self.start_linters(None);

        let mut nextest = self.nextest();
        nextest.envs(self.options.full.then_some(("M2T_TEST_FULL", "1")));
        let turn = std::env::var("M2T_TEST_TURN")
            .ok()
            .and_then(|turn| turn.parse().ok());
        if let Some(turn) = turn.filter(|_| !self.options.full) {
            let waiting = selection::out_of_turn(turn);
            nextest.arg(format!("--filterset=!test(/{waiting}/)"));
            self.left_out = format!("Left to other turns, and to --full: {waiting}\n");
        }

        self.test("tests", nextest.arg("--workspace").args(selection));

        if self.options.full {
            let mut docs = self.workspace.cargo("doc --release --workspace --no-deps");
            self.check("docs", docs.env("RUSTDOCFLAGS", "-D warnings"));
        }

        let mut deny = self.workspace.command(
            self.tools.join("cargo-deny"),
            "--workspace --all-features check licenses bans sources",
        );
        // Optional, because a new entry in their database would fail an unchanged commit.
        deny.args(self.options.advisories.then_some("advisories"));
        self.check("dependencies", &mut deny);
    }

    /// Meanwhile installs the Python packages of the tests, and runs the command of `--prepare`.
    fn build_tests(&mut self) {
        let workspace = self.workspace;
        let mut preparation = None;
        if let Some(line) = &self.options.prepare {
            let log = workspace.target.join("prepare.log");
            preparation = Some(Background::start(workspace.command("sh", "-c").arg(line), log));
        }

        std::thread::scope(|scope| {
            let python = scope.spawn(|| set_up::python(workspace, Python::Tests));
            self.check("build of tests", workspace.cargo(BUILD).arg("--tests"));
            // The tests that need the packages are then skipped.
            if let Ok(Err(error)) = python.join() {
                eprintln!("{error:#}");
            }
        });

        if let Some(preparation) = preparation {
            self.stages
                .record("prepare", preparation.and_then(Background::finish));
        }
    }

    /// At a low priority, they take the CPU time that waiting tests leave.
    fn start_linters(&mut self, left_out: Option<Linter>) {
        let Workspace { root, target } = self.workspace;
        let mut lint = self.workspace.command("nice", "-n 10");
        lint.arg(target.join("release/xtask")).args(["lint", "--clippy"]);
        lint.args(left_out.map(|linter| format!("--skip={}", linter.name())));
        lint.env("CARGO_MANIFEST_DIR", root.join("deploy/xtask"));
        self.linters = Some(Background::start(&mut lint, target.join("linters.log")));
    }

    fn also(&mut self) {
        let mut result = Ok(());
        for line in &self.options.also {
            result = result.and(workspace::run(self.workspace.command("sh", "-c").arg(line)));
        }
        self.stages.record("also", result);
    }

    fn format(&mut self) {
        self.check("fmt", &mut self.workspace.cargo("fmt --all --check"));
    }

    fn nextest(&self) -> Command {
        with_nextest_options(self.workspace.command(self.tools.join("cargo-nextest"), ""))
    }

    fn set_up_gpus(&mut self) {
        if let failed @ Err(_) = set_up::cuda_headers(self.workspace) {
            self.stages.record("set-up of GPUs", failed);
        }
    }

    fn test_on_gpus(&mut self, filter: &str) {
        self.set_up_gpus();

        let script = self.workspace.root.join("tests/fake_gpu/run.sh");
        let mut on_gpus = self.workspace.command(script, "");
        on_gpus.arg(self.nextest().get_program()).env("M2T_TEST_GPU", "0");
        let mut nextest = with_nextest_options(on_gpus);
        self.test_workspace("tests on GPUs", nextest.arg("--run-ignored=all"), filter);
    }

    fn test_workspace(&mut self, name: &'static str, nextest: &mut Command, filter: &str) {
        self.test(name, nextest.args(["--workspace", "--filterset", filter]));
    }

    fn test(&mut self, name: &'static str, nextest: &mut Command) {
        let ran = self.run_tests(nextest);
        self.stages.record(name, ran);
    }

    fn run_tests(&mut self, nextest: &mut Command) -> Result<()> {
        let junit = self.workspace.target.join("nextest/gate/junit.xml");
        // There is none before the first run.
        let _ = std::fs::remove_file(&junit);

        let xtask = self.workspace.target.join("release/xtask");
        nextest.arg(format!(
            "--config=target.'cfg(unix)'.runner=[{xtask:?}, 'cpu-time']"
        ));

        let passed = workspace::run(nextest);
        let results = std::fs::read_to_string(&junit).context("nextest left no results");
        passed.and(results.and_then(|xml| self.counts.add_junit(&xml)))
    }

    fn check(&mut self, name: &'static str, command: &mut Command) {
        self.stages.record(name, workspace::run(command));
    }

    /// The last line counts the tests in a form that CI systems read.
    fn summarise(&self) -> ExitCode {
        print!("\n{}\n{}", self.stages.table(), self.counts.times());
        print!("{}{}", self.counts.skips(), self.left_out);
        if let Ok(turn) = std::env::var("M2T_TEST_TURN") {
            println!("variants: those of M2T_TEST_TURN={turn}");
        }
        println!("{}\n{}", self.stages.verdict(), self.counts.closing_line());
        ExitCode::from(u8::from(self.stages.has_failed()))
    }
}

fn with_nextest_options(mut command: Command) -> Command {
    command
        .args(["nextest", "run", "--release", "--profile", "gate"])
        // Tests of real processes mostly wait.
        .args(["--test-threads", &(workspace::n_cores() + 4).to_string()])
        // Page faults take a sixth of the tests' time unless malloc asks for huge pages. The simulations and the start of
        // libtorch save as much if it keeps more freed blocks at hand.
        .env(
            "GLIBC_TUNABLES",
            "glibc.malloc.hugetlb=1:glibc.malloc.tcache_count=1000",
        )
        // Threads that spin while they wait would take the cores from other tests.
        .env("OMP_WAIT_POLICY", "passive");
    command
}
