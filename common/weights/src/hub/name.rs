//! Names of models and commits. They become parts of paths and addresses, so their characters are restricted.

use super::HubError;

/// What marks a text as the name of a model. The second and third are timm's.
const SCHEMES: [&str; 4] = ["hf://", "hf-hub:", "hf_hub:", "https://huggingface.co/"];
const USUAL_REVISION: &str = "main";
/// The hub's limit for a name.
const LONGEST: usize = 96;

/// `owner/name`, with an optional `@revision`: a branch, tag or commit.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{owner}/{name}{}", revision.as_ref().map_or_else(String::new, |revision| format!("@{revision}")))]
pub struct ModelName {
    pub owner: String,
    pub name: String,
    pub(super) revision: Option<String>,
}

/// The hash of a commit, 40 hexadecimal digits.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub(super) struct Commit(String);

impl ModelName {
    /// Parses a name after a scheme such as `hf://`; `None` if the text has no scheme.
    pub fn with_scheme(text: &str) -> Option<Result<Self, HubError>> {
        let rest = SCHEMES.iter().find_map(|scheme| text.strip_prefix(scheme))?;
        let model = Self::bare(rest.trim_end_matches('/'));
        Some(model.ok_or_else(|| HubError::Name(text.to_owned())))
    }

    /// Parses a name without a scheme.
    pub fn bare(text: &str) -> Option<Self> {
        let (model, revision) = match text.split_once('@') {
            Some((model, revision)) => (model, Some(revision)),
            None => (text, None),
        };
        let (owner, name) = model.split_once('/')?;

        let of_revision = revision.into_iter().flat_map(|revision| revision.split('/'));
        if ![owner, name].into_iter().chain(of_revision).all(is_plain) {
            return None;
        }

        Some(Self {
            owner: owner.to_owned(),
            name: name.to_owned(),
            revision: revision.map(str::to_owned),
        })
    }

    pub(super) fn revision(&self) -> &str {
        self.revision.as_deref().unwrap_or(USUAL_REVISION)
    }
}

impl Commit {
    pub(super) fn parse(text: &str) -> Option<Self> {
        is_hash(text, 40).then(|| Self(text.to_owned()))
    }

    pub(super) fn as_str(&self) -> &str {
        &self.0
    }
}

/// Whether a text is safe as one part of a path or an address.
pub(super) fn is_plain(part: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    // The cache joins owner and name with two dashes.
    (1..=LONGEST).contains(&part.len())
        && part.chars().all(is_allowed)
        && !part.starts_with(['.', '-'])
        && !part.contains("--")
}

pub(super) fn is_hash(text: &str, n_digits: usize) -> bool {
    text.len() == n_digits && text.chars().all(|c| c.is_ascii_hexdigit())
}
