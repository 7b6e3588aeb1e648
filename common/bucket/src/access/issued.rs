//! One set of keys, as the environment, a profile or a program gives it.

use std::sync::Arc;
use std::time::SystemTime;

use object_store::aws::AwsCredential;

use super::profile::Profile;
use super::{Variables, refused};
use crate::BucketError;

/// Keys, and when they expire.
pub(super) struct Issued {
    pub(super) credential: Arc<AwsCredential>,
    pub(super) expiry: Option<SystemTime>,
}

impl Issued {
    /// Returns `None` for text that no header can carry.
    pub(super) fn new(credential: AwsCredential, expiry: Option<SystemTime>) -> Option<Self> {
        let values = [&credential.key_id, &credential.secret_key];
        let is_printable = |value: &String| value.chars().all(|c| c == ' ' || c.is_ascii_graphic());
        if !values.into_iter().chain(&credential.token).all(is_printable) {
            return None;
        }

        let credential = Arc::new(credential);
        Some(Self { credential, expiry })
    }

    pub(super) fn written_in(profile: &Profile) -> Result<Option<Self>, BucketError> {
        Self::named(&|name| profile.get(&name.to_lowercase()))
    }

    pub(super) fn named(variable: Variables<'_>) -> Result<Option<Self>, BucketError> {
        let credential = match (variable("AWS_ACCESS_KEY_ID"), variable("AWS_SECRET_ACCESS_KEY")) {
            (None, None) => return Ok(None),
            (Some(key_id), Some(secret_key)) => AwsCredential {
                key_id,
                secret_key,
                token: variable("AWS_SESSION_TOKEN"),
            },
            _ => {
                return Err(refused(
                    "only one of AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY is set; set both",
                ));
            }
        };

        Self::new(credential, None).map(Some).ok_or_else(|| {
            refused(
                "the bucket's keys have characters that no key has; correct AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY \
                 or AWS_SESSION_TOKEN",
            )
        })
    }
}
