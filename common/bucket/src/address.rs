//! Addresses of the form `s3://bucket/prefix`.

use std::ffi::OsStr;
use std::fmt::{self, Write};
use std::str::FromStr;

use object_store::path::Path;

use crate::BucketError;

const SCHEME: &str = "s3://";

/// A bucket, and a folder or an object in it. It contains no credentials, so it may be shown and stored.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct BucketUrl {
    bucket: String,
    /// Without a slash at either end; empty for the whole bucket.
    prefix: String,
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

    /// The key for reading, which may contain control characters.
    pub(crate) fn readable_key(&self) -> Result<&str, BucketError> {
        if self.prefix.is_empty() || is_path(&self.prefix) {
            return Ok(&self.prefix);
        }
        Err(self.misnamed())
    }

    pub(crate) fn key(&self) -> Result<Path, BucketError> {
        match Path::parse(&self.prefix) {
            Ok(key) if key.as_ref() == self.prefix => Ok(key),
            _ => Err(self.misnamed()),
        }
    }

    fn misnamed(&self) -> BucketError {
        BucketError::Refused(format!(
            "\"{self}\" has an empty part, a part . or .., or a control character; write it as s3://BUCKET/FOLDER"
        ))
    }
}

impl FromStr for BucketUrl {
    type Err = BucketError;

    /// The error repeats nothing that could be a credential.
    fn from_str(text: &str) -> Result<Self, BucketError> {
        let refused = |problem: &str| BucketError::Refused(format!("the address of the bucket {problem}"));
        let Some(rest) = text.strip_prefix(SCHEME) else {
            return Err(refused(
                "does not begin with s3://; write it as s3://BUCKET/FOLDER, and name a store other than Amazon's in \
                 AWS_ENDPOINT_URL",
            ));
        };
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        // A secret key may contain slashes, so the @ after it may come later.
        let has_user = bucket.contains('@') || (bucket.contains(':') && rest.contains('@'));
        if has_user || prefix.contains("X-Amz-") {
            return Err(refused(
                "contains a user, a password or a signature; write it as s3://BUCKET/FOLDER, and set \
                 AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
            ));
        }
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        if !bucket.starts_with(|c: char| c.is_ascii_alphanumeric()) || !bucket.chars().all(is_plain) {
            return Err(refused(
                "has no name of letters, digits, dots and hyphens after s3://; write it as s3://BUCKET/FOLDER, and \
                 name a store other than Amazon's in AWS_ENDPOINT_URL",
            ));
        }
        let url = Self {
            bucket: bucket.to_owned(),
            prefix: prefix.trim_end_matches('/').to_owned(),
        };
        url.key()?;
        Ok(url)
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
    fn parses_bucket_and_prefix() {
        for (text, prefix) in [
            ("s3://b-1", ""),
            ("s3://b-1/", ""),
            ("s3://b-1/a b/c@2x/", "a b/c@2x"),
        ] {
            let url: BucketUrl = text.parse().unwrap();
            assert_eq!((url.bucket(), url.prefix()), ("b-1", prefix));
            assert_eq!(url.to_string(), text.trim_end_matches('/'));
        }
    }

    #[test]
    fn an_address_is_shown_in_one_line() {
        let url: BucketUrl = "s3://b/a".parse().unwrap();
        assert_eq!(url.join("ä\n1").to_string(), "s3://b/a/ä\\n1");
    }

    #[test]
    fn refuses_malformed_addresses() {
        for text in [
            "b/a",
            "s3://",
            "s3:///a",
            "s3://../a",
            "s3://h:9000/b",
            "s3://b//a",
            "s3://b/a/../c",
        ] {
            let refusal = text.parse::<BucketUrl>().unwrap_err().to_string();
            assert!(refusal.contains("s3://BUCKET/FOLDER"), "{refusal}");
        }
    }

    #[test]
    fn refuses_credentials_without_repeating_them() {
        for text in [
            "s3://me:hush@b/a",
            "s3://me:hush/more@b/a",
            "s3://hush@b",
            "s3://b/a?X-Amz-Signature=hush",
            "https://me:hush@b/a",
        ] {
            let refusal = text.parse::<BucketUrl>().unwrap_err();
            assert!(!format!("{refusal} {refusal:?}").contains("hush"), "{refusal}");
        }
    }
}
