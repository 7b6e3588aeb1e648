//! Follows `metrics.jsonl`, and records when the line of each committed step appeared.
//!
//! The file itself has no times. When a run resumes from a checkpoint, a shorter file replaces it. Therefore
//! generation and step identify a line, and lines that were read before keep their times.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{ErrorKind, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, Result};
use m2t_run_files::MetricsLine;

/// A committed step, and the time when its line appeared.
#[derive(Clone, Copy, Debug)]
pub struct Seen {
    pub step: u64,
    pub at: Instant,
}

pub struct Steps {
    path: PathBuf,
    inode: u64,
    read: u64,
    /// Times by generation and step.
    seen: BTreeMap<(u64, u64), Instant>,
}

impl Steps {
    /// The file need not exist yet.
    pub fn follow(path: PathBuf) -> Self {
        Self {
            path,
            inode: 0,
            read: 0,
            seen: BTreeMap::new(),
        }
    }

    pub fn look(&mut self) -> Result<()> {
        let cannot = || format!("cannot read {}", self.path.display());
        let mut file = match File::open(&self.path) {
            Ok(file) => file,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(error).with_context(cannot),
        };
        let facts = file.metadata().with_context(cannot)?;
        if facts.ino() != self.inode || facts.len() < self.read {
            (self.inode, self.read) = (facts.ino(), 0);
        }
        if facts.len() == self.read {
            return Ok(());
        }
        let mut new = Vec::new();
        file.seek(SeekFrom::Start(self.read)).with_context(cannot)?;
        file.read_to_end(&mut new).with_context(cannot)?;
        let now = Instant::now();
        // An incomplete last line is read again by the next call.
        let whole = new
            .iter()
            .rposition(|&byte| byte == b'\n')
            .map_or(0, |end| end + 1);
        for line in new[..whole]
            .split(|&byte| byte == b'\n')
            .filter(|line| !line.is_empty())
        {
            let line: MetricsLine = serde_json::from_slice(line)
                .with_context(|| format!("{} has a line that is not a step", self.path.display()))?;
            self.seen.entry((line.generation, line.step)).or_insert(now);
        }
        self.read += whole as u64;
        Ok(())
    }

    /// Reads on until `found` returns a value.
    pub fn wait_for<T>(&mut self, what: &str, found: impl Fn(&Self) -> Option<T>) -> T {
        crate::wait_for(what, || {
            self.look().expect("the metrics can be read");
            found(self)
        })
    }

    /// Returns the first step of a later generation.
    pub fn first_after(&self, generation: u64) -> Option<Seen> {
        let (&(_, step), &at) = self.seen.range((generation + 1, 0)..).next()?;
        Some(Seen { step, at })
    }

    /// Returns the highest step that this generation or an earlier one has committed, or 0.
    pub fn last_up_to(&self, generation: u64) -> u64 {
        let until = self.seen.range(..=(generation, u64::MAX));
        until.map(|((_, step), _)| *step).max().unwrap_or(0)
    }

    pub fn last(&self) -> Option<Seen> {
        let (&(_, step), &at) = self.seen.last_key_value()?;
        Some(Seen { step, at })
    }

    /// Returns how many steps were repeated in a later generation.
    pub fn done_again(&self) -> u64 {
        let (mut highest, mut again) = (0, 0);
        for &(_, step) in self.seen.keys() {
            again += u64::from(step <= highest);
            highest = highest.max(step);
        }
        again
    }

    pub fn stamps_of(&self, generation: u64) -> Vec<Instant> {
        let of = self.seen.range((generation, 0)..=(generation, u64::MAX));
        of.map(|(_, at)| *at).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Write;

    use super::*;

    fn line(step: u64, generation: u64) -> String {
        format!(r#"{{"step":{step},"loss":1.5,"generation":{generation}}}"#) + "\n"
    }

    #[test]
    fn a_file_cut_back_and_written_anew_tells_the_first_step_after_and_what_was_lost() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("metrics.jsonl");
        let mut steps = Steps::follow(path.clone());
        steps.look().unwrap();
        fs::write(&path, line(1, 1) + &line(2, 1) + r#"{"step":3,"gen"#).unwrap();
        steps.look().unwrap();
        assert_eq!(steps.stamps_of(1).len(), 2, "half a line is none");
        let first_seen = steps.stamps_of(1)[0];
        fs::write(&path, line(1, 1) + &line(2, 1) + &line(3, 1)).unwrap();
        steps.look().unwrap();
        assert!(steps.first_after(1).is_none());
        let beside = folder.path().join("new");
        fs::write(&beside, line(1, 1)).unwrap();
        fs::rename(&beside, &path).unwrap();
        let mut file = fs::OpenOptions::new().append(true).open(&path).unwrap();
        file.write_all(line(2, 2).as_bytes()).unwrap();
        steps.look().unwrap();
        assert_eq!(steps.first_after(1).unwrap().step, 2);
        assert_eq!(steps.last_up_to(1), 3, "what was cut back counts as done");
        assert_eq!(steps.done_again(), 1);
        assert_eq!(steps.last().unwrap().step, 2);
        assert_eq!(steps.stamps_of(1)[0], first_seen, "read again is no news");
    }
}
