//! Fetches the files of a model from the Hugging Face hub, into the cache that Python's `huggingface_hub` uses.
//!
//! The first answer of the hub names the commit of the revision, and all further files come from that commit.
//! If there is no first answer, all files come from the cache. A commit never changes, so if the user names one, only a
//! file that the cache does not know needs an answer.
//!
//! The crate `hf-hub` is not used: it brings some sixty crates, a second library of cryptography and the licence MPL.
//!
//! ```text
//! Unknown ── the hub names the commit ──────────► Online(commit)
//!    ├────── a named commit is in the cache ─────► Pinned(commit), which goes on like Unknown
//!    └────── offline, no answer, or a refusal ───► Cached(commit)
//! ```
//!
//! The crate `hf-hub` is not used, because these rules, the checksums and the settings need control of each request.

mod cache;
mod client;
mod download;
mod name;
mod settings;

use std::io;
use std::path::PathBuf;

use m2t_system::disk_advice;

use cache::{CachedFile, ModelCache};
use client::{Client, Lookup, Patience};
use name::Commit;
pub use name::ModelName;
pub use settings::{HubSettings, Token};

/// The owners of the original weights of the networks that m2t reads.
const PUBLISHERS: [&str; 4] = ["facebook", "google", "microsoft", "timm"];
const RENEW: &str = "it may have expired: renew it with `hf auth login`, or remove it";

#[derive(Debug, thiserror::Error)]
pub enum HubError {
    #[error("{0:?} is not the name of a model; write hf://owner/name or hf://owner/name@revision")]
    Name(String),
    #[error("{0}")]
    Settings(&'static str),
    #[error(
        "{host} refuses access to {model} (status {status}); check the name, which no file or folder has either, and for a private or gated model set HF_TOKEN to a token that may read it"
    )]
    Denied {
        host: String,
        model: ModelName,
        status: u16,
    },
    #[error(
        "{host} refuses {model} with the token in {place} and without it (status 401); check the name, and for a private or gated model renew the token, which may have expired, with `hf auth login`"
    )]
    StaleToken {
        host: String,
        model: ModelName,
        place: String,
    },
    #[error(
        "{host} is busy or limits requests, so {model} cannot be downloaded now; try again in a few minutes"
    )]
    Busy {
        host: String,
        model: ModelName,
        source: io::Error,
    },
    #[error(
        "{host} has no model {model}; check its revision and its name, which no file or folder has either"
    )]
    NotFound { host: String, model: ModelName },
    #[error("{model} is not in the cache {}, and HF_HUB_OFFLINE forbids a download; unset it", cache.display())]
    Offline { model: ModelName, cache: PathBuf },
    #[error(
        "cannot download {model} from {host}; check the network, HTTPS_PROXY and SSL_CERT_FILE, and try again"
    )]
    Unreachable {
        host: String,
        model: ModelName,
        source: io::Error,
    },
    #[error(
        "{file} of {model} arrived twice with another size or SHA-256 than the hub states; check HF_ENDPOINT and the proxy"
    )]
    Mismatch { model: ModelName, file: String },
    #[error("{} does not have the SHA-256 that the hub stated; try again when the hub can be reached", .0.display())]
    Damaged(PathBuf),
    #[error("cannot use the hub's cache at {}; {}, or set HF_HUB_CACHE", path.display(), disk_advice(source))]
    Cache { path: PathBuf, source: io::Error },
}

/// One revision of a model.
pub struct Repository {
    model: ModelName,
    settings: HubSettings,
    cache: ModelCache,
    client: Client,
    revision: Revision,
}

enum Revision {
    Unknown,
    Pinned(Commit),
    Online(Commit),
    /// `why` is the error to report if the cache lacks what is needed.
    Cached {
        commit: Commit,
        why: HubError,
    },
}

impl ModelName {
    /// Whether this is clearly a model, without asking the hub.
    pub fn is_known(&self, settings: &HubSettings) -> bool {
        PUBLISHERS.contains(&self.owner.as_str())
            || self.revision.is_some()
            || ModelCache::new(&settings.cache, self).has_files()
    }
}

impl Repository {
    /// Makes no request yet.
    pub fn new(model: ModelName, settings: HubSettings) -> Result<Self, HubError> {
        Ok(Self {
            cache: ModelCache::new(&settings.cache, &model),
            client: Client::new(&settings, &model)?,
            revision: Revision::Unknown,
            model,
            settings,
        })
    }

    /// Returns the path of a file in the cache, after a download if needed; `None` if the model has no such file.
    /// All files are in one folder, under their own names.
    pub fn file(&mut self, file: &str) -> Result<Option<PathBuf>, HubError> {
        match &self.revision {
            Revision::Unknown | Revision::Pinned(_) => self.first_file(file),
            Revision::Online(commit) => match self.cache.find(commit, file)? {
                CachedFile::Intact(path) => Ok(Some(path)),
                CachedFile::Absent => Ok(None),
                CachedFile::Unknown | CachedFile::Damaged(_) => {
                    let lookup = self.client.look_up(commit.as_str(), file, Patience::Repeats)?;
                    self.fetch(file, lookup)
                }
            },
            Revision::Cached { commit, .. } => match self.cache.find(commit, file)? {
                CachedFile::Intact(path) => Ok(Some(path)),
                CachedFile::Absent | CachedFile::Unknown => Ok(None),
                CachedFile::Damaged(path) => Err(HubError::Damaged(path)),
            },
        }
    }

