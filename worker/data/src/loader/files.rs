//! Reads and decodes the picture of a sample, with retries and replacements.
//!
//! *Read* errors come from a disk, a network or a missing file. They may be temporary, so the read is
//! repeated, and later again (`unreadable`): a replacement would make the result depend on chance. *Decoding*
//! errors come from the file's bytes and are equal on every machine, so the next sample that decodes takes the
//! place.

use std::fmt;
use std::io::{self, ErrorKind};
#[cfg(test)]
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use m2t_common::error_chain;
use m2t_common::sampler::Sample;

use super::read_watchdog::ReadWatchdog;
use super::stages::{StageTimes, timed};
use super::window::ImageClaim;
use super::{LoadError, Replacement};
use crate::decode::{DecodeError, Decoder, Image};
use crate::index::{ChangedSize, Index};

/// Number of damaged files in a row after which the data folder counts as damaged.
const MAX_DAMAGED_IN_A_ROW: u64 = 1_000;

/// Pauses before a read is repeated.
const PAUSES: [Duration; 4] = [
    Duration::from_millis(10),
    Duration::from_millis(50),
    Duration::from_millis(200),
    Duration::from_millis(500),
];

type ReadFile = dyn Fn(&Index, Sample, &mut Vec<u8>) -> io::Result<()> + Send + Sync;

pub(super) struct FileReader {
    read: Box<ReadFile>,
    pauses: [Duration; PAUSES.len()],
}

/// Buffers and state of one thread, reused from image to image.
pub(super) struct DecodeScratch {
    bytes: Vec<u8>,
    decoder: Decoder,
    /// The picture that was decoded last.
    pub(super) image: Image,
    pub(super) times: StageTimes,
    /// Number of slow reads for the current image.
    pub(super) n_slow: usize,
    claim: Option<ImageClaim>,
    watchdog: Arc<ReadWatchdog>,
}

impl DecodeScratch {
    pub(super) fn new(watchdog: Arc<ReadWatchdog>) -> Self {
        Self {
            bytes: Vec::new(),
            decoder: Decoder::default(),
            image: Image::default(),
            times: StageTimes::default(),
            n_slow: 0,
            claim: None,
            watchdog,
        }
    }

    /// Must be called before each image of a batch.
    pub(super) fn begin(&mut self, claim: ImageClaim) {
        self.times = StageTimes::default();
        self.claim = Some(claim);
    }
}

impl FileReader {
    pub(super) fn on_disk() -> Self {
        Self {
            read: Box::new(Index::read_file),
            pauses: PAUSES,
        }
    }

    /// Reads files with `read`, and repeats reads without a pause.
    #[cfg(test)]
    pub(super) fn read_by(
        read: impl Fn(&Path, &mut Vec<u8>) -> io::Result<()> + Send + Sync + 'static,
    ) -> Self {
        Self {
            read: Box::new(move |index, sample, bytes| read(&index.locate(sample), bytes)),
            pauses: [Duration::ZERO; PAUSES.len()],
        }
    }

    /// Decodes the sample into `scratch`, or else the next one that decodes. After the last comes the first.
    pub(super) fn find(
        &self,
        index: &Index,
        sample: Sample,
        scratch: &mut DecodeScratch,
    ) -> Result<Option<Replacement>, LoadError> {
        let n = index.n_samples();
        let Err(error) = self.decode(index, sample, scratch)? else {
            return Ok(None);
        };
        let (reason, path) = (error_chain(&error), index.entry(sample).path());
        let tried = n.min(MAX_DAMAGED_IN_A_ROW);
        for offset in 1..tried {
            let by = Sample((sample.0 + offset) % n);
            if self.decode(index, by, scratch)?.is_ok() {
                return Ok(Some(Replacement {
                    sample,
                    by,
                    path,
                    reason,
                }));
            }
        }
        Err(LoadError::NothingDecodes {
            first: index.locate(sample),
            reason,
            tried,
        })
    }

    /// Decodes the sample itself into `scratch`. The outer error is a failed read, the inner a damaged file.
    pub(super) fn decode(
        &self,
        index: &Index,
        sample: Sample,
        scratch: &mut DecodeScratch,
    ) -> Result<Result<(), DecodeError>, LoadError> {
        self.read(index, sample, scratch)?;
        let DecodeScratch {
            bytes,
            decoder,
            image,
            times,
            ..
        } = scratch;
        Ok(timed(&mut times.decode, || decoder.decode(bytes, image)))
    }

    fn read(&self, index: &Index, sample: Sample, scratch: &mut DecodeScratch) -> Result<(), LoadError> {
        let mut pauses = self.pauses.iter();
        loop {
            scratch.watchdog.begin(sample, scratch.claim);
            let bytes = &mut scratch.bytes;
            let result = timed(&mut scratch.times.read, || (self.read)(index, sample, bytes));
            scratch.n_slow += usize::from(scratch.watchdog.end());
            let Err(source) = result else {
                return Ok(());
            };
            let path = || index.locate(sample);
            if !may_pass(source.kind()) && index.is_away() {
                let folder = index.root().to_owned();
                return Err(LoadError::Away { folder, source });
            }
            if source.kind() == ErrorKind::NotFound {
                return Err(LoadError::Missing(path()));
            }
            let changed = source.get_ref().and_then(|error| error.downcast_ref());
            if let Some(&ChangedSize { indexed, found }) = changed {
                return Err(LoadError::Changed {
                    path: path(),
                    indexed,
                    found,
                });
            }
            match pauses.next() {
                Some(pause) if may_pass(source.kind()) => std::thread::sleep(*pause),
                _ => return Err(LoadError::Read { path: path(), source }),
            }
        }
    }
}

impl fmt::Debug for FileReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileReader")
            .field("pauses", &self.pauses)
            .finish_non_exhaustive()
    }
}

/// Whether another read may succeed. Only errors of the path are permanent; EIO has no kind of its own.
pub(super) fn may_pass(kind: ErrorKind) -> bool {
    !matches!(
        kind,
        ErrorKind::NotFound
            | ErrorKind::PermissionDenied
            | ErrorKind::IsADirectory
            | ErrorKind::NotADirectory
            | ErrorKind::InvalidInput
            | ErrorKind::InvalidFilename
    )
}
