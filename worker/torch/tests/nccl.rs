//! Groups of `Nccl` without a GPU, over fakes of libnccl and libcuda that the test compiles (`nccl/fake/`).
//!
//! The fakes record each call, really combine tensors of this process's threads, and hang, lag or fail on
//! request. A call that breaks a rule of nonblocking communicators fails the test (`nccl/fake.rs`). No test
//! measures time: a wait that must not time out has a deadline longer than any test.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

#[path = "nccl/aborts.rs"]
mod aborts;
#[path = "nccl/fake.rs"]
mod fake;
#[path = "nccl/gpus.rs"]
mod gpus;
#[path = "nccl/libraries.rs"]
mod libraries;
#[path = "nccl/operations.rs"]
mod operations;
#[path = "nccl/proofs.rs"]
mod proofs;