    /// Records the commit for offline use, and returns a sentence on where the files came from. Call it when all
    /// files are there: until then, the revision keeps its earlier commit in the cache.
    pub fn finish(self) -> String {
        let model = &self.model;
        let host = self.client.host();
        match &self.revision {
            Revision::Unknown => format!("took nothing of {model}"),
            Revision::Pinned(commit) => format!("took {model} from the cache, at commit {commit}"),
            Revision::Online(commit) => {
                // A cache that is only readable has served the files all the same.
                let _ = self.cache.remember(model.revision(), commit);
                format!("took {model} from {host}, at commit {commit}")
            }
            Revision::Cached { commit, .. } if self.settings.is_offline => {
                format!("took {model} from the cache, at commit {commit}, because HF_HUB_OFFLINE is set")
            }
            Revision::Cached { commit, why } => {
                format!(
                    "took {model} from the cache, at commit {commit}, because {}",
                    self.obstacle(why)
                )
            }
        }
    }

    /// Returns a sentence if the files came in spite of a problem that the user should know.
    pub fn warning(&self) -> Option<String> {
        let model = &self.model;
        let host = self.client.host();
        match &self.revision {
            Revision::Pinned(_) => None,
            Revision::Cached { .. } if self.settings.is_offline => None,
            Revision::Cached { why, .. } => Some(format!(
                "{model} comes from the cache and may be outdated, because {}",
                self.obstacle(why)
            )),
            Revision::Unknown | Revision::Online(_) => self.client.refused_token().map(|place| {
                format!("{host} refuses the token in {place}, so {model} was fetched without it; {RENEW}")
            }),
        }
    }

    /// Returns why a needed file was not found; `None` if the model exists and lacks it.
    pub fn why_missing(self) -> Option<HubError> {
        match self.revision {
            Revision::Unknown => Some(self.client.not_found()),
            Revision::Pinned(_) | Revision::Online(_) => None,
            Revision::Cached { why, .. } => Some(why),
        }
    }

    /// Says in a clause why the cache is used.
    fn obstacle(&self, why: &HubError) -> String {
        let host = self.client.host();
        match why {
            HubError::StaleToken { place, .. } => format!("{host} refuses the token in {place}; {RENEW}"),
            HubError::Denied { status, .. } => format!("{host} refuses access (status {status})"),
            HubError::Busy { source, .. } => format!("{host} is busy ({source})"),
            HubError::NotFound { .. } => format!("{host} no longer has it"),
            _ => format!("{host} cannot be reached"),
        }
    }

    fn first_file(&mut self, file: &str) -> Result<Option<PathBuf>, HubError> {
        if self.settings.is_offline {
            let why = HubError::Offline {
                model: self.model.clone(),
                cache: self.settings.cache.clone(),
            };
            return self.fall_back(file, why);
        }

        if let Some(commit) = Commit::parse(self.model.revision()) {
            let known = match self.cache.find(&commit, file)? {
                CachedFile::Intact(path) => Some(Some(path)),
                CachedFile::Absent => Some(None),
                CachedFile::Unknown | CachedFile::Damaged(_) => None,
            };
            if let Some(known) = known {
                self.revision = Revision::Pinned(commit);
                return Ok(known);
            }
        }

        // Nobody should wait for a busy hub if the cache can serve.
        let has_weights = self.cache.has_weights(self.model.revision());
        let patience = if has_weights {
            Patience::None
        } else {
            Patience::Repeats
        };
        match self.client.look_up(self.model.revision(), file, patience) {
            // A mirror of the hub may answer so for a model that it lacks.
            Ok(Lookup::Absent(None)) if has_weights && self.is_cached(file)? => {
                self.fall_back(file, self.client.not_found())
            }
            Ok(lookup) => {
                if let Some(commit) = lookup.commit() {
                    self.revision = Revision::Online(commit.clone());
                }
                self.fetch(file, lookup)
            }
            Err(why @ HubError::NotFound { .. }) if has_weights => self.fall_back(file, why),
            Err(
                why @ (HubError::Unreachable { .. }
                | HubError::Busy { .. }
                | HubError::Denied { .. }
                | HubError::StaleToken { .. }),
            ) => self.fall_back(file, why),
            Err(error) => Err(error),
        }
    }

    fn is_cached(&self, file: &str) -> Result<bool, HubError> {
        let commit = self.cache.commit(self.model.revision());
        let found = commit.map(|commit| self.cache.find(&commit, file)).transpose()?;
        Ok(matches!(found, Some(CachedFile::Intact(_))))
    }

    fn fall_back(&mut self, file: &str, why: HubError) -> Result<Option<PathBuf>, HubError> {
        let Some(commit) = self.cache.commit(self.model.revision()) else {
            return Err(why);
        };
        self.revision = Revision::Cached { commit, why };
        self.file(file)
    }

    fn fetch(&self, file: &str, lookup: Lookup) -> Result<Option<PathBuf>, HubError> {
        match lookup {
            Lookup::Found(remote) => match self.cache.find(&remote.commit, file)? {
                CachedFile::Intact(path) => Ok(Some(path)),
                _ => download::download(&self.client, &self.cache, &remote).map(Some),
            },
            Lookup::Absent(commit) => {
                if let Some(commit) = commit {
                    // Only saves a request the next time.
                    let _ = self.cache.mark_absent(&commit, file);
                }
                Ok(None)
            }
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
