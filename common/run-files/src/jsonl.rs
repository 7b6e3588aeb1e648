//! Reads files with one JSON object per line. Lines that cannot be parsed are counted and skipped.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::marker::PhantomData;
use std::path::Path;

use serde::de::DeserializeOwned;

/// Far above the longest line that m2t writes, which has a number for each rank.
pub const MAX_LINE_BYTES: u64 = 16 << 20;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LineStats {
    pub n_damaged: u64,
    /// Number of the first damaged line, from 1.
    pub first_damaged: Option<u64>,
    /// Whether the last line is incomplete.
    pub is_cut: bool,
    /// Lines whose step does not follow the previous one.
    pub n_out_of_order: u64,
}

impl LineStats {
    pub fn warnings(&self, file: &str) -> Vec<String> {
        let mut warnings = Vec::new();
        if let Some(first) = self.first_damaged {
            let lines = counted(self.n_damaged, "damaged line");
            warnings.push(format!(
                "{file}: {lines} skipped, the first is line {first} of the file."
            ));
        }
        if self.is_cut {
            warnings.push(format!(
                "{file}: the last line is incomplete and was skipped; the run is still writing it, or was killed while writing."
            ));
        }
        if self.n_out_of_order > 0 {
            let lines = counted(self.n_out_of_order, "line");
            warnings.push(format!(
                "{file}: {lines} skipped, because the step does not follow the previous one."
            ));
        }
        warnings
    }
}

fn counted(n: u64, what: &str) -> String {
    if n == 1 {
        format!("1 {what} was")
    } else {
        format!("{n} {what}s were")
    }
}

pub struct JsonlReader<T> {
    file: BufReader<File>,
    line: Vec<u8>,
    pub stats: LineStats,
    number: u64,
    of: PhantomData<T>,
}

impl<T: DeserializeOwned> JsonlReader<T> {
    /// Opens the file; `None` if it does not exist.
    pub fn open(path: &Path) -> io::Result<Option<Self>> {
        Ok(crate::if_found(File::open(path))?.map(|file| Self {
            file: BufReader::with_capacity(1 << 16, file),
            line: Vec::new(),
            stats: LineStats::default(),
            number: 0,
            of: PhantomData,
        }))
    }

    /// Returns the next object, or `None` at the end. A later call continues with what was written since.
    pub fn read(&mut self) -> io::Result<Option<T>> {
        loop {
            // The part of an incomplete line is kept for the next call.
            let room = MAX_LINE_BYTES.saturating_sub(self.line.len() as u64);
            self.file.by_ref().take(room).read_until(b'\n', &mut self.line)?;
            let is_whole = self.line.ends_with(b"\n");
            if self.line.is_empty() {
                self.stats.is_cut = false;
                return Ok(None);
            }

            let parsed = serde_json::from_slice(&self.line);
            // A complete object counts even without its line feed.
            if !is_whole && parsed.is_err() && self.line.len() < MAX_LINE_BYTES as usize {
                self.stats.is_cut = true;
                return Ok(None);
            }

            self.number += 1;
            let is_blank = self.line.trim_ascii().is_empty();
            self.line.clear();
            if !is_whole && parsed.is_err() {
                // The line is longer than the limit, and its rest must not count as another line.
                self.file.skip_until(b'\n')?;
            }

            match parsed {
                Ok(object) => return Ok(Some(object)),
                Err(_) if is_blank => {}
                Err(_) => {
                    self.stats.n_damaged += 1;
                    self.stats.first_damaged.get_or_insert(self.number);
                }
            }
        }
    }
}
