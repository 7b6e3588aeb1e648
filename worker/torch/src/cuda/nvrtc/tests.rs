//! The preload with the real NVRTC, which needs no GPU to compile.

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
