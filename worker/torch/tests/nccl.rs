//! Groups of `Nccl` without a GPU, over fakes of libnccl and libcuda that the test compiles (`nccl/fake/`).
//!
//! The fakes record each call, really combine tensors of this process's threads, and hang, lag or fail on
//! request. A call that breaks a rule of nonblocking communicators fails the test (`nccl/fake.rs`). No test
//! measures time: a wait that must not time out has a deadline longer than any test.

mod aborts;
mod fake;
mod gpus;
mod libraries;
mod operations;
mod proofs;
