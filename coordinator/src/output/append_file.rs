//! A file that grows by lines, on a disk that may be full, failing or slow for a while.
//!
//! Lines wait in memory until [`AppendFile::write`] has written them, in order. An operator can free space in a
//! minute, while ending a run of many machines would cost more than its log lines are worth.

use std::fs::File;
use std::io::{self, BufRead, ErrorKind, Read, Seek};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use m2t_common::Step;
use m2t_run_files::chain;

use super::{DiskError, failed};

/// Limit for lines in memory: more than a day of steps.
const MAX_UNWRITTEN_BYTES: usize = 64 << 20;

/// The newest bytes stay in memory, to mend the file: those of some ten thousand steps.
const RECENT_BYTES: usize = 4 << 20;

/// Bytes read at a time from the end of a file.
const BLOCK: u64 = 64 << 10;

/// Returns the step of a line, or `None` if the line is not valid.
pub(super) type StepOf = fn(&str) -> Option<Step>;

pub(crate) struct AppendFile {
    path: PathBuf,
    file: File,
    step_of: StepOf,
    /// The steps after this one are still to be removed from the file, before `unwritten` is written.
    cut: Option<Step>,
    /// Length of the file's complete lines.
    end: u64,
    /// Complete lines. They follow `end`, where a failed write may have left a part of them.
    unwritten: Vec<u8>,
    /// The lines that this process wrote last, up to `end`.
    recent: Vec<u8>,
    /// Lines that no longer fitted into memory.
    pub(crate) n_lost: u64,
    is_chained: bool,
}

impl AppendFile {
    /// Opens or creates a file, and removes a last line that a crash cut short.
    pub(super) fn open(path: &Path, step_of: StepOf) -> Result<Self, DiskError> {
        let file = super::open(path)?;
        let last = last_line(&file, |_| Some(())).map_err(failed("read", path))?;
        let end = last.map_or(0, |(_, end)| end);
        if file.metadata().map_err(failed("read", path))?.len() > end {
            file.set_len(end).map_err(failed("read", path))?;
        }

        Ok(Self {
            path: path.to_owned(),
            file,
            step_of,
            cut: None,
            end,
            unwritten: Vec::new(),
            recent: Vec::new(),
            n_lost: 0,
            is_chained: false,
        })
    }

    /// Links the lines to a hash chain as they are written. Only then is the line before them known.
    pub(super) fn chained(mut self) -> Self {
        self.is_chained = true;
        self
    }

    pub(crate) fn add_json(&mut self, content: &impl serde::Serialize) {
        self.add(&(serde_json::to_string(content).expect("lines are plain data") + "\n"));
    }

    /// Appends a line, which must end with a newline. Drops it if too many lines are in memory.
    pub(super) fn add(&mut self, line: &str) {
        if self.unwritten.len() + line.len() > MAX_UNWRITTEN_BYTES {
            self.n_lost += 1;
            return;
        }
        self.unwritten.extend_from_slice(line.as_bytes());
    }

    /// Returns the number of lines that wait in memory.
    pub(crate) fn n_waiting(&self) -> u64 {
        self.unwritten.iter().filter(|byte| **byte == b'\n').count() as u64
    }

    /// Writes everything that waits in memory. What could not be written waits for the next call.
    pub(super) fn write(&mut self) -> Result<(), DiskError> {
        if let Some(after) = self.cut {
            self.cut_file(after)?;
            self.cut = None;
        }
        self.write_lines().map_err(failed("write", &self.path))
    }

    /// Whether somebody removed the file or its folder, or put an older copy in its place.
    pub(super) fn is_displaced(&self) -> bool {
        match std::fs::metadata(&self.path) {
            Ok(found) => self.file.metadata().is_ok_and(|own| found.len() < own.len()),
            Err(error) => error.kind() == ErrorKind::NotFound,
        }
    }

