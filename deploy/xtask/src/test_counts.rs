//! Reads nextest's results: how many tests passed, and the lines in which tests say what they skipped.

use anyhow::{Context, Result};

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct TestCounts {
    passed: u64,
    failed: u64,
    /// Distinct lines that tests began with `skipped:`. Test runners hide what passing tests print.
    pub(super) skipped_lines: Vec<String>,
}

impl TestCounts {
    /// Returns the line that CI systems read the result from.
    pub(super) fn closing_line(&self) -> String {
        format!("tests: {} passed, {} failed", self.passed, self.failed)
    }

    pub(super) fn add_junit(&mut self, xml: &str) -> Result<()> {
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
