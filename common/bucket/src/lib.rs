//! Blocking access to S3 and compatible object stores.
//!
//! ```text
//!  Bucket ─┬─► request: reads and lists ─┬─► transport ──► WebClient: proxies and certificates
//!          └─► object_store: writes ─────┘
//!  repeats what may pass                     says what a failure means, and obeys throttling
//! ```
//! Every call works on the calling thread, and any number of threads may share a [`Bucket`]. Credentials stay in
//! [`Access`]: no error and no `Debug` output contains them, or text of the store that could repeat them.

mod access;
mod address;
mod address_checks;
mod attempts;
mod bucket;
pub mod data_paths;
mod error;
mod list;
mod object;
mod read;
mod request;
mod signer;
mod throttle;
mod transport;
mod web;
mod write;

pub use access::Access;
pub use address::BucketUrl;
pub use bucket::Bucket;
pub use error::BucketError;
pub use object::{ETag, Folder, Object};
pub use web::{Proxies, WebClient, WebError, WebTimeouts};
