//! Empty, because cargo needs one target in each package.
//!
//! Cargo selects the features of dependencies for the packages that a command names. So `-p m2t-data` alone compiles
//! many dependencies again, with fewer features. With `-p m2t-features` beside it, it gets those of `--workspace`, and
//! nothing more is compiled. `tests/dependencies/features.rs` checks that.
