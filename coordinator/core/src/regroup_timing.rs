//! Duration of a regroup by phase. It is reported with the first step committed after the regroup.

use std::fmt;
use std::time::Duration;

use m2t_common::Timestamp;

/// Durations of the phases of a regroup, in their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RegroupTiming {
    /// From the last committed step to the end of the generation. Contains the time until the fault was
    /// noticed, and part of a step.
    pub noticed: Duration,
    /// Until every survivor had left its group.
    pub aborted: Duration,
    /// Until the next generation was placed.
    pub placed: Duration,
    /// Until the rendezvous of the next generation was open.
    pub met: Duration,
    /// Until all its devices had the state and could step.
    pub state: Duration,
    /// Until its first step was committed.
    pub first_step: Duration,
}

impl RegroupTiming {
    /// Returns the time from the end of a generation to the first step of the next.
    pub fn total(&self) -> Duration {
        self.aborted + self.placed + self.met + self.state + self.first_step
    }
}

impl fmt::Display for RegroupTiming {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = |duration: Duration| duration.as_millis();
        write!(
            f,
            "{} ms ({} to quiesce, {} to place the ranks, {} to open the rendezvous, {} to load the state, {} for the first step), after {} ms without a step",
            ms(self.total()),
            ms(self.aborted),
            ms(self.placed),
            ms(self.met),
            ms(self.state),
            ms(self.first_step),
            ms(self.noticed)
        )
    }
}

/// Times at which the phases of the current regroup ended. If the next generation ends before its first step,
/// the timer continues.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RegroupTimer {
    pub(crate) last_step: Timestamp,
    pub(crate) ended: Timestamp,
    pub(crate) aborted: Timestamp,
    pub(crate) placed: Timestamp,
    pub(crate) met: Timestamp,
    pub(crate) ready: Timestamp,
}

impl RegroupTimer {
    /// Returns the durations for a first step committed at `now`. A phase that was not observed, such as the
    /// rendezvous of a single device, took no time.
    pub(crate) fn end(&self, now: Timestamp) -> RegroupTiming {
        let aborted = self.aborted.max(self.ended);
        let placed = self.placed.max(aborted);
        let met = self.met.max(placed);
        let ready = self.ready.max(met);
        RegroupTiming {
            noticed: self.ended.since(self.last_step),
            aborted: aborted.since(self.ended),
            placed: placed.since(aborted),
            met: met.since(placed),
            state: ready.since(met),
            first_step: now.since(ready),
        }
    }
}
