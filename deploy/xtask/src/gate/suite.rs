//! The tests of the workspace, run by nextest, and the lines in which they say what they skipped.

use std::fs;

use anyhow::{Context, Result};

use super::{CheckOutcome, Gate, execute};
use crate::workspace;

/// Crates without I/O, whose tests take seconds.
const PURE_CRATES: [&str; 3] = ["m2t-common", "m2t-proto", "m2t-coordinator-core"];

/// Tests of the trainer that compute on the GPU which `M2T_TEST_GPU` names. The other tests of GPUs start their own.
const SOME_ON_GPUS: &str = "package(m2t-trainer) & (test(/^resnet18_(lars|sgd)_1rank::(float64|bfloat16)/) \
                            | test(a_step_of_bad_images) | test(images_that_cannot_be_decoded))";
const ALL_ON_GPUS: &str =
    "binary(=parity) | binary(=training) | (package(m2t-trainer) & test(/^(step|evaluation)::/))";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Suite {
    Pure,
    All,
    SomeOnGpus,
    AllOnGpus,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct TestCounts {
    passed: u64,
    failed: u64,
    /// Distinct lines that tests began with `skipped:`. Test runners hide what passing tests print.
    pub(super) skipped_lines: Vec<String>,
}

impl Gate<'_> {
    pub(super) fn run_tests(&mut self, suite: Suite) -> Result<CheckOutcome> {
        let junit = self.workspace.target.join("nextest/gate/junit.xml");
        if junit.exists() {
            fs::remove_file(&junit).with_context(|| format!("cannot remove {}", junit.display()))?;
        }
        let n_cores = std::thread::available_parallelism().map_or(1, usize::from);
        let (root, nextest) = (&self.workspace.root, self.tools.join("cargo-nextest"));
        let mut command = workspace::command(root, &nextest);
        if matches!(suite, Suite::SomeOnGpus | Suite::AllOnGpus) {
            command = workspace::command(root, root.join("tests/fake_gpu/run.sh"));
            command.arg(nextest).env("M2T_TEST_GPU", "0");
        }
        command
            .args(["nextest", "run", "--release", "--profile", "gate"])
            // Tests of real processes mostly wait.
            .args(["--test-threads", &(n_cores + 2).to_string()])
            // Page faults take a sixth of the tests' time unless malloc asks for huge pages.
            .env("GLIBC_TUNABLES", "glibc.malloc.hugetlb=1")
            // Tests of real processes use the programs that the gate has just built.
            .env("M2T_BINARIES", self.workspace.target.join("release"));
        match suite {
            Suite::Pure => command.args(PURE_CRATES.iter().flat_map(|name| ["--package", name])),
            Suite::All => command.arg("--workspace"),
            Suite::SomeOnGpus => command.args(["--workspace", "--filterset", SOME_ON_GPUS]),
            Suite::AllOnGpus => command.args(["--workspace", "--filterset", ALL_ON_GPUS]),
        };
        let outcome = execute(self.workspace, command)?;
        match fs::read_to_string(&junit) {
            Ok(xml) => self.counts.add_junit(&xml)?,
            // There is no file if the tests do not compile.
            Err(_) if matches!(outcome, CheckOutcome::Failed(_)) => {}
            Err(error) => {
                return Err(error).with_context(|| format!("nextest left no results at {}", junit.display()));
            }
        }
        Ok(outcome)
    }
}

impl TestCounts {
    /// Returns the line that CI systems read the result from.
    pub(super) fn closing_line(&self) -> String {
        format!("tests: {} passed, {} failed", self.passed, self.failed)
    }

    fn add_junit(&mut self, xml: &str) -> Result<()> {
        let start = xml
            .find("<testsuites ")
            .context("nextest's results have no <testsuites>")?;
        let head = xml[start..].split('>').next().unwrap_or_default();
        let number = |name: &str| -> Result<u64> {
            let value = head
                .split_once(&format!(" {name}=\""))
                .and_then(|(_, rest)| rest.split('"').next())
                .with_context(|| format!("nextest's results do not say {name}"))?;
            value
                .parse()
                .with_context(|| format!("nextest's results say {name} = {value:?}"))
        };
        let failed = number("failures")? + number("errors")?;
        self.failed += failed;
        self.passed += number("tests")?.saturating_sub(failed);
        // The output of a test is the text of an element, so a line may begin after a tag.
        for line in xml.split(['\n', '>']) {
            let text = line.split('<').next().unwrap_or_default();
            self.add_if_skipped(&unescape(text));
        }
        Ok(())
    }

    fn add_if_skipped(&mut self, line: &str) {
        let line = line.trim();
        if line.starts_with("skipped:") && !self.skipped_lines.iter().any(|known| known == line) {
            self.skipped_lines.push(line.to_owned());
        }
    }
}

fn unescape(text: &str) -> String {
    text.replace("&lt;", "<")
        .replace("&gt;", ">")
        .replace("&quot;", "\"")
        .replace("&apos;", "'")
        .replace("&amp;", "&")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nextests_results_are_read_from_its_junit_file() {
        let xml = r#"<?xml version="1.0" encoding="UTF-8"?>
<testsuites name="gate" tests="3" failures="1" errors="0" uuid="c0" timestamp="2026-01-01T00:00:00.000+00:00" time="0.1">
    <testsuite name="a" tests="3" disabled="0" errors="0" failures="1">
        <testcase name="one" classname="a" timestamp="2026-01-01T00:00:00.000+00:00" time="0.0">
            <system-out>
running 1 test
skipped: no data at &apos;../x&apos; &amp; none at y
test one ... ok
</system-out>
            <system-err>skipped: no GPU
</system-err>
        </testcase>
        <testcase name="two" classname="a" timestamp="2026-01-01T00:00:00.000+00:00" time="0.0">
            <failure message="m" type="test failure">t</failure>
        </testcase>
    </testsuite>
</testsuites>
"#;
        let mut counts = TestCounts::default();
        counts.add_junit(xml).unwrap();
        assert_eq!(counts.closing_line(), "tests: 2 passed, 1 failed");
        assert_eq!(
            counts.skipped_lines,
            ["skipped: no data at '../x' & none at y", "skipped: no GPU"]
        );
        assert!(TestCounts::default().add_junit("<html>").is_err());
    }
}
