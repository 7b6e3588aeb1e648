//! The credentials with which the requests of one bucket are signed.

use std::fmt;
use std::sync::Arc;

use object_store::CredentialProvider;
use object_store::aws::{AwsCredential, AwsCredentialProvider};

use crate::access::Keys;
use crate::error::Failure;
use crate::transport::finish;

#[derive(Clone)]
pub(crate) enum Signer {
    /// For public buckets.
    Nobody,
    Keys(Arc<Keys>),
    /// The role of a machine, a container or a pod, which `object_store` fetches and renews.
    Role(AwsCredentialProvider),
}

impl Signer {
    pub(crate) fn current(&self) -> Result<Option<Arc<AwsCredential>>, Failure> {
        match self {
            Self::Nobody => Ok(None),
            Self::Keys(keys) => keys.current().map(Some),
            Self::Role(role) => finish(role.get_credential()).map(Some).map_err(Failure::of_role),
        }
    }

    /// Calls `request`, and once more if the store refuses keys that have been renewed meanwhile.
    pub(crate) fn renewing<T>(&self, mut request: impl FnMut() -> Result<T, Failure>) -> Result<T, Failure> {
        let Self::Keys(keys) = self else { return request() };

        let used = keys.current()?;
        let answer = request();
        // Stores name expired keys in many ways, and in the answer to HEAD not at all.
        if matches!(answer, Err(Failure::Refused(_))) && keys.replace(&used) {
            return request();
        }
        answer
    }
}

#[async_trait::async_trait]
impl CredentialProvider for Signer {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let credential = self.current().and_then(|found| found.ok_or_else(Failure::not_s3));
        credential.map_err(|failure| object_store::Error::Generic {
            store: "S3",
            source: Box::new(failure),
        })
    }
}

impl fmt::Debug for Signer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Signer")
    }
}
