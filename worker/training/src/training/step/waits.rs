//! The time in which a device waits for its peers. The coordinator finds slow devices by the rest of the step, so a wait that is not
//! counted here hides them.

use std::time::{Duration, Instant};

use m2t_torch::TorchError;
use m2t_torch::collective::Collective;
use m2t_torch::stream::Moment;
use parking_lot::Mutex;
use tch::Device;

/// The waits since the last commit.
pub struct PeerWaits {
    has_peers: bool,
    ended: Mutex<Vec<EndedWait>>,
}

/// A wait that has begun.
pub(super) struct Wait {
    on_host: Instant,
    /// `None` without peers.
    on_device: Option<(Device, Moment)>,
}

struct EndedWait {
    of_host: Duration,
    on_device: Option<[Moment; 2]>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Waited {
    /// How long the device had nothing to compute; `None` if a GPU has not reached the end of a wait.
    pub(super) by_device: Option<Duration>,
    /// The host runs ahead of a GPU, so it first waits for that, and then for the peers.
    pub(super) by_host: Duration,
}

impl PeerWaits {
    pub(super) fn of(group: &dyn Collective) -> Self {
        Self {
            has_peers: group.size() > 1,
            ended: Mutex::default(),
        }
    }

    /// Counts `exchange` as a wait. `clock` is the device that computes before it, or the CPU if the host has that device's results.
    pub fn during<T>(
        &self,
        clock: Device,
        exchange: impl FnOnce() -> Result<T, TorchError>,
    ) -> Result<T, TorchError> {
        let wait = self.begin(clock)?;
        let result = exchange()?;
        self.end(wait)?;
        Ok(result)
    }

    pub(super) fn begin(&self, clock: Device) -> Result<Wait, TorchError> {
        let moment = self.has_peers.then(|| Moment::record(clock)).transpose()?;
        Ok(Wait {
            on_host: Instant::now(),
            on_device: moment.map(|moment| (clock, moment)),
        })
    }

    pub(super) fn end(&self, wait: Wait) -> Result<(), TorchError> {
        let on_device = match wait.on_device {
            Some((clock, began)) => Some([began, Moment::record(clock)?]),
            None => None,
        };
        let of_host = wait.on_host.elapsed();
        self.ended.lock().push(EndedWait { of_host, on_device });
        Ok(())
    }

    /// Returns the sum of the waits, and forgets them. Call it after the step's read, which has waited for the device.
    pub(super) fn take(&self) -> Waited {
        let all = std::mem::take(&mut *self.ended.lock());
        let on_device = all.iter().flat_map(|wait| &wait.on_device);
        Waited {
            by_device: on_device.map(|[began, ended]| ended.since(began)).sum(),
            by_host: all.iter().map(|wait| wait.of_host).sum(),
        }
    }
}
