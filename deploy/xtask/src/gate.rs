//! `cargo xtask test`: the checks. They change no file of the checkout.
//!
//! | part | for | needs |
//! | --- | --- | --- |
//! | `CRATE [FILTER]` | an edit | libtorch |
//! | no option: the core | anyone with a clone | libtorch |
//! | `--rest` after the core, or `--all` for both | CI | Python packages, system packages, root |
//!
//! A failed check does not stop the later ones, so that one run shows everything there is to fix.

pub(crate) mod cost;
mod one_crate;
mod results;
mod selection;
mod stages;

use std::fs;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, bail, ensure};
use m2t_set_up::Variant;

use crate::WrongUsage;
use crate::lint::Sources;
use crate::set_up::{self, Python};
use crate::workspace::{self, Workspace};
use cost::StartLog;
use one_crate::Crate;
use results::Results;
use stages::{Background, Stages};

pub(crate) use selection::FEATURES;

/// The time of the gate follows the number of real runs. Unlike a time, this count hardly depends on the machine. Lower it
/// when tests need fewer.
const MOST_TRAINERS: u64 = 600;
const BUILD: &str = "build --release --workspace --bins";
const DURATION: &str =
    "On two cores, the tests take about 8 minutes. In a fresh clone, the build adds up to 20 more.";

// Files in the build folder.
const JUNIT: &str = "nextest/gate/junit.xml";
const JUNIT_OF_CORE: &str = "core-tests.xml";
const COSTS: &str = "test-costs.txt";

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Build only this crate, incrementally, and run its unit tests: m2t-data, data or common/data
    #[arg(value_name = "CRATE")]
    package: Option<String>,
    /// A test program of the crate, or a part of the names of tests; test programs are searched if no unit test matches
    filter: Option<String>,
    /// Run everything: the whole gate, or the crate's test programs too
    #[arg(long)]
    all: bool,
    /// Run what the last `cargo xtask test` has left to CI
    #[arg(long, conflicts_with_all = ["package", "all", "soak"])]
    rest: bool,
    /// Also run the slow tests in modules named `soak`, and build the documentation; implies --all
    #[arg(long)]
    soak: bool,
    /// Also check dependencies for known vulnerabilities; downloads their database, and implies --all
    #[arg(long)]
    advisories: bool,
    /// Fail if a test is skipped because this machine lacks a program or a permission; implies --all
    #[arg(long)]
    no_skips: bool,
    /// With --all or --rest: run this shell command while the tests are built
    #[arg(long, value_name = "COMMAND")]
    prepare: Option<String>,
    /// With --all or --rest: run this shell command after the tests, and fail if it fails; may be repeated
    #[arg(long, value_name = "COMMAND")]
    also: Vec<String>,
}

impl Options {
    fn is_whole(&self) -> bool {
        self.all || self.soak || self.no_skips || self.advisories
    }
}

struct Gate<'a> {
    workspace: &'a Workspace,
    options: &'a Options,
    /// Folder of cargo-nextest and cargo-deny.
    tools: PathBuf,
    stages: Stages,
    results: Results,
    /// Says what has not run.
    left_out: &'static str,
}

pub(crate) fn run(workspace: &Workspace, options: &Options) -> Result<ExitCode> {
    let mut stages = Stages::begin();
    let package = options.package.as_ref();
    let package = package.map(|name| Crate::find(workspace, name)).transpose()?;
    if package.is_none() && !options.rest && !options.is_whole() {
        eprintln!("{DURATION}");
    }

    set_up::libtorch_while_compiling(workspace, Variant::Cpu, crate::RELEASE)?;
    let tools = set_up::gate_tools(workspace)?;
    stages.record("set-up", Ok(()));

    let mut gate = Gate {
        workspace,
        options,
        tools,
        stages,
        results: Results::default(),
        left_out: "",
    };
    if let Some(package) = package {
        gate.one_crate(&package);
    } else if options.rest {
        let filters = gate.take_over_from_core()?;
        gate.rest(&filters);
    } else if options.is_whole() {
        gate.format();
        gate.rest(&[]);
    } else {
        gate.core();
    }

    if options.no_skips {
        gate.stages.record("no skips", gate.results.ensure_no_skips());
    }
    gate.summarise()
}

