//! Checks addresses: those that people write, and those that become the keys of requests.

use std::str::FromStr;

use object_store::path::Path;

use crate::address::{SCHEME, is_path};
use crate::{BucketError, BucketUrl};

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

impl BucketUrl {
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
