//! The header `If-Match`, in the form that the store takes.
//!
//! HTTP puts an ETag in quotes. Some gateways of Ceph answer 412 to that, and take the ETag only without them.

use std::sync::atomic::Ordering;

use crate::error::Failure;
use crate::{Bucket, ETag};

impl Bucket {
    /// Calls `request` with the value of the header.
    pub(crate) fn if_match<T>(
        &self,
        key: &str,
        expected: &ETag,
        request: impl Fn(String) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let is_bare = &self.etag_form.is_bare;
        if is_bare.load(Ordering::Relaxed) {
            return request(expected.to_string());
        }
        match request(format!("\"{expected}\"")) {
            Err(Failure::ConditionFailed) => {}
            answer => return answer,
        }
        // A refusal that was right must stand: another store may take a bare ETag for no condition at all.
        if self.find_once(key)?.etag != *expected {
            return Err(Failure::ConditionFailed);
        }
        let answer = request(expected.to_string())?;
        is_bare.store(true, Ordering::Relaxed);
        Ok(answer)
    }
}
