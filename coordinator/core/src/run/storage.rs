//! The states on disk: who writes them, and how the run returns to one.

pub(crate) mod checkpoints;
pub(crate) mod first_state;
pub(crate) mod loading;
pub(crate) mod risk;
pub(crate) mod rollback;
pub(crate) mod spools;
pub(crate) mod writers;
