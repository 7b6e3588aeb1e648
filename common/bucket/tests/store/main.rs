//! Requests over loopback, to a real S3 server and to models of one.

#![allow(clippy::unwrap_used)]

mod credentials;
mod listing;
#[path = "../../../../tests/testbed/python.rs"]
#[allow(unreachable_pub, reason = "the testbed exports it")]
mod python;
mod real;
#[path = "../../../../tests/testbed/s3.rs"]
#[allow(dead_code, unreachable_pub, reason = "the testbed exports it")]
mod s3;