    /// Writes a displaced file again. Its lines stay readable as long as it is open.
    pub(super) fn restore(&mut self) -> Result<(), DiskError> {
        super::replace_by(&self.path, |anew| {
            self.file.rewind()?;
            io::copy(&mut self.file, anew).map(drop)
        })?;
        self.file = super::open(&self.path)?;

        tracing::warn!(
            "{} was removed or replaced, and is written again",
            self.path.display()
        );
        Ok(())
    }

    fn write_lines(&mut self) -> io::Result<()> {
        if self.is_chained && !self.unwritten.is_empty() {
            let previous = match self.recent.split_inclusive(|byte| *byte == b'\n').next_back() {
                Some(line) => String::from_utf8_lossy(line).trim_end().to_owned(),
                None => {
                    last_line(&self.file, |line| Some(line.to_owned()))?
                        .unwrap_or_default()
                        .0
                }
            };
            self.unwritten = chain::link(&previous, &String::from_utf8_lossy(&self.unwritten)).into_bytes();
        }

        let mut n_written = 0;
        let result = loop {
            let rest = &self.unwritten[n_written..];
            if rest.is_empty() {
                break Ok(());
            }
            match self.file.write_at(rest, self.end + n_written as u64) {
                Ok(0) => break Err(ErrorKind::WriteZero.into()),
                Ok(n) => n_written += n,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => break Err(error),
            }
        };

        // A line that was written in part is written again.
        let is_end = |byte: &u8| *byte == b'\n';
        let whole = self.unwritten[..n_written].iter().rposition(is_end);
        let whole = whole.map_or(0, |at| at + 1);

        if self.recent.len() > 2 * RECENT_BYTES
            && let Some(end) = self.recent[..RECENT_BYTES].iter().rposition(is_end)
        {
            self.recent.drain(..=end);
        }
        self.recent.extend(self.unwritten.drain(..whole));
        self.end += whole as u64;
        result
    }

    /// Writes the newest lines again if they have changed on the disk, before a mirror or a seal takes them.
    pub(crate) fn mend(&self) -> Result<(), DiskError> {
        let begin = self.end - self.recent.len() as u64;
        let mut found = vec![0; self.recent.len()];
        if self.file.read_exact_at(&mut found, begin).is_err() || found != self.recent {
            let written = self.file.write_all_at(&self.recent, begin);
            written.map_err(failed("write", &self.path))?;
            tracing::warn!(
                "{} was damaged, and was repaired from memory; check the disk",
                self.path.display()
            );
        }
        Ok(())
    }

    /// Returns the step of the last valid line. Reads only the end of the file.
    pub(crate) fn last_step(&self) -> Result<Option<Step>, DiskError> {
        let found = File::open(&self.path).and_then(|file| last_line(&file, self.step_of));
        let found = found.map_err(failed("read", &self.path))?;
        Ok(found.map(|(step, _)| step))
    }

    /// Returns the head of the hash chain at `step`; `None` unless the file has one for that step.
    pub(crate) fn head_at(&self, step: Step) -> Result<Option<String>, DiskError> {
        let head = |line: &str| {
            let found = (self.step_of)(line).filter(|found| *found <= step)?;
            let split = chain::split(line).filter(|_| found == step);
            Some(split.map(|(_, head)| head.to_owned()))
        };

        let found = last_line(&self.file, head).map_err(failed("read", &self.path))?;
        Ok(found.and_then(|(head, _)| head))
    }

    pub(super) fn sync(&self) -> Result<(), DiskError> {
        self.file.sync_data().map_err(failed("write", &self.path))
    }

    /// Applies `of` to all lines, oldest first, and returns its results.
    pub(crate) fn all<T>(&self, of: impl Fn(&str) -> Option<T>) -> Result<Vec<T>, DiskError> {
        let text = std::fs::read_to_string(&self.path).map_err(failed("read", &self.path))?;
        Ok(text.lines().filter_map(of).collect())
    }

    /// Removes everything after the last line whose step is at most `after`, whether written or still in memory.
    pub(super) fn truncate_after(&mut self, after: Step) {
        let text = String::from_utf8_lossy(&self.unwritten);
        let mut end = 0;
        let mut at = 0;
        for line in text.split_inclusive('\n') {
            at += line.len();
            if (self.step_of)(line.trim_end()).is_some_and(|step| step <= after) {
                end = at;
            }
        }

        self.unwritten.truncate(end);
        self.cut = Some(self.cut.map_or(after, |cut| cut.min(after)));
    }

