//! Why a request failed, sorted by what the caller can do about it.

use std::io;
use std::time::Duration;

use crate::BucketUrl;

#[derive(Debug, thiserror::Error)]
pub enum BucketError {
    #[error("{0} does not exist")]
    NotFound(BucketUrl),
    /// Access is denied, or a setting is wrong. The sentence says what to set.
    #[error("{0}")]
    Refused(String),
    /// The store is unreachable, silent, overloaded or failing. The same call may succeed later.
    #[error("the store of {url} is away ({reason})")]
    Away { url: BucketUrl, reason: String },
    /// The object exists although it should not, or it is not the expected version.
    #[error("another writer has changed {0}")]
    ConditionFailed(BucketUrl),
    /// The caller's file or writer failed.
    #[error("the local copy of {url} cannot be read or written")]
    Local { url: BucketUrl, source: io::Error },
}

impl BucketError {
    /// Whether the same call may succeed later without anybody's help.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Away { .. })
    }
}

/// What the transport found out. It travels through `object_store` as the source of an error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{self:?}")]
pub(crate) enum Failure {
    NotFound,
    /// A clause about the store, with advice.
    Refused(String),
    /// Like `Refused`, for a setting with which no request gets to any server.
    Unreachable(String),
    Away(String),
    /// Like `Away`, from a store that works and asks for fewer requests, or for a pause of this length.
    Busy(String, Option<Duration>),
    ConditionFailed,
}

impl Failure {
    /// `code` is S3's name of the error, and `region` the one that the store names for the bucket. Both may be empty.
    pub(crate) fn of_status(status: u16, code: &str, region: &str) -> Self {
        let answer = format!("{status} {code}");
        let answer = answer.trim_end();
        let refused = |advice: &str| Self::Refused(format!("the store answers {answer}; {advice}"));

        // The order matters: a known code says more than its status, and a known status more than its range.
        match (status, code) {
            (_, "NoSuchBucket") => refused("check the bucket's name and AWS_ENDPOINT_URL"),
            (_, "RequestTimeout" | "IncompleteBody" | "NoSuchUpload" | "InternalError") => {
                Self::Away(format!("it answers {answer}"))
            }
            (429 | 503, _) | (_, "SlowDown" | "ServiceUnavailable") => {
                Self::Busy(format!("it answers {answer}"), None)
            }
            (_, "RequestTimeTooSkewed") => refused("set the clock of this machine"),
            (_, "ExpiredToken" | "InvalidToken" | "TokenRefreshRequired") => refused(
                "renew the keys in the profile, or start again with new keys and a new AWS_SESSION_TOKEN",
            ),
            (404, _) => Self::NotFound,
            (304 | 412 | 416, _) => Self::ConditionFailed,
            (300..=400, _) if !region.is_empty() => refused(&format!("set AWS_REGION={region}")),
            (401 | 403, _) => refused(
                "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE, to keys that have this permission",
            ),
            (501, _) => refused("it lacks this part of S3, so use a newer version of it or another store"),
            // 409 is a conditional write that met another one, and that S3 asks to repeat.
            (408 | 409 | 500.., _) => Self::Away(format!("it answers {answer}")),
            _ => refused("check AWS_ENDPOINT_URL and AWS_REGION"),
        }
    }

    /// Does not keep the error's text, which may quote an answer with credentials in it.
    pub(crate) fn of(error: &object_store::Error) -> Self {
        let mut causes = std::iter::successors(Some(error as &dyn std::error::Error), |cause| cause.source());
        if let Some(failure) = causes.find_map(|cause| cause.downcast_ref::<Self>()) {
            return failure.clone();
        }

        // The end of an upload may fail after the status 200 was sent.
        let text = error.to_string();
        match ["InternalError", "SlowDown"]
            .iter()
            .find(|code| text.contains(**code))
        {
            Some(code) => Self::Away(format!("it answers {code}")),
            None => Self::not_s3(),
        }
    }

    /// Rewords the failure of a request for a role, which says nothing about the store.
    pub(crate) fn of_role(self) -> Self {
        match self {
            Self::Away(reason) | Self::Busy(reason, _) => Self::Away(format!("the service for this machine's role fails: {reason}")),
            Self::Unreachable(why) => Self::Unreachable(why),
            _ => Self::Refused(
                "this machine gets no role; attach one to the machine, container or pod, or unset M2T_S3_CREDENTIALS \
                 and set keys"
                    .to_owned(),
            ),
        }
    }

    /// An answer that the next attempt may bring whole. `clause` follows "its answer".
    pub(crate) fn damaged(clause: &str) -> Self {
        Self::Away(format!("its answer {clause}"))
    }

    /// Adds the pause that the store asks for to a failure that may pass.
    pub(crate) fn with_pause(self, pause: Option<Duration>) -> Self {
        match self {
            Self::Away(reason) | Self::Busy(reason, _) if pause.is_some() => Self::Busy(reason, pause),
            other => other,
        }
    }

    pub(crate) fn not_s3() -> Self {
        Self::Refused(
            "the answer is not that of an S3 store; check AWS_ENDPOINT_URL and the credentials".to_owned(),
        )
    }

    pub(crate) fn at(self, url: &BucketUrl) -> BucketError {
        let url = url.clone();
        match self {
            Self::NotFound => BucketError::NotFound(url),
            Self::Refused(why) | Self::Unreachable(why) => {
                BucketError::Refused(format!("{url} cannot be used: {why}"))
            }
            Self::Away(reason) | Self::Busy(reason, _) => BucketError::Away { url, reason },
            Self::ConditionFailed => BucketError::ConditionFailed(url),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_overload_and_failures_of_the_store_are_transient() {
        for (status, code) in [(503, "SlowDown"), (500, ""), (429, ""), (400, "RequestTimeout")] {
            let failure = Failure::of_status(status, code, "");
            assert!(matches!(failure, Failure::Away(_) | Failure::Busy(..)));
        }
        for (status, code, region, advice) in [
            (403, "AccessDenied", "eu-west-1", "AWS_ACCESS_KEY_ID"),
            (404, "NoSuchBucket", "", "bucket's name"),
            (301, "PermanentRedirect", "eu-west-1", "AWS_REGION=eu-west-1"),
            (400, "ExpiredToken", "", "AWS_SESSION_TOKEN"),
            (501, "NotImplemented", "", "another store"),
        ] {
            let failure = Failure::of_status(status, code, region);
            assert!(
                matches!(&failure, Failure::Refused(why) if why.contains(advice)),
                "{failure}"
            );
        }
    }
}
