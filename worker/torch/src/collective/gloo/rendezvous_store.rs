//! The c10d store through which the devices of a group find each other while they connect.

use std::net::{IpAddr, SocketAddr};
use std::ptr;
use std::time::Duration;

use super::milliseconds;
use crate::TorchError;
use crate::shim::{RawStore, c_string, checked, m2t_store_free, m2t_store_join, m2t_store_serve};

/// The store of a group. The first device serves it on a free port and publishes its address.
pub struct RendezvousStore {
    pub(super) store: *mut RawStore,
    address: SocketAddr,
}

// SAFETY: c10d stores lock their own state and are not tied to a thread.
unsafe impl Send for RendezvousStore {}
// SAFETY: shared references only read the address or use the store, which locks its own state.
unsafe impl Sync for RendezvousStore {}

impl RendezvousStore {
    /// Serves a store on a free port. The other devices reach it at `host`.
    pub fn open(host: IpAddr, timeout: Duration) -> Result<Self, TorchError> {
        let mut store = ptr::null_mut();
        let mut port = 0;
        let name = c_string(host);
        let timeout = milliseconds(timeout);
        // SAFETY: `name` lives during the call, and both out-pointers refer to live locals.
        checked(unsafe { m2t_store_serve(name.as_ptr(), timeout, &raw mut port, &raw mut store) })?;

        let address = SocketAddr::new(host, port);
        Ok(Self { store, address })
    }

    /// Connects to the store that the first device serves.
    pub fn join(address: SocketAddr, timeout: Duration) -> Result<Self, TorchError> {
        let mut store = ptr::null_mut();
        let host = c_string(address.ip());
        let timeout = milliseconds(timeout);
        // SAFETY: `host` lives during the call, and the out-pointer refers to a live local.
        checked(unsafe { m2t_store_join(host.as_ptr(), address.port(), timeout, &raw mut store) })?;
        Ok(Self { store, address })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for RendezvousStore {
    fn drop(&mut self) {
        // SAFETY: `store` came from the shim and is freed only here. A group keeps its own reference.
        unsafe { m2t_store_free(self.store) }
    }
}
