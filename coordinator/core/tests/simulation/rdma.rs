//! Model of the network between GPUs, which the probes of daemons do not use.

use std::collections::BTreeSet;

use m2t_common::MachineName;
use m2t_common::protocol::machine::GroupSpec;

#[derive(Debug, Default)]
pub(crate) struct Rdma {
    /// Machines that reach no other.
    pub(crate) dead: BTreeSet<MachineName>,
    /// The end of an outage of the whole network.
    pub(crate) down_until: u64,
}

impl Rdma {
    pub(crate) fn fails_on(&self, machine: &MachineName, now: u64) -> bool {
        now < self.down_until || self.dead.contains(machine)
    }
}

pub(crate) fn is_used_by(group: &GroupSpec) -> bool {
    group.placement.only_machine().is_none()
}
