//! The C functions of the shim, and their error messages as [`TorchError`]s.

use std::ffi::{CStr, c_char, c_int, c_void};

use torch_sys::C_tensor;

use crate::TorchError;

/// A stream of the CUDA driver, which libtorch and m2t share.
#[repr(C)]
pub(crate) struct RawStream([u8; 0]);

#[repr(C)]
pub(crate) struct RawStore([u8; 0]);

#[repr(C)]
pub(crate) struct RawGroup([u8; 0]);

#[repr(C)]
pub(crate) struct RawWork([u8; 0]);

/// `Launch` of `cpp/gpu_norm.cpp`.
#[repr(C)]
pub(crate) struct RawLaunch {
    pub(crate) kernel: u32,
    pub(crate) is_wide: u32,
    pub(crate) n_tiles: u32,
    pub(crate) n_slabs: u32,
    pub(crate) n_threads: u32,
    pub(crate) arguments: *mut c_void,
    pub(crate) stream: *mut RawStream,
}

/// `BlockSum` of `cpp/blocks.cpp`.
#[repr(C)]
pub(crate) struct RawBlockSum {
    pub(crate) bounds: *const C_tensor,
    pub(crate) parts: *const *const C_tensor,
    pub(crate) n_parts: usize,
    pub(crate) largest: *const C_tensor,
    pub(crate) total: *const C_tensor,
    pub(crate) mean: *const C_tensor,
    pub(crate) limit: f64,
    pub(crate) factor: f64,
    pub(crate) is_paired: bool,
}

