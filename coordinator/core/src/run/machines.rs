//! Which machines are attached, and which of them may train.

pub(crate) mod arithmetic;
pub(crate) mod assignments;
pub(crate) mod connect_failures;
pub(crate) mod dataset;
pub(crate) mod handshake;
pub(crate) mod links;
pub(crate) mod majority;
pub(crate) mod members;
pub(crate) mod membership;
pub(crate) mod roster;
pub(crate) mod standby;
pub(crate) mod unequal_gpus;
pub(crate) mod versions;
