//! All timeouts of a run, derived from one setting: the heartbeat timeout.
//!
//! The timeouts are ordered so that the program that knows most acts first. A longer timeout expires only if
//! the shorter ones had no effect. The timeout of a collective operation is the last resort and should never
//! expire. [`RunTimeouts::check`] checks the order for a given heartbeat timeout, and the status shows all
//! timeouts.

use std::time::Duration;

use crate::{UsageError, usage};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunTimeouts {
    timeout: Duration,
}

/// The timeouts of a recipe that does not set the heartbeat timeout.
impl Default for RunTimeouts {
    fn default() -> Self {
        Self::of(Duration::from_secs(3))
    }
}

impl RunTimeouts {
    pub fn of(heartbeat_timeout: Duration) -> Self {
        Self {
            timeout: heartbeat_timeout,
        }
    }

    /// Longest time in which a daemon sends nothing.
    pub fn heartbeat(self) -> Duration {
        self.timeout / 3
    }

    /// Time without a message or a connection after which a machine counts as lost.
    pub fn machine_loss(self) -> Duration {
        self.timeout
    }

    /// Time for a device to release the hardware after an abort. After that, its process must end.
    pub fn group_abort(self) -> Duration {
        self.timeout + Duration::from_secs(1)
    }

    /// Time that a restarted coordinator waits for its machines. Daemons try to connect at least once a
    /// second.
    pub fn recovery(self) -> Duration {
        self.timeout * 2 + Duration::from_secs(1)
    }

    /// Time for all trainers to connect to each other. Each one begins as soon as it has its state.
    pub fn group_connect(self) -> Duration {
        (self.timeout * 3).max(Duration::from_secs(10))
    }

    /// [`Self::group_abort`] for GPUs, on which NCCL first waits for its kernels and proxy threads. Those can wait for
    /// a neighbour that hangs, so a trainer that reports a slow abort gets this time after its daemon has killed such neighbours.
    pub fn gpu_abort(self) -> Duration {
        self.group_abort().max(Duration::from_secs(15))
    }

    /// [`Self::group_connect`] for GPUs, for which NCCL first explores the topology.
    pub fn gpu_connect(self) -> Duration {
        self.group_connect().max(Duration::from_secs(60))
    }

    /// Time for a trainer to leave its group while the duration of steps is unknown. The trainer checks for
    /// requests between the passes of a step.
    pub fn quiesce(self) -> Duration {
        (self.timeout * 10).max(Duration::from_secs(10))
    }

    /// Shortest timeout of a step. It allows for a slow disk, because a checkpoint can delay a step.
    pub fn step(self) -> Duration {
        self.quiesce()
    }

    /// Time for trainers to start or to drain, and for a step until enough steps are measured. It can be
    /// long, because the end of a process is noticed at once.
    pub fn startup_or_drain(self) -> Duration {
        (self.timeout * 40).max(Duration::from_secs(120))
    }

    /// Time that a daemon waits for its drain: that of the coordinator, plus the time to learn the result.
    pub fn daemon_drain(self) -> Duration {
        self.startup_or_drain() + self.timeout
    }

    /// Time after which a collective operation gives up. The last resort.
    pub fn collective(self) -> Duration {
        (self.startup_or_drain() * 2).max(Duration::from_secs(300))
    }

    /// Returns all timeouts with their names, shortest first.
    pub fn ascending(self) -> [(&'static str, Duration); 10] {
        [
            ("heartbeat", self.heartbeat()),
            ("machine lost", self.machine_loss()),
            ("group aborted", self.group_abort()),
            ("coordinator back", self.recovery()),
            ("group connected", self.group_connect()),
            ("trainer quiesced", self.quiesce()),
            ("step", self.step()),
            ("start or drain", self.startup_or_drain()),
            ("daemon drained", self.daemon_drain()),
            ("collective", self.collective()),
        ]
    }

    /// Checks that no timeout is shorter than the one before it. Fails with the first two in the wrong order.
    pub fn check(self) -> Result<(), UsageError> {
        let Some((lower, upper)) = out_of_order(&self.ascending()) else {
            return Ok(());
        };
        Err(usage!(
            "with a heartbeat timeout of {:?} the timeout \"{lower}\" is longer than \"{upper}\"; choose another run.heartbeat_timeout",
            self.timeout
        ))
    }
}

fn out_of_order(ladder: &[(&'static str, Duration)]) -> Option<(&'static str, &'static str)> {
    let wrong = ladder.windows(2).find(|pair| pair[0].1 > pair[1].1);
    wrong.map(|pair| (pair[0].0, pair[1].0))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_ladder_is_in_order_for_every_timeout_a_recipe_may_name(milliseconds in 100u64..=3_600_000) {
            RunTimeouts::of(Duration::from_millis(milliseconds)).check().unwrap();
        }
    }

    #[test]
    fn two_waits_in_the_wrong_order_are_named() {
        let mut ladder = RunTimeouts::of(Duration::from_secs(3)).ascending();
        assert_eq!(out_of_order(&ladder), None);
        ladder[2].1 = Duration::from_millis(2_999);
        assert_eq!(out_of_order(&ladder), Some(("machine lost", "group aborted")));
    }
}