unsafe extern "C" {
    pub(crate) fn m2t_accumulate(
        weights: *const *mut C_tensor,
        buffers: *const *const C_tensor,
        n: usize,
        call: extern "C" fn(*mut c_void),
        drop: extern "C" fn(*mut c_void),
        context: *mut c_void,
    ) -> *mut c_char;
    pub(crate) fn m2t_intercept(
        tensors: *const *mut C_tensor,
        n: usize,
        call: extern "C" fn(*mut c_void, *const *mut C_tensor) -> *mut C_tensor,
        drop: extern "C" fn(*mut c_void),
        context: *mut c_void,
    ) -> *mut c_char;
    pub(crate) fn m2t_use_again(weights: *const *mut C_tensor, n: usize) -> *mut c_char;
    pub(crate) fn m2t_gradients(
        outputs: *const *const C_tensor,
        of_outputs: *const *const C_tensor,
        n_outputs: usize,
        leaves: *const *const C_tensor,
        n: usize,
        found: *const *mut C_tensor,
    ) -> *mut c_char;

    pub(crate) fn m2t_store_put(
        store: *mut RawStore,
        key: *const u8,
        key_bytes: usize,
        value: *const u8,
        value_bytes: usize,
    ) -> *mut c_char;
    pub(crate) fn m2t_gloo_new(setup: *const c_void, out: *mut *mut RawGroup) -> *mut c_char;

    pub(crate) fn m2t_gloo_free(group: *mut RawGroup);
    pub(crate) fn m2t_gloo_send(
        group: *mut RawGroup,
        tensor: *mut C_tensor,
        to: c_int,
        tag: c_int,
        out: *mut *mut RawWork,
    ) -> *mut c_char;
    pub(crate) fn m2t_gloo_receive(
        group: *mut RawGroup,
        tensor: *mut C_tensor,
        from: c_int,
        tag: c_int,
        out: *mut *mut RawWork,
    ) -> *mut c_char;
    pub(crate) fn m2t_work_wait(work: *mut RawWork, timeout_ms: u64, done: *mut u8) -> *mut c_char;
    pub(crate) fn m2t_work_abort(work: *mut RawWork) -> *mut c_char;
    pub(crate) fn m2t_work_free(work: *mut RawWork);

    pub(crate) fn m2t_moments(
        x: *const C_tensor,
        mean: *mut C_tensor,
        variance: *mut C_tensor,
    ) -> *mut c_char;
    pub(crate) fn m2t_normalise(
        x: *mut C_tensor,
        weight: *const C_tensor,
        bias: *const C_tensor,
        mean: *mut C_tensor,
        variance: *mut C_tensor,
        epsilon: f64,
        residual: *const C_tensor,
        activation: u8,
        out: *mut *mut C_tensor,
    ) -> *mut c_char;
    pub(crate) fn m2t_blended_norm(
        x: *mut C_tensor,
        weight: *const C_tensor,
        bias: *const C_tensor,
        mean: *mut C_tensor,
        variance: *mut C_tensor,
        mean_share: f64,
        variance_share: f64,
        epsilon: f64,
        residual: *const C_tensor,
        activation: u8,
        batch_mean: *mut C_tensor,
        batch_variance: *mut C_tensor,
        out: *mut *mut C_tensor,
    ) -> *mut c_char;
    pub(crate) fn m2t_batch_norm(
        x: *mut C_tensor,
        weight: *const C_tensor,
        bias: *const C_tensor,
        running_mean: *mut C_tensor,
        running_variance: *mut C_tensor,
        momentum: f64,
        epsilon: f64,
        residual: *const C_tensor,
        activation: u8,
        out: *mut *mut C_tensor,
    ) -> *mut c_char;
    pub(crate) fn m2t_fixed_norm(
        x: *mut C_tensor,
        weight: *const C_tensor,
        bias: *const C_tensor,
        mean: *const C_tensor,
        variance: *const C_tensor,
        epsilon: f64,
        residual: *const C_tensor,
        activation: u8,
        out: *mut *mut C_tensor,
    ) -> *mut c_char;
    pub(crate) fn m2t_fork(y: *const C_tensor, second: *mut C_tensor) -> *mut c_char;
    pub(crate) fn m2t_use_norm_kernels(
        element: u8,
        operations: u32,
        launch: unsafe extern "C" fn(*const c_void, *const RawLaunch, *mut u8, usize) -> c_int,
        module: *const c_void,
    );

    pub(crate) fn m2t_convolve(
        x: *const C_tensor,
        weight: *const C_tensor,
        stride: i64,
        method: u8,
        y: *mut C_tensor,
    ) -> *mut c_char;

    pub(crate) fn m2t_largest(x: *const C_tensor, out: *mut f64) -> *mut c_char;
    pub(crate) fn m2t_square(x: *const C_tensor, out: *mut f64) -> *mut c_char;
    pub(crate) fn m2t_quantise(x: *const C_tensor, scale: f64, add: u8, total: *mut C_tensor) -> *mut c_char;
    pub(crate) fn m2t_dequantise(total: *const C_tensor, scale: f64, x: *mut C_tensor) -> *mut c_char;
    pub(crate) fn m2t_sum_blocks(sum: *const RawBlockSum, passes: u8) -> *mut c_char;
    pub(crate) fn m2t_descend(
        p: *mut C_tensor,
        buffer: *mut C_tensor,
        g: *const C_tensor,
        momentum: f64,
        inner: f64,
        decay: f64,
        outer: f64,
    ) -> *mut c_char;
    pub(crate) fn m2t_adapt(
        vectors: *const *mut C_tensor,
        bounds: *const [i64; 2],
        n_ranges: usize,
        by: *const c_void,
        divisor: *const C_tensor,
    ) -> *mut c_char;
    pub(crate) fn m2t_linear(
        x: *const C_tensor,
        weight: *const C_tensor,
        bias: *const C_tensor,
        has_gelu: u8,
        y: *mut C_tensor,
    ) -> *mut c_char;
    pub(crate) fn m2t_attend(
        query: *const C_tensor,
        key: *const C_tensor,
        value: *const C_tensor,
        scale: f64,
        y: *mut C_tensor,
    ) -> *mut c_char;
    pub(crate) fn m2t_follow(teacher: *mut C_tensor, student: *const C_tensor, momentum: f64) -> *mut c_char;

    pub(crate) fn m2t_keep_memory() -> *mut c_char;
    pub(crate) fn m2t_arithmetic(deterministic: u8, tf32: u8) -> *mut c_char;
    pub(crate) fn m2t_tf32_products(tf32: u8) -> *mut c_char;

    pub(crate) fn m2t_stream_enter(gpu: i8, side: u8, out: *mut *mut c_void) -> *mut c_char;
    pub(crate) fn m2t_stream_leave(guard: *mut c_void);
    pub(crate) fn m2t_stream_handle(gpu: i8, out: *mut *mut c_void) -> *mut c_char;
    pub(crate) fn m2t_record_stream(x: *const C_tensor) -> *mut c_char;
    pub(crate) fn m2t_event_record(gpu: i8, out: *mut *mut c_void) -> *mut c_char;
    pub(crate) fn m2t_event_record_timed(gpu: i8, out: *mut *mut c_void) -> *mut c_char;
    pub(crate) fn m2t_event_elapsed(
        from: *const c_void,
        to: *const c_void,
        milliseconds: *mut f64,
    ) -> *mut c_char;
    pub(crate) fn m2t_event_wait(event: *const c_void) -> *mut c_char;
    pub(crate) fn m2t_event_free(event: *mut c_void);
    pub(crate) fn m2t_empty_cache() -> *mut c_char;
    pub(crate) fn m2t_storage_free(x: *const C_tensor) -> *mut c_char;
    pub(crate) fn m2t_storage_allocate(x: *const C_tensor) -> *mut c_char;
    pub(crate) fn m2t_failed_allocations(gpu: i8, out: *mut i64) -> *mut c_char;
    pub(crate) fn m2t_pinned(n_bytes: i64, out: *mut *mut C_tensor) -> *mut c_char;

    pub(crate) fn m2t_profile_begin(gpu: i8) -> *mut c_char;
    pub(crate) fn m2t_profile_end(
        call: extern "C" fn(*mut c_void, *const c_char, f64, i64),
        context: *mut c_void,
    ) -> *mut c_char;

    pub(crate) fn m2t_libtorch_config(config: *mut *mut c_char) -> *mut c_char;
    pub(crate) fn m2t_libtorch(release: *mut *mut c_char, instruction_set: *mut *mut c_char) -> *mut c_char;

    fn free(pointer: *mut c_void);
}

pub(crate) fn checked(message: *mut c_char) -> Result<(), TorchError> {
    if message.is_null() {
        return Ok(());
    }
    // SAFETY: a non-null return value is a NUL-terminated string from strdup(3), which the caller owns.
    let text = unsafe { taken(message) };
    Err(TorchError::of_message(&text))
}

/// Copies and frees a string of the shim.
///
/// # Safety
/// `text` must come from strdup(3) and belong to the caller, who must not use it again.
pub(crate) unsafe fn taken(text: *mut c_char) -> String {
    // SAFETY: the caller guarantees a string from strdup(3), which is read before it is freed.
    unsafe {
        let copy = CStr::from_ptr(text).to_string_lossy().into_owned();
        free(text.cast());
        copy
    }
}
