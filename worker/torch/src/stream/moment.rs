//! Times on the clock of a device. The host runs ahead of a GPU, so its own clock says nothing about the GPU's work.

use std::ptr::{self, NonNull};
use std::time::{Duration, Instant};

use tch::Device;

use super::{Event, ordinal};
use crate::TorchError;
use crate::shim::{self, checked};

/// The moment at which a device has done the work that the current stream has now.
#[derive(Debug)]
pub struct Moment {
    event: Event,
    on_host: Instant,
}

impl Moment {
    /// Waits for nothing.
    pub fn record(device: Device) -> Result<Self, TorchError> {
        let mut event = ptr::null_mut();
        if let Some(gpu) = ordinal(device) {
            // SAFETY: the out-pointer refers to a live local.
            checked(unsafe { shim::m2t_event_record_timed(gpu, &raw mut event) })?;
        }
        Ok(Self {
            event: Event(NonNull::new(event)),
            on_host: Instant::now(),
        })
    }

    /// Returns the time since `earlier`. Neither waits nor copies, so it is `None` unless the device has passed both.
    pub fn since(&self, earlier: &Self) -> Option<Duration> {
        let (Some(from), Some(to)) = (earlier.event.0, self.event.0) else {
            return self.on_host.checked_duration_since(earlier.on_host);
        };
        let mut milliseconds = 0.0;
        // SAFETY: both events live as long as their moments, and the out-pointer refers to a live local.
        checked(unsafe { shim::m2t_event_elapsed(from.as_ptr(), to.as_ptr(), &raw mut milliseconds) })
            .ok()?;
        Duration::try_from_secs_f64(milliseconds / 1e3).ok()
    }
}
