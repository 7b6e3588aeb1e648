//! Time spent in libtorch's operations.

use std::ffi::{CStr, c_char, c_void};

use crate::TorchError;
use crate::shim::{checked, m2t_profile_begin, m2t_profile_end};

#[derive(Clone, Debug, PartialEq)]
pub struct OperationTime {
    /// libtorch's name, such as `aten::mkldnn_convolution`.
    pub name: String,
    /// Time in seconds on the calling threads, without the operations called inside.
    pub seconds: f64,
    pub calls: i64,
}

/// Runs `work` and returns the time of the process's libtorch operations, longest first. One call at a time.
pub fn profiled<T>(
    device: tch::Device,
    work: impl FnOnce() -> T,
) -> Result<(T, Vec<OperationTime>), TorchError> {
    // SAFETY: the call takes no pointers, and the shim's callbacks use only locked or thread-local state.
    checked(unsafe { m2t_profile_begin(crate::stream::ordinal(device).unwrap_or(-1)) })?;
    let result = work();

    let mut table: Vec<OperationTime> = Vec::new();
    // SAFETY: the shim calls `add` only before it returns and on this thread. Nothing else uses `table`.
    checked(unsafe { m2t_profile_end(add, (&raw mut table).cast()) })?;
    table.sort_by(|one, other| other.seconds.total_cmp(&one.seconds));
    Ok((result, table))
}

extern "C" fn add(table: *mut c_void, name: *const c_char, seconds: f64, calls: i64) {
    // SAFETY: `table` comes from `profiled`, which waits.
    let table = unsafe { &mut *table.cast::<Vec<OperationTime>>() };
    // SAFETY: `name` is a C string, valid for this call.
    let name = unsafe { CStr::from_ptr(name) }.to_string_lossy().into_owned();
    table.push(OperationTime { name, seconds, calls });
}

#[cfg(test)]
mod tests {
    use tch::Tensor;

    use super::*;

    #[test]
    fn what_runs_meanwhile_is_told_and_what_runs_after_is_not() {
        let x = Tensor::from_slice(&[1f32, 2.0]);
        let (sum, table) = profiled(tch::Device::Cpu, || (&x + &x).double_value(&[1])).unwrap();
        assert_eq!(sum, 4.0);
        let add = table.iter().find(|spent| spent.name == "aten::add").unwrap();
        assert!(add.calls >= 1 && add.seconds >= 0.0, "{add:?}");
        let ((), table) = profiled(tch::Device::Cpu, || ()).unwrap();
        assert!(table.iter().all(|spent| spent.name != "aten::mul"), "{table:?}");
    }
}
