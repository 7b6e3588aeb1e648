//! Compares the hash chain and the seal of a run with their digests in manifests and journal.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use m2t_common::{Step, counted};
use m2t_run_files::journal::{JOURNAL, JournalDigests, JournalError, STATE};
use m2t_run_files::seal::{SEAL, Seal};
use m2t_run_files::{METRICS, chain};
use serde::Serialize;

pub(super) struct Digests {
    /// Heads that the chain has yet to reach.
    expected: BTreeMap<Step, Vec<RecordedHead>>,
    seal: Option<Seal>,
    journalled_seal: Option<String>,
    report: DigestReport,
}

struct RecordedHead {
    head: String,
    /// Where it is recorded, such as "the journal".
    place: String,
}

/// What the digests prove.
#[derive(Default, Serialize)]
pub(super) struct DigestReport {
    chained_steps: u64,
    head: Option<String>,
    seal: Option<String>,
    /// Why the journal was not compared.
    without_journal: Option<String>,
}

impl Digests {
    /// Reads seal and journal. Only the run's owner may read the journal, and copies of a run often lack it. So it is
    /// optional unless `state` names its folder.
    pub(super) fn read(run: &Path, state: Option<&Path>) -> Result<Self, String> {
        let path = state.unwrap_or(&run.join(STATE)).join(JOURNAL);
        let journal = JournalDigests::read(&path);
        let mut digests = Self {
            expected: BTreeMap::new(),
            seal: Seal::read(run).map_err(|error| format!("{SEAL}: {error}"))?,
            journalled_seal: None,
            report: DigestReport::default(),
        };
        match journal {
            Ok(JournalDigests { heads, seal }) => {
                digests.journalled_seal = seal;
                for (step, head) in heads {
                    digests.expect_head(step, head, "the journal".to_owned());
                }
            }
            Err(error) => {
                let problem = format!("{}: {error}", path.display());
                let is_fault = match error {
                    JournalError::Read(_) => state.is_some(),
                    // The copy of a journal that is being written may be torn.
                    _ => digests.seal.is_some(),
                };
                if is_fault {
                    return Err(problem);
                }
                digests.report.without_journal = Some(problem);
            }
        }
        Ok(digests)
    }

    pub(super) fn expect_head(&mut self, step: Step, head: String, place: String) {
        self.expected
            .entry(step)
            .or_default()
            .push(RecordedHead { head, place });
    }

    /// Follows the chain over the line of `step`. A run that an earlier version began has no heads at first.
    pub(super) fn follow(&mut self, step: Step, line: &str) -> Result<(), String> {
        let previous = self.report.head.take();
        if let Some((hashed, head)) = chain::split(line) {
            let computed = chain::next(previous.as_deref().unwrap_or(chain::START), hashed);
            if computed != head {
                return Err("the line does not match its hash".to_owned());
            }
            self.report.head = Some(computed);
            self.report.chained_steps += 1;
        } else if previous.is_some() {
            return Err("the line has no hash".to_owned());
        }
        let mut expected = self.expected.remove(&step).into_iter().flatten();
        match expected.find(|recorded| Some(&recorded.head) != self.report.head.as_ref()) {
            Some(RecordedHead { place, .. }) => Err(format!(
                "the lines up to here are not those that {place} recorded"
            )),
            None => Ok(()),
        }
    }

    /// Checks that the chain reached every recorded head, and that the files match the seal.
    pub(super) fn finish(mut self, run: &Path) -> Result<DigestReport, String> {
        if let Some((step, recorded)) = self.expected.pop_first() {
            return Err(format!(
                "{METRICS} lacks step {step}, which {} recorded",
                recorded[0].place
            ));
        }
        if let Some(seal) = &self.seal {
            let found = Seal::compute(run).map_err(|error| format!("{}: {error}", run.display()))?;
            seal.difference(&found).map_or(Ok(()), Err)?;
            self.report.seal = Some(seal.digest());
        }
        match (self.journalled_seal, &self.report.seal) {
            (Some(_), None) => Err(format!("{SEAL} is missing, though the journal recorded it")),
            (Some(recorded), Some(found)) if recorded != *found => {
                Err(format!("{SEAL} is not the seal that the journal recorded"))
            }
            (None, Some(_)) => {
                let reason = &mut self.report.without_journal;
                reason.get_or_insert_with(|| "it has no record of the seal".to_owned());
                Ok(self.report)
            }
            _ => Ok(self.report),
        }
    }
}

impl fmt::Display for DigestReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.head {
            Some(head) => writeln!(
                f,
                "hash chain: {}, head {head}",
                counted(self.chained_steps, "step")
            )?,
            None => writeln!(f, "hash chain: none, so edits of measured values do not show")?,
        }
        match &self.seal {
            Some(seal) => write!(f, "seal: {seal}")?,
            None => write!(f, "seal: none, so edits of events and evaluations do not show")?,
        }
        match &self.without_journal {
            Some(reason) => write!(f, "\nnot compared with the journal: {reason}"),
            None => Ok(()),
        }
    }
}
