//! Addresses of the form `s3://bucket/prefix`.

use std::ffi::OsStr;
use std::fmt::{self, Write};

pub(crate) const SCHEME: &str = "s3://";

/// A bucket, and a folder or an object in it. It contains no credentials, so it may be shown and stored.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct BucketUrl {
    pub(crate) bucket: String,
    /// Without a slash at either end; empty for the whole bucket.
    pub(crate) prefix: String,
}

impl BucketUrl {
    /// Whether `text` is meant as such an address, which need not be valid.
    pub fn is_meant(text: impl AsRef<OsStr>) -> bool {
        text.as_ref().as_encoded_bytes().starts_with(SCHEME.as_bytes())
    }

    pub fn bucket(&self) -> &str {
        &self.bucket
    }

    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Returns the address of the whole bucket.
    pub fn root(&self) -> Self {
        Self {
            bucket: self.bucket.clone(),
            prefix: String::new(),
        }
    }

    pub fn join(&self, name: &str) -> Self {
        let prefix = format!("{}/{name}", self.prefix);
        Self {
            bucket: self.bucket.clone(),
            prefix: prefix.trim_matches('/').to_owned(),
        }
    }
}

impl fmt::Display for BucketUrl {
    /// Escapes control characters, so that an address is one line in messages and files.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}", self.bucket)?;
        if !self.prefix.is_empty() {
            f.write_char('/')?;
        }
        self.prefix.chars().try_for_each(|c| match c.is_ascii_control() {
            true => write!(f, "{}", c.escape_default()),
            false => f.write_char(c),
        })
    }
}

/// Whether a file below a folder can have this name.
pub(crate) fn is_path(name: &str) -> bool {
    name.split('/').all(is_file_name)
}

pub(crate) fn is_file_name(part: &str) -> bool {
    !["", ".", ".."].contains(&part) && !part.contains('\0')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_shown_in_one_line() {
        let url: BucketUrl = "s3://b/a".parse().unwrap();
        assert_eq!(url.join("ä\n1").to_string(), "s3://b/a/ä\\n1");
    }
}
