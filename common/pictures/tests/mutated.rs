//! Decodes damaged pictures without a crash or excessive memory. `M2T_MUTANTS` sets their number. A
//! failure names the mutant's number, which reproduces it.
//!
//! This is a separate program, because the allocator would also count the memory of other tests.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

#[expect(unreachable_pub, reason = "the module is shared with other tests")]
#[path = "../../../tests/testbed/hostile_images.rs"]
mod hostile_images;
#[expect(unreachable_pub, reason = "the module is shared with other tests")]
#[path = "../../../tests/testbed/python.rs"]
mod python;

mod mutated {
    mod hostile;
    pub(crate) mod mutator;
    pub(crate) mod pictures;
}

use std::path::Path;
use std::sync::Mutex;

use m2t_pictures::decode::{Image, decode};
use mutated::mutator::mutant;
use mutated::pictures::{jpegs, others, pngs};
use peak_alloc::PeakAlloc;

#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;
/// Held by each test, because `cargo test` runs them in one process.
static MEASURING: Mutex<()> = Mutex::new(());

/// Maximum memory for decoding one picture, in bytes.
const MOST: usize = 256 << 20;

/// Returns the picture, and the peak memory of decoding in bytes, including the picture.
fn peak_of_decoding(bytes: &[u8]) -> (Option<Image>, usize) {
    let before = MEMORY.current_usage();
    MEMORY.reset_peak_usage();
    let result = decode(bytes).ok();
    (result, MEMORY.peak_usage().saturating_sub(before))
}

/// Returns files of Pillow and tifffile: TIFF, GIF and PNM of every kind, and pictures with an orientation.
fn of_libraries() -> Vec<(String, Vec<u8>)> {
    let folder = tempfile::tempdir().unwrap();
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/references/decoding.py");
    if let Some(mut script) = python::python(&script) {
        assert!(script.arg(folder.path()).status().unwrap().success());
    }
    let mut pictures = files(folder.path());
    pictures.retain(|(_, bytes)| decode(bytes).is_ok());
    pictures
}

/// Returns the hostile pictures. Without Python, the test uses only the others, and counts as skipped.
fn hostile() -> Vec<(String, Vec<u8>)> {
    let folder = tempfile::tempdir().unwrap();
    let Some(()) = hostile_images::hostile_images(folder.path()) else {
        return Vec::new();
    };
    files(folder.path())
}

fn files(folder: &Path) -> Vec<(String, Vec<u8>)> {
    let mut pictures: Vec<_> = std::fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap())
        .filter(|entry| entry.metadata().unwrap().len() < 100_000)
        .map(|entry| {
            (
                entry.file_name().display().to_string(),
                std::fs::read(entry.path()).unwrap(),
            )
        })
        .collect();
    pictures.sort();
    pictures
}

fn decode_mutants_of_all(n: u64) {
    let _alone = MEASURING.lock();
    let mut pictures = [jpegs(), pngs(), others()].concat();
    for (name, bytes) in &pictures {
        assert!(decode(bytes).is_ok(), "{name}: {:?}", decode(bytes).err());
    }
    pictures.extend(hostile());
    decode_mutants(&pictures, n);

    let of_libraries = of_libraries();
    if !of_libraries.is_empty() {
        decode_mutants(&of_libraries, 2 * n);
    }
}

fn decode_mutants(pictures: &[(String, Vec<u8>)], n: u64) {
    let mut n_decoded = 0;
    for number in 0..n {
        let (name, bytes) = mutant(pictures, number);
        let (image, peak) = peak_of_decoding(&bytes);
        assert!(peak <= MOST, "{name}, {} bytes, holds {peak}", bytes.len());
        if let Some(image) = image {
            n_decoded += 1;
            let size = image.width as usize * image.height as usize * 3;
            assert!(size > 0 && image.pixels.len() == size, "{name}");
        }
    }

    // The test is useful only if some mutants decode and others do not.
    assert!(n_decoded > n / 20 && n_decoded < n * 19 / 20);
}

#[test]
fn mutants_neither_crash_nor_take_memory() {
    decode_mutants_of_all(std::env::var("M2T_MUTANTS").map_or(1_000, |n| n.parse().unwrap()));
}

mod soak {
    #[test]
    fn many_mutants_neither_crash_nor_take_memory() {
        super::decode_mutants_of_all(10_000);
    }
}
