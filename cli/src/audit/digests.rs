//! Compares the hash chain and the seal of a run with their digests in manifests and journal.

use std::collections::BTreeMap;
use std::fmt;
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use m2t_common::{Step, counted};
use m2t_run_files::journal::{JOURNAL, JournalError, STATE, replay};
use m2t_run_files::seal::Seal;
use m2t_run_files::{METRICS, SEAL, chain};
use serde::Serialize;

/// What the digests prove so far, and what remains to be compared.
#[derive(Default, Serialize)]
pub(super) struct Digests {
    chained_steps: u64,
    head: Option<String>,
    seal: Option<String>,
    /// Why the journal was not compared.
    without_journal: Option<String>,
    /// Heads that the chain has yet to reach.
    #[serde(skip)]
    expected: BTreeMap<Step, Vec<RecordedHead>>,
    #[serde(skip)]
    stored_seal: Option<Seal>,
    #[serde(skip)]
    journalled_seal: Option<String>,
}

struct RecordedHead {
    head: String,
    /// Where it is recorded, such as "the journal".
    place: String,
}

impl Digests {
    /// Reads seal and journal. Only the run's owner may read the journal, and copies of a run often lack it. So it is
    /// optional unless `state` names its folder.
    pub(super) fn read(run: &Path, state: Option<&Path>) -> Result<Self> {
        let path = state.unwrap_or(&run.join(STATE)).join(JOURNAL);
        let journal = replay(&path);
        let mut digests = Self {
            stored_seal: Seal::read(run).context(SEAL)?,
            ..Self::default()
        };

        match journal {
            Ok(journal) => {
                digests.journalled_seal = journal.seal;
                for (step, head) in journal.heads {
                    digests.expect_head(step, head, "the journal".to_owned());
                }
            }
            Err(error) => {
                let problem = format!("{}: {error}", path.display());
                let is_fault = match error {
                    JournalError::Read(_) => state.is_some(),
                    // The copy of a journal that is being written may be torn.
                    _ => digests.stored_seal.is_some(),
                };
                ensure!(!is_fault, problem);
                digests.without_journal = Some(match error {
                    JournalError::Read(cause) if cause.kind() == ErrorKind::NotFound => {
                        "this folder has none, as is usual for a copy of a run".to_owned()
                    }
                    _ => problem,
                });
            }
        }
        Ok(digests)
    }

    pub(super) fn expect_head(&mut self, step: Step, head: String, place: String) {
        let heads = self.expected.entry(step).or_default();
        heads.push(RecordedHead { head, place });
    }

    /// Follows the chain over the line of `step`. The first lines of a run may have no heads.
    pub(super) fn follow(&mut self, step: Step, line: &str) -> Result<()> {
        chain::follow(&mut self.head, line)?;
        self.chained_steps += u64::from(self.head.is_some());

        for RecordedHead { head, place } in self.expected.remove(&step).unwrap_or_default() {
            if self.head != Some(head) {
                bail!("the lines up to here are not those that {place} recorded");
            }
        }
        Ok(())
    }

    /// Checks that the chain reached every recorded head, and that the files match the seal.
    pub(super) fn finish(&mut self, run: &Path) -> Result<()> {
        if let Some((step, heads)) = self.expected.pop_first() {
            bail!("{METRICS} lacks step {step}, which {} recorded", heads[0].place);
        }

        if let Some(seal) = &self.stored_seal {
            let found = Seal::compute(run).with_context(|| run.display().to_string())?;
            seal.difference(&found).map_or(Ok(()), |fault| bail!(fault))?;
            self.seal = Some(seal.digest());
        }

        match (&self.journalled_seal, &self.seal) {
            (Some(_), None) => bail!("{SEAL} is missing, though the journal recorded it"),
            (Some(recorded), Some(found)) if recorded != found => {
                bail!("{SEAL} is not the seal that the journal recorded")
            }
            (None, Some(_)) if self.without_journal.is_none() => {
                self.without_journal = Some("it has no record of the seal".to_owned());
            }
            _ => {}
        }
        Ok(())
    }
}

impl fmt::Display for Digests {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let steps = counted(self.chained_steps, "step");
        match &self.head {
            Some(head) => writeln!(f, "hash chain: {steps}, head {head}")?,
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
