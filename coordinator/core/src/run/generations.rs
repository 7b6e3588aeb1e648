//! How a group of devices forms, ends, and is followed by the next.

pub(crate) mod device_events;
pub(crate) mod drain;
pub(crate) mod gather;
pub(crate) mod group;
pub(crate) mod placing;
pub(crate) mod regroup;
pub(crate) mod regroup_timing;
pub(crate) mod survivors;
