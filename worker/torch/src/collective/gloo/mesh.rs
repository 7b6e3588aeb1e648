//! Creates Gloo's process group, which connects every device with all others.

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::ptr;
use std::time::Duration;

use m2t_common::some_of;

use super::milliseconds;
use super::rendezvous::{Entry, GlooEndpoint, RendezvousError, RendezvousStore};
use crate::TorchError;
use crate::collective::int;
use crate::shim::{self, RawGroup, RawStore, checked};

/// `GlooSetup` of `cpp/gloo_mesh.cpp`.
#[repr(C)]
struct RawSetup {
    address: *const c_char,
    listener: c_int,
    index: c_int,
    size: c_int,
    timeout_ms: u64,
    publish: unsafe extern "C" fn(*mut c_void, *mut RawStore, *const c_char, *const u8, usize) -> bool,
    context: *mut c_void,
}

/// The state of the callback through which Gloo publishes its entry.
struct Exchange {
    /// `None` after the exchange.
    rendezvous: Option<RendezvousStore>,
    /// Without key and value until the exchange.
    own: Entry,
    size: usize,
    /// Where the devices listen, once that is known.
    addresses: Vec<SocketAddr>,
    failure: Option<TorchError>,
}

/// Connects device `index` of `size` with the others. The caller owns the group.
pub(super) fn connect(
    rendezvous: RendezvousStore,
    endpoint: GlooEndpoint,
    (index, size): (usize, usize),
    timeout: Duration,
) -> Result<*mut RawGroup, TorchError> {
    let (listener, address) = endpoint.listen(timeout)?;
    let mut exchange = Exchange {
        rendezvous: Some(rendezvous),
        own: Entry {
            generation: endpoint.generation,
            index,
            address,
            key: String::new(),
            value: Vec::new(),
        },
        size,
        addresses: Vec::new(),
        failure: None,
    };

    let host = CString::new(address.ip().to_string()).expect("an address contains no NUL");
    let setup = RawSetup {
        address: host.as_ptr(),
        listener: listener.as_raw_fd(),
        index: int(index),
        size: int(size),
        timeout_ms: milliseconds(timeout),
        publish,
        context: (&raw mut exchange).cast(),
    };
    let mut group = ptr::null_mut();
    // SAFETY: `setup` has the shim's layout. All that it names lives during the call, after which the shim uses none of it.
    let created = checked(unsafe { shim::m2t_gloo_new((&raw const setup).cast(), &raw mut group) });

    match (created, exchange.failure) {
        (Ok(()), _) => Ok(group),
        (Err(_), Some(failure)) => Err(failure),
        (Err(error), None) if exchange.addresses.is_empty() => Err(error),
        (Err(error), None) => Err(TorchError::Rendezvous(RendezvousError::Mesh {
            addresses: some_of(exchange.addresses.iter()),
            reason: error.to_string(),
        })),
    }
}

/// Exchanges Gloo's entry for those of all devices, and puts them into `store`. Returns whether that succeeded.
///
/// # Safety
/// `context` must be an [`Exchange`] that nothing else uses, `store` the shim's, `key` a C string, and `value` must
/// point to `n_bytes` bytes.
unsafe extern "C" fn publish(
    context: *mut c_void,
    store: *mut RawStore,
    key: *const c_char,
    value: *const u8,
    n_bytes: usize,
) -> bool {
    // SAFETY: the caller guarantees an `Exchange`, and no other reference to it.
    let exchange = unsafe { &mut *context.cast::<Exchange>() };
    // SAFETY: the caller guarantees a C string and the value's length. Both are copied.
    unsafe {
        exchange.own.key = CStr::from_ptr(key).to_string_lossy().into_owned();
        exchange.own.value = std::slice::from_raw_parts(value, n_bytes).to_vec();
    }

    let put = |entry: &Entry| {
        let Entry { key, value, .. } = entry;
        // SAFETY: the caller guarantees the store, which copies key and value.
        checked(unsafe { shim::m2t_store_put(store, key.as_ptr(), key.len(), value.as_ptr(), value.len()) })
    };
    exchange.failure = exchange.run().and_then(|all| all.iter().try_for_each(put)).err();
    exchange.failure.is_none()
}

impl Exchange {
    fn run(&mut self) -> Result<Vec<Entry>, TorchError> {
        let twice = || TorchError::Libtorch("Gloo publishes more than one entry per device".to_owned());
        let rendezvous = self.rendezvous.take().ok_or_else(twice)?;

        let entries = rendezvous.exchange(&self.own, self.size)?;
        self.addresses = entries.iter().map(|entry| entry.address).collect();
        Ok(entries)
    }
}
