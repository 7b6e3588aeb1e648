//! Counts nextest's results. A test that prints a line which begins with `skipped:` has not passed, but is skipped.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use quick_junit::{Report, TestCase, TestCaseStatus};

use super::cpu_time;

/// Begins the lacks that no installation can supply.
const HARDWARE: &str = "the processor lacks";
const N_LISTED_PROGRAMS: usize = 10;
const N_LISTED_TESTS: usize = 20;
/// Of the tests that are skipped for one lack, so many are named.
const N_NAMED: usize = 5;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct TestCounts {
    n_passed: u64,
    n_failed: u64,
    /// What each skipped test lacks.
    skipped: Vec<(Test, Vec<String>)>,
    /// A test that runs on CPUs and on GPUs has the sum of both.
    cpu_times: BTreeMap<Test, Duration>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Test {
    /// As nextest names it: `m2t-tests::cluster`.
    pub(super) program: String,
    pub(super) name: String,
}

impl TestCounts {
    pub(super) fn add_junit(&mut self, xml: &str) -> Result<()> {
        let report = Report::deserialize_from_str(xml).context("cannot read nextest's results")?;
        for case in report.test_suites.iter().flat_map(|suite| &suite.test_cases) {
            let test = Test {
                program: case.classname.as_deref().unwrap_or_default().to_owned(),
                name: case.name.as_str().to_owned(),
            };
            if let Some(time) = case.system_err.as_deref().and_then(cpu_time::in_output) {
                *self.cpu_times.entry(test.clone()).or_default() += time;
            }

            let lacks = lacks_of(case);
            match &case.status {
                TestCaseStatus::NonSuccess { .. } => self.n_failed += 1,
                TestCaseStatus::Skipped { .. } => {
                    self.skipped
                        .push((test, vec!["nextest did not run it".to_owned()]));
                }
                TestCaseStatus::Success { .. } if lacks.is_empty() => self.n_passed += 1,
                TestCaseStatus::Success { .. } => self.skipped.push((test, lacks)),
            }
        }
        Ok(())
    }

    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub(super) fn skipped(&self) -> impl Iterator<Item = &Test> {
        self.skipped.iter().map(|(test, _)| test)
    }

    pub(super) fn ensure_no_skips(&self) -> Result<()> {
        let n_skips = self.n_avoidable_skips();
        ensure!(
            n_skips == 0,
            "{n_skips} skipped; the list below says what they lack"
        );
        Ok(())
    }

    /// Counts the skipped tests that would run on this hardware if something were installed or permitted.
    fn n_avoidable_skips(&self) -> usize {
        let is_avoidable = |lacks: &[String]| lacks.iter().any(|lack| !lack.starts_with(HARDWARE));
        self.skipped
            .iter()
            .filter(|(_, lacks)| is_avoidable(lacks))
            .count()
    }

    /// Lists the test programs and the tests that took the most CPU time.
    pub(super) fn times(&self) -> String {
        let mut sums: BTreeMap<&str, Duration> = BTreeMap::new();
        let mut tests = BTreeSet::new();
        for (Test { program, name }, time) in &self.cpu_times {
            *sums.entry(program).or_default() += *time;
            tests.insert((*time, format!("{program} {name}")));
        }

        let programs = sums.into_iter().map(|(program, sum)| (sum, program.to_owned()));
        ranking("test programs", &programs.collect(), N_LISTED_PROGRAMS)
            + &ranking("tests", &tests, N_LISTED_TESTS)
    }

    /// Lists each lack, and below it the first tests that were skipped for it.
    pub(super) fn skips(&self) -> String {
        let mut names_by_lack: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (test, lacks) in &self.skipped {
            for lack in lacks {
                names_by_lack.entry(lack).or_default().push(&test.name);
            }
        }

        let mut text = String::new();
        for (lack, names) in names_by_lack {
            text += &format!("{} skipped: {lack}\n", names.len());
            for name in names.iter().take(N_NAMED) {
                text += &format!("    {name}\n");
            }
            if names.len() > N_NAMED {
                text += &format!("    and {} more\n", names.len() - N_NAMED);
            }
        }
        text
    }

    /// Returns the line that CI systems read the result from.
    pub(super) fn closing_line(&self) -> String {
        format!(
            "tests: {} passed, {} failed, {} skipped",
            self.n_passed,
            self.n_failed,
            self.skipped.len()
        )
    }
}

fn ranking(what: &str, times: &BTreeSet<(Duration, String)>, n_listed: usize) -> String {
    if times.is_empty() {
        return String::new();
    }

    let mut text = format!("{what} by CPU time, children included:\n");
    for (time, name) in times.iter().rev().take(n_listed) {
        text += &format!("{:>8.1} s  {name}\n", time.as_secs_f64());
    }
    text + "\n"
}

fn lacks_of(case: &TestCase) -> Vec<String> {
    let streams = case.system_out.iter().chain(&case.system_err);
    let lines = streams.flat_map(|text| text.as_str().lines());
    let mut lacks: Vec<String> = lines.filter_map(lack_in).map(str::to_owned).collect();
    lacks.sort();
    lacks.dedup();
    lacks
}

fn lack_in(line: &str) -> Option<&str> {
    // On a single core, the harness prints "test NAME ... " before the test's output, without ending the line.
    let after_name = line
        .strip_prefix("test ")
        .and_then(|rest| rest.split_once(" ... "));
    let own = after_name.map_or(line, |(_, own)| own);
    own.strip_prefix("skipped:").map(str::trim)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counted(cases: &[(&str, &str)]) -> TestCounts {
        let case = |(name, body): &(&str, &str)| format!(r#"<testcase name="{name}">{body}</testcase>"#);
        let cases: String = cases.iter().map(case).collect();
        let xml = format!(r#"<testsuites name="gate"><testsuite name="a">{cases}</testsuite></testsuites>"#);
        let mut counts = TestCounts::default();
        counts.add_junit(&xml).unwrap();
        counts
    }

    #[test]
    fn a_skip_is_no_pass_and_is_listed_under_what_it_lacks() {
        let counts = counted(&[
            ("ran", "<system-out>1 line was skipped: damaged\n</system-out>"),
            (
                "page",
                "<system-out>running 1 test\nskipped: no &apos;a&apos;\nskipped: no b\n</system-out>",
            ),
            ("unit", "<system-err>skipped: no b\nskipped: no b\n</system-err>"),
            (
                "alone",
                "<system-out>test alone ... skipped: no b\nok\n</system-out>",
            ),
            (
                "broken",
                r#"<failure type="test failure"/><system-out>skipped: no c</system-out>"#,
            ),
        ]);
        assert_eq!(counts.closing_line(), "tests: 1 passed, 1 failed, 3 skipped");
        assert_eq!(
            counts.skips(),
            "1 skipped: no 'a'\n    page\n3 skipped: no b\n    page\n    unit\n    alone\n"
        );
        assert_eq!(counts.n_avoidable_skips(), 3);
    }

    #[test]
    fn a_skip_for_lack_of_hardware_is_counted_but_cannot_be_avoided() {
        let counts = counted(&[(
            "wide",
            "<system-out>skipped: the processor lacks AVX-512</system-out>",
        )]);
        assert_eq!(counts.closing_line(), "tests: 0 passed, 0 failed, 1 skipped");
        assert_eq!(counts.n_avoidable_skips(), 0);
    }

    #[test]
    fn the_twenty_tests_with_the_most_cpu_time_are_listed() {
        let mut counts = TestCounts::default();
        assert_eq!(counts.times(), "");
        for seconds in 1..=22 {
            let output = format!("<system-err>a log\nCPU time in ms: {seconds}500\n</system-err>");
            let case =
                format!(r#"<testcase name="t{seconds}" classname="m2t::a" time="99">{output}</testcase>"#);
            let xml =
                format!(r#"<testsuites name="gate"><testsuite name="a">{case}</testsuite></testsuites>"#);
            counts.add_junit(&xml).unwrap();
        }
        let slowest = counts.times();
        let lines: Vec<&str> = slowest.trim_end().lines().collect();
        assert_eq!(lines[1], "   264.0 s  m2t::a");
        assert_eq!(
            lines[3..5],
            ["tests by CPU time, children included:", "    22.5 s  m2t::a t22"]
        );
        assert_eq!(lines[23..], ["     3.5 s  m2t::a t3"]);
    }

    #[test]
    fn other_files_are_no_results() {
        assert!(TestCounts::default().add_junit("<html>").is_err());
    }
}
