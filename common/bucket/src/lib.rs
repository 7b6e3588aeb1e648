//! Blocking access to S3 and compatible object stores.
//!
//! ```text
//!  Bucket ──► object_store: S3's protocol and signatures ──► transport: one blocking HTTP request
//!    repeats what may pass                                     says what a failure means
//! ```
//! Every call works on the calling thread, and any number of threads may share a [`Bucket`]. Credentials stay in
//! [`Access`]: no error and no `Debug` output contains them, or text of the store that could repeat them.

mod access;
mod address;
mod bucket;
mod condition;
mod error;
mod object;
mod read;
mod transport;
mod write;

pub use access::Access;
pub use address::BucketUrl;
pub use bucket::Bucket;
pub use error::BucketError;
pub use object::{ETag, Folder, Object};