    /// Returns the path of a file with this one's name in another folder.
    pub(super) fn path_in(&self, folder: &Path) -> PathBuf {
        folder.join(self.path.file_name().unwrap_or_default())
    }

    /// Copies the lines after a step to another folder.
    pub(super) fn copy_after(&mut self, after: Step, folder: &Path) -> Result<(), DiskError> {
        self.write()?;

        super::replace_by(&self.path_in(folder), |copy| {
            let mut file = File::open(&self.path)?;
            file.seek(io::SeekFrom::Start(self.end_of(after, &file)?))?;
            io::copy(&mut file, copy).map(drop)
        })
    }

    /// Appends the lines after one step, and up to another, from such a copy.
    pub(super) fn append_between(&mut self, after: Step, upto: Step, folder: &Path) -> Result<(), DiskError> {
        let path = self.path_in(folder);
        let copy = File::open(&path).map_err(failed("read", &path))?;

        for line in io::BufReader::new(copy).lines() {
            let line = line.map_err(failed("read", &path))?;
            match (self.step_of)(&line) {
                Some(step) if step > upto => break,
                Some(step) if step <= after => continue,
                _ => self.add(&(line + "\n")),
            }
            if self.unwritten.len() > MAX_UNWRITTEN_BYTES / 2 {
                self.write()?;
            }
        }

        self.write()?;
        self.sync()
    }

    /// Returns where the lines up to a step end.
    fn end_of(&self, upto: Step, file: &File) -> io::Result<u64> {
        let last = last_line(file, |line| (self.step_of)(line).filter(|step| *step <= upto))?;
        Ok(last.map_or(0, |(_, end)| end))
    }

    /// Removes later steps from the file. If there are any, the file is replaced, so that programs which follow it
    /// notice.
    fn cut_file(&mut self, after: Step) -> Result<(), DiskError> {
        self.mend()?;

        let file = File::open(&self.path).map_err(failed("read", &self.path))?;
        let end = self.end_of(after, &file).map_err(failed("read", &self.path))?;
        if end != file.metadata().map_err(failed("read", &self.path))?.len() {
            super::replace_by(&self.path, |anew| io::copy(&mut file.take(end), anew).map(drop))?;
            self.file = super::open(&self.path)?;
        }

        let n_cut = self.end.checked_sub(end).unwrap_or(u64::MAX);
        self.recent
            .truncate(self.recent.len().saturating_sub(n_cut as usize));
        self.end = end;
        Ok(())
    }
}

/// Applies `of` to the complete lines, last one first. Returns its first result and where that line ends.
fn last_line<T>(file: &File, of: impl Fn(&str) -> Option<T>) -> io::Result<Option<(T, u64)>> {
    // The file before `begin` is unread. `bytes` follow `begin` and end with the last line to examine.
    let mut begin = file.metadata()?.len();
    let mut bytes = Vec::new();
    loop {
        let end = bytes.iter().rposition(|byte| *byte == b'\n');
        bytes.truncate(end.map_or(0, |end| end + 1));
        let before = bytes.iter().rev().skip(1).position(|byte| *byte == b'\n');
        let line = before.map(|length| bytes.len() - 1 - length);
        let Some(line) = line.or_else(|| (begin == 0).then_some(0)) else {
            let n = begin.min(BLOCK);
            begin -= n;
            let mut longer = vec![0; n as usize];
            file.read_exact_at(&mut longer, begin)?;
            longer.append(&mut bytes);
            bytes = longer;
            continue;
        };

        if bytes.is_empty() {
            return Ok(None);
        }
        if let Some(made) = of(String::from_utf8_lossy(&bytes[line..]).trim_end()) {
            return Ok(Some((made, begin + bytes.len() as u64)));
        }
        bytes.truncate(line);
    }
}

#[cfg(test)]
mod tests;
