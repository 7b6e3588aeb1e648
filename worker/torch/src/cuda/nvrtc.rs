//! NVRTC, with which m2t, libtorch and cuDNN compile kernels at run time.
//!
//! NVRTC opens `libnvrtc-builtins` by its bare name. pip installs both where the loader does not look, so every
//! compilation fails unless that library is already open.
//!
//! pip leaves NVRTC 13 in place when torch's build for CUDA 12.6 replaces that for CUDA 13. NVRTC 13 does not know Volta,
//! and its code needs a newer driver. So only an NVRTC with the major release of libtorch's CUDA runtime counts.

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::path::{Path, PathBuf};
use std::ptr;

use m2t_common::protocol::gpu::Capability;

use super::{CudaRelease, own_libraries};
use crate::library::{LibraryError, OpenLibrary, Scope, folder_of_libtorch, functions};

const BUILTINS: &str = "libnvrtc-builtins.so";
const COMPILER: &str = "libnvrtc.so";
/// The major releases to try if libtorch does not tell its own.
const MAJOR_RELEASES: [i32; 2] = [13, 12];

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NvrtcError {
    #[error("NVRTC is missing: {0}")]
    NoLibrary(#[from] LibraryError),
    #[error("{call}: {message}")]
    Call { call: &'static str, message: String },
    /// Has the first line of the compiler's log.
    #[error("NVRTC cannot compile them: {0}")]
    Compilation(String),
}

/// CUDA C++ with all headers that it includes.
#[derive(Clone, Copy, Debug)]
pub struct Source<'a> {
    pub name: &'a str,
    pub text: &'a str,
    pub headers: &'a [Header<'a>],
    /// A macro as `NAME=VALUE`.
    pub definition: &'a str,
}

#[derive(Clone, Copy, Debug)]
pub struct Header<'a> {
    pub name: &'a str,
    pub text: &'a str,
}

/// Machine code for one architecture.
#[derive(Clone, Debug)]
pub struct Compiled {
    pub(super) image: Vec<u8>,
    /// Has the registers and spills of each kernel.
    pub log: String,
}

type Program = *mut c_void;
type Texts = *const *const c_char;

// The types are those of nvrtc.h since CUDA 11.1.
functions! {
    checked by Nvrtc -> NvrtcError {
        create = "nvrtcCreateProgram"(
            program: *mut Program,
            text: *const c_char,
            name: *const c_char,
            n_headers: c_int,
            headers: Texts,
            header_names: Texts
        );
        translate = "nvrtcCompileProgram"(program: Program, n_options: c_int, options: Texts);
        log_size = "nvrtcGetProgramLogSize"(program: Program, size: *mut usize);
        log = "nvrtcGetProgramLog"(program: Program, log: *mut u8);
        image_size = "nvrtcGetCUBINSize"(program: Program, size: *mut usize);
        image = "nvrtcGetCUBIN"(program: Program, image: *mut u8);
        destroy = "nvrtcDestroyProgram"(program: *mut Program);
    }
    plain {
        error_string = "nvrtcGetErrorString"(c_int) -> *const c_char;
    }
}

pub struct Nvrtc {
    functions: Functions,
}

impl Nvrtc {
    /// Opens the NVRTC for libtorch's CUDA runtime: that beside libtorch, or else the system's. `M2T_NVRTC` names
    /// another one.
    pub fn load(runtime: Option<CudaRelease>) -> Result<Self, NvrtcError> {
        if let Some(named) = std::env::var_os("M2T_NVRTC") {
            return Self::open(&[named.into()]);
        }

        folder_of_libtorch().map_or_else(
            || Self::open(&of_system(runtime)),
            |folder| Self::beside(&folder, runtime),
        )
    }

    fn beside(libtorch: &Path, runtime: Option<CudaRelease>) -> Result<Self, NvrtcError> {
        preload(libtorch, runtime);
        Self::open(&[places(libtorch, COMPILER, runtime), of_system(runtime)].concat())
    }

    fn open(places: &[PathBuf]) -> Result<Self, NvrtcError> {
        let library = OpenLibrary::open(places, Scope::Own)?;
        // SAFETY: the declared types are those of nvrtc.h.
        let functions = unsafe { Functions::of(&library) }?;
        Ok(Self { functions })
    }

