//! Prepares NVRTC, with which libtorch and cuDNN compile kernels at run time.
//!
//! NVRTC opens `libnvrtc-builtins` by its bare name. pip installs both where the loader does not look, so every
//! compilation fails unless that library is already open.

use std::path::{Path, PathBuf};

use crate::library::{OpenLibrary, Scope};

/// Where pip puts NVRTC for CUDA 13 and for CUDA 12, and where an archive of libtorch has it.
const FOLDERS: [&str; 3] = ["../../nvidia/cu13/lib", "../../nvidia/cuda_nvrtc/lib", "."];
const LIBRARIES: [&str; 2] = ["libnvrtc-builtins.so.", "libnvrtc.so."];

/// Opens the NVRTC beside the folder of libtorch. Without one, the loader looks for the system's when it is needed.
pub(super) fn preload(libtorch: &Path) {
    for name in LIBRARIES {
        let _ = OpenLibrary::open(&places(libtorch, name), Scope::Process);
    }
}

/// Returns the files whose names consist of `name` and a release.
fn places(libtorch: &Path, name: &str) -> Vec<PathBuf> {
    let listings = FOLDERS.map(|folder| std::fs::read_dir(libtorch.join(folder)));
    let files = listings.into_iter().flatten().flatten().flatten();
    let named = files.filter(|file| file.file_name().as_encoded_bytes().starts_with(name.as_bytes()));
    named.map(|file| file.path()).collect()
}

#[cfg(test)]
mod tests {
    use std::ffi::{c_char, c_int, c_void};
    use std::ptr;

    use super::*;

    type Texts = *const *const c_char;
    type Create =
        unsafe extern "C" fn(*mut *mut c_void, *const c_char, *const c_char, c_int, Texts, Texts) -> c_int;
    type Compile = unsafe extern "C" fn(*mut c_void, c_int, Texts) -> c_int;

    #[test]
    fn the_real_nvrtc_compiles_a_kernel_after_the_preload() {
        let libtorch = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../.python/torch/lib");
        let found = places(&libtorch, "libnvrtc.so.");
        if found.is_empty() {
            println!("skipped: no NVRTC beside {}", libtorch.display());
            return;
        }
        preload(&libtorch);
        let nvrtc = OpenLibrary::open(&found, Scope::Own).unwrap();
        let source = c"extern \"C\" __global__ void twice(float* x) { x[threadIdx.x] *= 2; }";
        let mut program = ptr::null_mut();
        // SAFETY: the types are those of nvrtc.h, the texts end in NUL, and `program` is a live local.
        let codes = unsafe {
            let create = nvrtc.function::<Create>("nvrtcCreateProgram").unwrap();
            let compile = nvrtc.function::<Compile>("nvrtcCompileProgram").unwrap();
            let none = ptr::null();
            let created = create(&raw mut program, source.as_ptr(), ptr::null(), 0, none, none);
            [created, compile(program, 0, none)]
        };
        assert_eq!(codes, [0, 0]);
    }
}
