//! The result of a check, and its output as text and as JSON.

use std::fmt::Display;
use std::io::{self, Write};

use itertools::Itertools;
use serde::Serialize;

#[derive(Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Finding {
    /// Stable name of the check.
    pub(super) check: &'static str,
    pub(super) state: CheckStatus,
    found: String,
    /// The remedy, if the state is `Warn` or `Bad`.
    #[serde(skip_serializing_if = "Option::is_none")]
    mend: Option<String>,
}

/// Ordered by severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum CheckStatus {
    /// Not requested, or impossible to check. The reason is in `found`.
    Skip,
    Ok,
    /// A run works, but it may be slow or fail later.
    Warn,
    /// A run will not work.
    Bad,
}

impl Finding {
    pub(super) fn ok(check: &'static str, found: impl Display) -> Self {
        Self {
            check,
            state: CheckStatus::Ok,
            found: format!("{found:#}"),
            mend: None,
        }
    }

    pub(super) fn skip(check: &'static str, why: impl Display) -> Self {
        Self::ok(check, why).at_most(CheckStatus::Skip)
    }

    pub(super) fn warn(check: &'static str, found: impl Display, mend: impl Display) -> Self {
        Self::ok(check, found).or_warn(Some(mend))
    }

    pub(super) fn bad(check: &'static str, found: impl Display, mend: impl Display) -> Self {
        Self::ok(check, found).or_bad(Some(mend))
    }

    /// A bad finding from an error message of the form "problem; remedy".
    pub(super) fn error(check: &'static str, error: impl Display) -> Self {
        let sentence = format!("{error:#}");
        let general = "fix the cause that the message names, and run m2t doctor again";
        let (found, mend) = sentence.rsplit_once("; ").unwrap_or((&sentence, general));
        Self::bad(check, found, mend)
    }

    /// Becomes a warning if there is something to mend.
    pub(super) fn or_warn(mut self, mend: Option<impl Display>) -> Self {
        if let Some(mend) = mend {
            self.state = CheckStatus::Warn;
            self.mend = Some(mend.to_string());
        }
        self
    }

    /// Becomes bad if there is something to mend.
    pub(super) fn or_bad(mut self, mend: Option<impl Display>) -> Self {
        if let Some(mend) = mend {
            self.state = CheckStatus::Bad;
            self.mend = Some(mend.to_string());
        }
        self
    }

    pub(super) fn at_most(mut self, state: CheckStatus) -> Self {
        self.state = self.state.min(state);
        self
    }
}

pub(super) fn any_bad(findings: &[Finding]) -> bool {
    findings.iter().any(|finding| finding.state == CheckStatus::Bad)
}

pub(super) fn write_text(findings: &[Finding], out: &mut impl Write) -> io::Result<()> {
    use CheckStatus::{Bad, Ok, Skip, Warn};

    let width = crate::table::widest(findings.iter().map(|finding| finding.check));
    for finding in findings {
        let state = format!("{:?}", finding.state).to_lowercase();
        let found = finding.found.split_whitespace().join(" ");
        let text = [&found].into_iter().chain(&finding.mend).join("; TO DO: ");
        writeln!(out, "{state:<4}  {:<width$}  {text}", finding.check)?;
    }

    let count = |state| findings.iter().filter(|finding| finding.state == state).count();
    let [ok, warn, bad, skip] = [Ok, Warn, Bad, Skip].map(count);
    writeln!(out, "{ok} ok, {warn} warn, {bad} bad, {skip} skip")
}

pub(super) fn write_json(findings: &[Finding], out: &mut impl Write) -> io::Result<()> {
    writeln!(out, "{}", serde_json::to_string(findings)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings() -> Vec<Finding> {
        vec![
            Finding::ok("cpus", "8 CPUs"),
            Finding::warn("open-files", "256\n files", "raise it"),
            Finding::bad("data", "none", "name it"),
            Finding::skip("gpus", "none asked for"),
        ]
    }

    fn written(write: impl Fn(&mut Vec<u8>) -> io::Result<()>) -> String {
        let mut out = Vec::new();
        write(&mut out).unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn a_check_is_a_line() {
        let text = written(|out| write_text(&findings(), out));
        let expected = "ok    cpus        8 CPUs\n\
                        warn  open-files  256 files; TO DO: raise it\n\
                        bad   data        none; TO DO: name it\n\
                        skip  gpus        none asked for\n\
                        1 ok, 1 warn, 1 bad, 1 skip\n";
        assert_eq!(text, expected);
    }

    #[test]
    fn json_is_an_array_of_objects_with_stable_keys() {
        let text = written(|out| write_json(&findings()[1..], out));
        assert_eq!(
            text,
            concat!(
                r#"[{"check":"open-files","state":"warn","found":"256\n files","mend":"raise it"},"#,
                r#"{"check":"data","state":"bad","found":"none","mend":"name it"},"#,
                r#"{"check":"gpus","state":"skip","found":"none asked for"}]"#,
                "\n"
            )
        );
    }

    #[test]
    fn what_an_error_says_to_do_is_what_to_mend() {
        let finding = Finding::error("x", "a is gone; b says so; put it back");
        assert_eq!(finding, Finding::bad("x", "a is gone; b says so", "put it back"));
        assert_eq!(
            finding.at_most(CheckStatus::Warn),
            Finding::warn("x", "a is gone; b says so", "put it back")
        );
        assert!(any_bad(&[Finding::error("x", "a is gone")]));
        assert!(!any_bad(&[Finding::warn("x", "a", "b"), Finding::skip("x", "a")]));
    }
}