    pub fn compile(&self, source: Source<'_>, target: Capability) -> Result<Compiled, NvrtcError> {
        let [text, name] = [source.text, source.name].map(terminated);
        let headers: Vec<_> = source
            .headers
            .iter()
            .map(|header| terminated(header.text))
            .collect();
        let names: Vec<_> = source
            .headers
            .iter()
            .map(|header| terminated(header.name))
            .collect();
        let header_pointers: Vec<_> = headers.iter().map(|text| text.as_ptr()).collect();
        let name_pointers: Vec<_> = names.iter().map(|name| name.as_ptr()).collect();

        let options: [&str; 4] = [
            &format!("--gpu-architecture=sm_{}", target.0),
            &format!("-D{}", source.definition),
            "--std=c++17",
            "--ptxas-options=--verbose",
        ];
        let options = options.map(terminated);

        let mut program = ptr::null_mut();
        // SAFETY: `program` is a live local, all texts end in NUL, and both lists have an entry for each header.
        // The program is destroyed after its last use.
        unsafe {
            self.create(
                &raw mut program,
                text.as_ptr(),
                name.as_ptr(),
                headers.len() as c_int,
                header_pointers.as_ptr(),
                name_pointers.as_ptr(),
            )?;
            let compiled = self.finish(program, &options);
            self.destroy(&raw mut program)?;
            compiled
        }
    }

    /// # Safety
    /// The program must be alive.
    unsafe fn finish(&self, program: Program, options: &[CString]) -> Result<Compiled, NvrtcError> {
        let options: Vec<_> = options.iter().map(|option| option.as_ptr()).collect();
        let mut size = 0;
        // SAFETY: the caller guarantees the program, and each buffer has the size that NVRTC asked for.
        unsafe {
            let translated = self.translate(program, options.len() as c_int, options.as_ptr());

            self.log_size(program, &raw mut size)?;
            let mut log = vec![0; size];
            self.log(program, log.as_mut_ptr())?;
            let log = String::from_utf8_lossy(&log).trim_end_matches('\0').to_owned();
            if let Err(error) = translated {
                return Err(log
                    .lines()
                    .next()
                    .map_or(error, |line| NvrtcError::Compilation(line.to_owned())));
            }

            self.image_size(program, &raw mut size)?;
            let mut image = vec![0; size];
            self.image(program, image.as_mut_ptr())?;
            Ok(Compiled { image, log })
        }
    }

    fn checked(&self, call: &'static str, code: c_int) -> Result<(), NvrtcError> {
        if code == 0 {
            return Ok(());
        }

        // SAFETY: NVRTC has a text for any code, which ends in NUL and lives as long as the library.
        let message = unsafe { CStr::from_ptr((self.functions.error_string)(code)) };
        let message = message.to_string_lossy().into_owned();
        Err(NvrtcError::Call { call, message })
    }
}

fn terminated(text: &str) -> CString {
    CString::new(text).expect("sources and options contain no NUL")
}

/// Opens the NVRTC beside the folder of libtorch. Without one, the loader looks for the system's when it is needed.
pub(super) fn preload(libtorch: &Path, runtime: Option<CudaRelease>) {
    for name in [BUILTINS, COMPILER] {
        let _ = OpenLibrary::open(&places(libtorch, name, runtime), Scope::Process);
    }
}

/// Returns the files whose names consist of `name` and a release that suits the runtime.
fn places(libtorch: &Path, name: &str, runtime: Option<CudaRelease>) -> Vec<PathBuf> {
    let beginnings = with_releases(name, runtime);
    let found = beginnings
        .iter()
        .flat_map(|beginning| own_libraries::beside(libtorch, beginning));
    found.collect()
}

/// Returns the bare names, for which the loader searches.
fn of_system(runtime: Option<CudaRelease>) -> Vec<PathBuf> {
    let names = with_releases(COMPILER, runtime);
    names.into_iter().map(PathBuf::from).collect()
}

fn with_releases(name: &str, runtime: Option<CudaRelease>) -> Vec<String> {
    let majors = runtime.map_or(MAJOR_RELEASES.to_vec(), |runtime| vec![runtime.major()]);
    majors.iter().map(|major| format!("{name}.{major}")).collect()
}

#[cfg(test)]
mod tests;
