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
mod tests;