impl Gate<'_> {
    fn one_crate(&mut self, package: &Crate) {
        let filter = self.options.filter.as_deref();
        if !self.options.is_whole() && !filter.is_some_and(|name| package.has_program(name)) {
            let mut nextest = self.nextest();
            nextest.args(package.unit_tests(filter)).arg("--no-tests=pass");
            let ran = self.run_tests(&mut nextest, &[]);
            if ran.is_err() || !self.results.is_empty() {
                self.left_out = "These were unit tests; --all adds the crate's test programs.\n";
                return self.stages.record("unit tests", ran);
            }
        }

        self.set_up_gpus();
        if package.tests_all_programs() {
            self.check("build", self.workspace.cargo(BUILD).args(package.incremental()));
        }
        self.test("tests", self.nextest().args(package.all_tests(filter)), &[]);
    }

    fn core(&mut self) {
        let Workspace { target, .. } = self.workspace;
        self.format();
        self.check("build", self.workspace.cargo(BUILD).arg("--timings"));
        let mut build = self.workspace.cargo("test --release --no-run --timings");
        self.check("build of core tests", build.args(selection::core_targets()));

        let mut nextest = self.nextest();
        nextest.args(selection::core_targets()).env("M2T_PYTHON", "none");
        self.test(
            "core tests",
            &mut nextest,
            &[format!("!({})", selection::NOT_IN_CORE)],
        );

        // Without results, the stage has failed, and --rest refuses to run.
        let _ = fs::rename(target.join(JUNIT), target.join(JUNIT_OF_CORE));
        self.left_out = selection::LEFT_TO_CI;
    }

    /// Adds the results of the core, and returns the filters of the tests that are left.
    fn take_over_from_core(&mut self) -> Result<Vec<String>> {
        let junit = self.workspace.target.join(JUNIT_OF_CORE);
        let ended = fs::metadata(&junit).and_then(|found| found.modified()).ok();
        if ended < Sources::find(&self.workspace.root, &[])?.last_change() {
            let refusal = "--rest runs what `cargo xtask test` has left, which has not run on these sources; run that first, or use --all";
            bail!(WrongUsage(refusal.to_owned()));
        }

        self.results.add_junit(&fs::read_to_string(junit)?)?;
        Ok(selection::rest(self.results.take_skipped().iter()))
    }

    /// Without `filters`, it runs all tests.
    fn rest(&mut self, filters: &[String]) {
        self.build_tests();
        // Before clippy, for whose lock on the build folder nextest would wait.
        self.test_on_gpus();
        let linters = self.start_linters();
        self.test("tests", self.nextest().arg("--workspace"), filters);

        if !self.options.also.is_empty() {
            let ran = Vec::from_iter(self.options.also.iter().map(|line| self.also(line)));
            self.stages.record("also", ran.into_iter().collect());
        }
        self.check_dependencies();
        self.stages
            .record("linters", linters.and_then(Background::finish));

        if self.options.soak {
            let mut docs = self.workspace.cargo("doc --release --workspace --no-deps");
            self.check("docs", docs.env("RUSTDOCFLAGS", "-D warnings"));
        } else {
            let verdict = self.results.ensure_at_most_trainers(MOST_TRAINERS);
            self.stages.record("number of trainers", verdict);
        }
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
            self.check(
                "build of tests",
                workspace.cargo(BUILD).args(["--tests", "--timings"]),
            );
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
    fn start_linters(&self) -> Result<Background> {
        let Workspace { root, target } = self.workspace;
        let mut lint = self.workspace.command("nice", "-n 10");
        lint.arg(target.join("release/xtask")).args(["lint", "--clippy"]);
        lint.env("CARGO_MANIFEST_DIR", root.join("deploy/xtask"));
        Background::start(&mut lint, target.join("linters.log"))
    }

    fn also(&mut self, line: &str) -> Result<()> {
        let mut shell = self.workspace.command("sh", "-c");
        let starts = StartLog::of(shell.arg(line))?;
        let ran = workspace::run(&mut shell);
        self.results.add_command(line, starts.count()?);
        ran
    }

    fn check_dependencies(&mut self) {
        let mut deny = self.workspace.command(
            self.tools.join("cargo-deny"),
            "--workspace --all-features check licenses bans sources",
        );
        // Optional, because a new entry in their database would fail an unchanged commit.
        deny.args(self.options.advisories.then_some("advisories"));
        self.check("dependencies", &mut deny);
    }

    fn format(&mut self) {
        self.check("fmt", &mut self.workspace.cargo("fmt --all --check"));
    }

    fn set_up_gpus(&mut self) {
        if let failed @ Err(_) = set_up::cuda_headers(self.workspace) {
            self.stages.record("set-up of GPUs", failed);
        }
    }

    fn test_on_gpus(&mut self) {
        self.set_up_gpus();

        let script = self.workspace.root.join("tests/fake_gpu/run.sh");
        let mut nextest = self.workspace.command(script, "");
        nextest
            .arg(self.tools.join("cargo-nextest"))
            .env("M2T_TEST_GPU", "0");
        self.add_options(&mut nextest);
        nextest.args(["--workspace", "--run-ignored=all"]);

        let mut filters = vec![selection::ON_GPUS.to_owned()];
        filters.extend(self.options.soak.then(|| selection::ON_GPUS_IN_SOAK.to_owned()));
        self.test("tests on GPUs", &mut nextest, &filters);
    }

    fn nextest(&self) -> Command {
        let mut nextest = self.workspace.command(self.tools.join("cargo-nextest"), "");
        self.add_options(&mut nextest);
        nextest
    }

    fn add_options(&self, nextest: &mut Command) {
        nextest
            .args(["nextest", "run", "--release", "--profile", "gate"])
            .args(self.options.soak.then_some("--ignore-default-filter"))
            // Tests of real processes also wait.
            .args(["--test-threads", &(workspace::n_cores() + 2).to_string()])
            // Page faults take a sixth of the tests' time unless malloc asks for huge pages. The simulations and the start of
            // libtorch save as much if it keeps more freed blocks at hand.
            .env(
                "GLIBC_TUNABLES",
                "glibc.malloc.hugetlb=1:glibc.malloc.tcache_count=1000",
            )
            // Threads that spin while they wait would take the cores from other tests.
            .env("OMP_WAIT_POLICY", "passive");
    }

    fn test(&mut self, name: &'static str, nextest: &mut Command, filters: &[String]) {
        let ran = self.run_tests(nextest, filters);
        self.stages.record(name, ran);
    }

    /// Prints the command without its `filters`, which may name hundreds of tests.
    fn run_tests(&mut self, nextest: &mut Command, filters: &[String]) -> Result<()> {
        let junit = self.workspace.target.join(JUNIT);
        // There is none before the first run.
        let _ = fs::remove_file(&junit);

        eprintln!("$ {}", workspace::typed(nextest));
        let xtask = self.workspace.target.join("release/xtask");
        nextest.arg(format!("--config=target.'cfg(unix)'.runner=[{xtask:?}, 'cost']"));
        nextest.args(filters.iter().map(|filter| format!("--filterset={filter}")));
        let status = nextest.status().context("cannot run nextest")?;

        let results = fs::read_to_string(&junit).context("nextest left no results")?;
        self.results.add_junit(&results)?;
        ensure!(status.success(), "nextest failed ({status})");
        Ok(())
    }

    fn check(&mut self, name: &'static str, command: &mut Command) {
        self.stages.record(name, workspace::run(command));
    }

    /// The last line counts the tests in a form that CI systems read.
    fn summarise(&self) -> Result<ExitCode> {
        let costs = self.workspace.target.join(COSTS);
        fs::write(&costs, self.results.costs(usize::MAX))?;

        print!("\n{}\n{}", self.stages.table(), self.results.costs(15));
        println!("{} lists all costs.\n", costs.display());
        print!("{}{}", self.results.skips(), self.left_out);
        println!("{}\n{}", self.stages.verdict(), self.results.closing_line());
        Ok(ExitCode::from(u8::from(self.stages.has_failed())))
    }
}
