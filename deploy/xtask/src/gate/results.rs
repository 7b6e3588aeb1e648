//! Collects nextest's results, and what the tests cost. A test that prints a line which begins with `skipped:` has not passed, but is skipped.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use quick_junit::{Report, TestCase, TestCaseStatus};

use super::cost::Cost;

/// Begins the lacks that no installation can supply.
const HARDWARE: &str = "the processor lacks";
/// Of the tests that are skipped for one lack, so many are named.
const N_NAMED: usize = 5;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Results {
    n_passed: u64,
    n_failed: u64,
    /// What each skipped test lacks.
    skipped: Vec<(Test, Vec<String>)>,
    /// A test that runs on CPUs and on GPUs is here twice.
    costs: Vec<(Test, Cost)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Test {
    /// As nextest names it: `m2t-tests::cluster`.
    pub(super) program: String,
    pub(super) name: String,
}

impl Results {
    pub(super) fn add_junit(&mut self, xml: &str) -> Result<()> {
        let report = Report::deserialize_from_str(xml).context("cannot read nextest's results")?;
        for case in report.test_suites.iter().flat_map(|suite| &suite.test_cases) {
            let test = Test {
                program: case.classname.as_deref().unwrap_or_default().to_owned(),
                name: case.name.as_str().to_owned(),
            };
            let cost = case.system_err.as_deref().and_then(Cost::in_output);
            self.costs.extend(cost.map(|cost| (test.clone(), cost)));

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

    /// Adds the cost of a check that nextest has not run.
    pub(super) fn add_command(&mut self, line: &str, cost: Cost) {
        let program = "--also".to_owned();
        let name = line.to_owned();
        self.costs.push((Test { program, name }, cost));
    }

    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the skipped tests, which no longer count as such.
    pub(super) fn take_skipped(&mut self) -> Vec<Test> {
        self.skipped.drain(..).map(|(test, _)| test).collect()
    }

    /// Allows only skips that no installation or permission could avoid.
    pub(super) fn ensure_no_skips(&self) -> Result<()> {
        let is_avoidable = |lacks: &[String]| lacks.iter().any(|lack| !lack.starts_with(HARDWARE));
        let n_skips = self
            .skipped
            .iter()
            .filter(|(_, lacks)| is_avoidable(lacks))
            .count();
        ensure!(
            n_skips == 0,
            "{n_skips} skipped; the list below says what they lack"
        );
        Ok(())
    }

    pub(super) fn ensure_at_most_trainers(&self, limit: u64) -> Result<()> {
        let n_trainers = self.total().n_trainers;
        ensure!(
            n_trainers > 0,
            "no trainer was counted; the count needs the loader of glibc"
        );
        ensure!(
            n_trainers <= limit,
            "the tests started {n_trainers} trainers, and the limit is {limit}; test a feature in one process, or share a run"
        );
        Ok(())
    }

    fn total(&self) -> Cost {
        self.costs.iter().map(|(_, cost)| *cost).sum()
    }

    /// Lists the `n` test programs and the `n` tests with the most CPU time, and the total.
    pub(super) fn costs(&self, n: usize) -> String {
        let mut by_program: BTreeMap<&str, Vec<Cost>> = BTreeMap::new();
        let mut tests = Vec::new();
        for (Test { program, name }, cost) in &self.costs {
            by_program.entry(program).or_default().push(*cost);
            tests.push((*cost, format!("{program} {name}")));
        }

        let sums = by_program
            .into_iter()
            .map(|(program, costs)| (costs.into_iter().sum(), program.to_owned()));
        format!(
            "test programs, with all that they start:\n{}\ntests:\n{}\n{}  in total\n",
            ranking(sums.collect(), n),
            ranking(tests, n),
            self.total()
        )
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

fn ranking(mut rows: Vec<(Cost, String)>, n: usize) -> String {
    rows.sort();
    let first = rows.iter().rev().take(n);
    first.map(|(cost, name)| format!("{cost}  {name}\n")).collect()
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

    fn counted(cases: &[(&str, &str)]) -> Results {
        let case = |(name, body): &(&str, &str)| format!(r#"<testcase name="{name}">{body}</testcase>"#);
        let cases: String = cases.iter().map(case).collect();
        let xml = format!(r#"<testsuites name="gate"><testsuite name="a">{cases}</testsuite></testsuites>"#);
        let mut counts = Results::default();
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
        assert!(counts.ensure_no_skips().is_err());
    }

    #[test]
    fn a_skip_for_lack_of_hardware_is_counted_but_cannot_be_avoided() {
        let counts = counted(&[(
            "wide",
            "<system-out>skipped: the processor lacks AVX-512</system-out>",
        )]);
        assert_eq!(counts.closing_line(), "tests: 0 passed, 0 failed, 1 skipped");
        counts.ensure_no_skips().unwrap();
    }

    #[test]
    fn costs_are_ranked_and_summed_and_too_many_trainers_fail() {
        let counts = counted(&[
            (
                "short",
                "<system-err>cost: 0.50 s CPU 9.00 s wall 3 programs 1 trainers</system-err>",
            ),
            (
                "long",
                "<system-err>a log\ncost:    2.00 s CPU 3.00 s wall 7 programs 4 trainers</system-err>",
            ),
        ]);

        let costs = Vec::from_iter(counts.costs(1).split_whitespace().map(str::to_owned)).join(" ");
        let expected = "tests: 2.00 s CPU 3.00 s wall 7 programs 4 trainers long \
                        2.50 s CPU 12.00 s wall 10 programs 5 trainers in total";
        assert!(costs.ends_with(expected), "{costs}");
        assert_eq!(
            [4, 5].map(|limit| counts.ensure_at_most_trainers(limit).is_ok()),
            [false, true]
        );
    }

    #[test]
    fn other_files_are_no_results() {
        assert!(Results::default().add_junit("<html>").is_err());
    }
}
