//! How a group of devices forms, ends, and is followed by the next.

pub(crate) mod drain;
pub(crate) mod gather;
pub(crate) mod placing;
pub(crate) mod regroup;
