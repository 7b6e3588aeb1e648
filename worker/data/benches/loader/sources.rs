//! Measures the loader's work per image with reading, from a folder and from archives of the same files.
//!
//! The sources take turns for each image, so that changes in the machine's speed affect all alike. The files are in
//! the page cache.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use m2t_common::sampler::Sample;
use m2t_data::Index;
use zip::write::SimpleFileOptions;

use super::now;

const SOURCES: [&str; 3] = ["folder", "tar", "zip"];

/// Stores `files` in the new folder `room`. `work` makes the views of a file. Returns the median rate of each source.
pub(crate) fn measure(
    files: &[Vec<u8>],
    room: &Path,
    runs: u64,
    mut work: impl FnMut(&[u8], Sample),
) -> serde_json::Value {
    store(files, room).expect("the temporary folder is writable");
    let indices =
        ["set", "set.tar", "set.zip"].map(|name| Index::read(&room.join(name)).expect("it was just written"));
    let mut rates = SOURCES.map(|_| Vec::new());
    let mut bytes = Vec::new();
    for _ in 0..runs {
        let mut nanoseconds = [0; SOURCES.len()];
        for sample in 0..files.len() {
            for turn in 0..SOURCES.len() {
                let source = (sample + turn) % SOURCES.len();
                let start = now();
                indices[source]
                    .read_file(Sample(sample as u64), &mut bytes)
                    .expect("it was just written");
                work(&bytes, Sample(sample as u64));
                nanoseconds[source] += now() - start;
            }
        }
        for (rates, nanoseconds) in rates.iter_mut().zip(nanoseconds) {
            rates.push(files.len() as f64 * 1e9 / nanoseconds as f64);
        }
    }
    let median = |mut rates: Vec<f64>| {
        rates.sort_by(f64::total_cmp);
        rates[rates.len() / 2]
    };
    SOURCES.into_iter().zip(rates.map(median)).collect()
}

fn store(files: &[Vec<u8>], room: &Path) -> std::io::Result<()> {
    fs::create_dir_all(room.join("set"))?;
    let mut zip = zip::ZipWriter::new(File::create(room.join("set.zip"))?);
    let stored = SimpleFileOptions::default().compression_method(zip::CompressionMethod::Stored);
    for (number, file) in files.iter().enumerate() {
        let name = format!("{number:06}.jpg");
        fs::write(room.join("set").join(&name), file)?;
        zip.start_file(name, stored)?;
        zip.write_all(file)?;
    }
    zip.finish()?;
    let mut tar = tar::Builder::new(File::create(room.join("set.tar"))?);
    tar.append_dir_all("set", room.join("set"))?;
    tar.finish()
}
