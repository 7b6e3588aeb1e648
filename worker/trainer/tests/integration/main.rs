//! The trainer against PyTorch and its libraries, and as a member of a group.

#![expect(
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "a test fails by panicking, and prints its errors"
)]

#[allow(dead_code, reason = "other tests use more of these fakes")]
#[path = "../../../torch/tests/nccl/fake.rs"]
mod fake;
#[expect(unreachable_pub, reason = "the module is shared with other tests")]
#[path = "../../../../tests/testbed/python.rs"]
mod python;

mod backbones;
mod clients;
mod daemon;
mod group;
mod import;
mod libraries;
mod linear;
mod losses;
mod presets;
mod regroup;
