//! Growth of a group that trains on fewer devices than there are ranks. When other devices are on
//! standby, all members stop at the next step boundary with their state in memory. The next generation is
//! placed on more devices.

use m2t_common::Timestamp;

use crate::phase::{GroupPhase, Phase};
use crate::{Core, DrainReason};

impl Core {
    /// Starts a drain if the group can grow. First waits for machines that are still joining, so that several
    /// newcomers cost only one drain.
    pub(crate) fn settle_growth(&mut self) {
        let can_grow = self.can_grow();
        let (now, deadline) = (self.out.now, self.growth_deadline());
        let is_alone = can_grow && !self.is_anyone_joining();
        let Phase::Generation(_, GroupPhase::Training { spare_since, .. }) = &mut self.phase else {
            return;
        };
        match (can_grow, *spare_since) {
            (false, _) => *spare_since = None,
            (true, None) if !is_alone => *spare_since = Some(now),
            (true, Some(_)) if !is_alone && deadline.is_none_or(|deadline| now < deadline) => {}
            (true, _) => self.begin_drain(DrainReason::Grow),
        }
    }

    /// Returns when the wait for joining machines ends.
    pub(crate) fn growth_deadline(&self) -> Option<Timestamp> {
        match &self.phase {
            Phase::Generation(_, GroupPhase::Training { spare_since, .. }) => {
                spare_since.map(|since| since.after(self.settings.grace()))
            }
            _ => None,
        }
    }

    /// Whether a rank shares its device although another device is on standby. `false` until a step is
    /// committed: a group that cannot complete a step would only be formed again.
    fn can_grow(&self) -> bool {
        let Phase::Generation(group, GroupPhase::Training { .. }) = &self.phase else {
            return false;
        };
        let has_room = group.members.len() < self.settings.n_wanted();
        has_room && self.progress.committed > group.start() && self.available_devices().next().is_some()
    }
}
