//! Version and instruction set of libtorch, for `--version`.

use std::ffi::c_char;
use std::ptr;

use crate::shim::{checked, m2t_libtorch, m2t_libtorch_config, taken};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LibtorchInfo {
    /// Release according to libtorch's headers, such as "2.11.0".
    pub release: String,
    /// Instruction set of libtorch's kernels, such as "AVX2". It affects the bits of results.
    pub instruction_set: String,
}

/// Touches no device, so it may run before CUDA is loaded.
pub fn libtorch() -> LibtorchInfo {
    let mut release: *mut c_char = ptr::null_mut();
    let mut instruction_set: *mut c_char = ptr::null_mut();
    // SAFETY: both out-pointers refer to live locals.
    let answer = checked(unsafe { m2t_libtorch(&raw mut release, &raw mut instruction_set) });
    answer.expect("copying two short texts does not fail");

    // SAFETY: on success both strings come from strdup(3), belong to this function and are used only here.
    unsafe {
        LibtorchInfo {
            release: taken(release),
            instruction_set: taken(instruction_set),
        }
    }
}

/// Returns how the loaded libtorch was built, as `torch.__config__.show()` does. libtorch settles here whether it has
/// CUDA, so a process that will load CUDA must not call this before.
pub fn configuration() -> String {
    let mut config: *mut c_char = ptr::null_mut();
    // SAFETY: the out-pointer refers to a live local.
    let answer = checked(unsafe { m2t_libtorch_config(&raw mut config) });
    answer.expect("copying a text does not fail");

    // SAFETY: on success the string comes from strdup(3), belongs to this function and is used only here.
    unsafe { taken(config) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libtorch_has_a_release_and_an_instruction_set() {
        let libtorch = libtorch();
        let numbers: Vec<&str> = libtorch.release.split('.').collect();
        assert!(
            numbers.len() >= 3 && numbers[0].parse::<u32>().is_ok(),
            "{libtorch:?}"
        );
        let is_name = |c: char| c.is_ascii_uppercase() || c.is_ascii_digit();
        assert!(
            !libtorch.instruction_set.is_empty() && libtorch.instruction_set.chars().all(is_name),
            "{libtorch:?}"
        );
    }
}
