//! Downloads one file into the cache: by one process at a time, continued where it broke off, and verified.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressFinish, ProgressStyle};
use m2t_system::LockOutcome;

use super::HubError;
use super::cache::{self, ModelCache, unusable};
use super::client::{Client, RemoteFile};

/// Requests in a row that may end without a new byte.
const MAX_FRUITLESS: u32 = 3;
/// A wrong file is downloaded once more, because its beginning may be a damaged rest of an earlier download.
const MAX_DOWNLOADS: u32 = 2;
const LOCK_POLL: Duration = Duration::from_millis(100);

/// One download, while it holds the lock.
struct Download<'a> {
    client: &'a Client,
    remote: &'a RemoteFile,
    /// Has the bytes so far.
    partial: PathBuf,
    bar: ProgressBar,
}

/// Returns the file's path in its commit's folder.
pub(super) fn download(
    client: &Client,
    cache: &ModelCache,
    remote: &RemoteFile,
) -> Result<PathBuf, HubError> {
    let bar = progress_bar(remote);
    let lock_path = cache.lock_file(&remote.etag);
    let lock = cache::open(&lock_path).map_err(unusable(&lock_path))?;
    let partial = match wait_for(&lock, &bar) {
        // Without locks, processes must not share a file.
        LockOutcome::Unsupported => format!("{}.{}.incomplete", remote.etag, std::process::id()),
        _ => format!("{}.incomplete", remote.etag),
    };
    let blob = cache.blob(&remote.etag);
    // Another process or another commit may have brought it.
    if !is_complete(&blob, remote).unwrap_or(false) {
        bar.set_message(format!("downloading {} of {}", remote.name, client.model));
        let download = Download {
            client,
            remote,
            partial: cache.blob(&partial),
            bar,
        };
        download.verified()?;
        fs::rename(&download.partial, &blob).map_err(unusable(&blob))?;
    }
    cache.link(&remote.commit, &remote.name, &remote.etag)
}

impl Download<'_> {
    fn verified(&self) -> Result<(), HubError> {
        let unusable = unusable(&self.partial);
        for _ in 0..MAX_DOWNLOADS {
            let mut file = cache::open(&self.partial).map_err(&unusable)?;
            self.to_the_end(&mut file)?;
            file.sync_all().map_err(&unusable)?;
            if is_complete(&self.partial, self.remote).map_err(&unusable)? {
                return Ok(());
            }
            fs::remove_file(&self.partial).map_err(&unusable)?;
        }
        Err(HubError::Mismatch {
            model: self.client.model.clone(),
            file: self.remote.name.clone(),
        })
    }

    /// Repeats the request as long as it brings new bytes.
    fn to_the_end(&self, file: &mut File) -> Result<(), HubError> {
        let mut longest = self.length(file)?;
        let mut n_fruitless = 0;
        loop {
            let error = match self.append(file) {
                Err(error @ HubError::Unreachable { .. }) => error,
                ended => return ended,
            };
            let length = self.length(file)?;
            if length > longest {
                longest = length;
                n_fruitless = 0;
                continue;
            }
            n_fruitless += 1;
            if n_fruitless == MAX_FRUITLESS {
                return Err(error);
            }
            thread::sleep(self.client.settings.retry_pause);
        }
    }

    /// Appends the answer to one request.
    fn append(&self, file: &mut File) -> Result<(), HubError> {
        let size = self.remote.size;
        let length = self.length(file)?;
        if size.is_some_and(|size| length >= size) {
            return Ok(());
        }
        let part = self.client.read(self.remote, length)?;
        file.set_len(part.start).map_err(unusable(&self.partial))?;
        self.bar.set_position(part.start);
        // One byte more than expected shows that the file is too long.
        let limit = size.map_or(u64::MAX, |size| (size - part.start).saturating_add(1));
        let mut body = part.body.into_reader().take(limit);
        let mut buffer = vec![0; 1 << 16];
        while let n @ 1.. = body
            .read(&mut buffer)
            .map_err(|error| self.client.unreachable(error))?
        {
            file.write_all(&buffer[..n]).map_err(unusable(&self.partial))?;
            self.bar.inc(n as u64);
        }
        if self.length(file)? < size.unwrap_or(0) {
            return Err(self.client.unreachable("the download broke off"));
        }
        Ok(())
    }

    fn length(&self, file: &File) -> Result<u64, HubError> {
        Ok(file.metadata().map_err(unusable(&self.partial))?.len())
    }
}

fn is_complete(path: &Path, remote: &RemoteFile) -> io::Result<bool> {
    let length = fs::metadata(path)?.len();
    Ok(remote.size.is_none_or(|size| size == length) && cache::fits_etag(path, &remote.etag)?)
}

fn wait_for(lock: &File, bar: &ProgressBar) -> LockOutcome {
    loop {
        match m2t_system::lock(lock) {
            LockOutcome::Taken => bar.set_message("waiting for the download of another process"),
            outcome => return outcome,
        }
        thread::sleep(LOCK_POLL);
    }
}

/// Returns a bar that is drawn on a terminal only, and disappears when it is dropped.
fn progress_bar(remote: &RemoteFile) -> ProgressBar {
    let style = ProgressStyle::with_template("{msg} {bar:20} {bytes}/{total_bytes} {bytes_per_sec} {eta}");
    // Once a second, because a notebook keeps everything that is drawn.
    ProgressBar::with_draw_target(remote.size, ProgressDrawTarget::stderr_with_hz(1))
        .with_style(style.expect("the template is valid"))
        .with_finish(ProgressFinish::AndClear)
}
