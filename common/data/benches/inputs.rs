//! Measures how tables, lists and trees of images are read.
//!
//! `inputs FOLDER CASE SCALE` writes the input of a case into FOLDER, reads it in a process of its own, and prints a line of JSON
//! with the cost, for `cargo xtask bench inputs`.

#![expect(clippy::print_stdout, reason = "the result is a line of output")]

use std::path::Path;
use std::process::Command;
use std::{fs, io};

use itertools::Itertools;
use m2t_data::labels::{self, LabelFile, TableOptions};
use m2t_data::{Cache, Index};
use rustix::time::{ClockId, clock_gettime};
use serde_json::json;

/// At the scale 1. Ten times the classes are those of ImageNet-21k.
const N_IMAGES: usize = 10_500;
const N_CLASSES: usize = 2_100;
/// Rows of the table with a column per class, at any scale.
const N_WIDE_ROWS: usize = 100;
const INPUT: &str = "input.txt";
const TREE: &str = "images";

fn main() -> io::Result<()> {
    let arguments = std::env::args()
        .skip(1)
        .filter(|word| word != "--bench")
        .collect_vec();
    let words = arguments.iter().map(String::as_str).collect_vec();
    let number = |word: &str| word.parse().expect("SCALE is a number");
    match words[..] {
        ["--read", case, scale] => read(case, number(scale))?,
        [folder, case, scale] => {
            let folder = tempfile::tempdir_in(folder)?;
            write(folder.path(), case, number(scale))?;
            let mut reader = Command::new(std::env::current_exe()?);
            assert!(
                reader
                    .args(["--read", case, scale])
                    .current_dir(&folder)
                    .status()?
                    .success()
            );
        }
        // `cargo test` and `cargo bench` pass no arguments, and only check that the benchmark builds.
        _ => println!("usage: inputs FOLDER CASE SCALE"),
    }
    Ok(())
}

/// Returns the path of each image. Unless their names are unique, all folders have the same five.
fn images(case: &str, scale: usize) -> Vec<String> {
    let n_classes = N_CLASSES * scale;
    let n_images = if case == "wide_table" {
        N_WIDE_ROWS
    } else {
        N_IMAGES * scale
    };
    let path = |image: usize| {
        let name = if case == "table" { image } else { image / n_classes };
        format!("{TREE}/n{:08}/rgb/{name}.jpg", image % n_classes)
    };
    (0..n_images).map(path).collect()
}

fn write(folder: &Path, case: &str, scale: usize) -> io::Result<()> {
    let images = images(case, scale);
    let n_classes = N_CLASSES * scale;
    let rows = images.iter().zip((0..n_classes).cycle());
    let text = match case {
        "json" => json!(
            rows.map(|(image, class)| json!({"image": image, "label": class}))
                .collect_vec()
        )
        .to_string(),
        "wide_table" => {
            let flags = |own| (0..n_classes).map(|class| u8::from(class == own)).join(",");
            let header = (0..n_classes).map(|class| format!("n{class:08}")).join(",");
            let mut rows = rows.map(|(image, class)| format!("{image},{}", flags(class)));
            format!("file,{header}\n{}", rows.join("\n"))
        }
        _ => rows
            .map(|(image, class)| format!("{image},n{class:08}"))
            .join("\n"),
    };

    for image in images.iter().filter(|_| matches!(case, "list" | "tree")) {
        let file = folder.join(image);
        fs::create_dir_all(m2t_system::folder_of(&file))?;
        fs::write(file, "")?;
    }
    fs::write(folder.join(INPUT), text)
}

fn read(case: &str, scale: usize) -> io::Result<()> {
    let images = images(case, scale);
    let n_read = if matches!(case, "list" | "tree") {
        let path = if case == "list" { INPUT } else { TREE };
        let index = Index::open(path.as_ref(), &Cache::none());
        index.map_err(io::Error::other)?.n_samples() as usize
    } else {
        let file = LabelFile {
            name: INPUT,
            bytes: &fs::read(INPUT)?,
            options: &TableOptions::default(),
        };
        let labels = labels::parse(file, "", &images.iter().collect());
        labels.map_err(io::Error::other)?.classes.len()
    };
    assert_eq!(n_read, images.len());

    let cpu = clock_gettime(ClockId::ProcessCPUTime);
    let peak = m2t_system::peak_memory(std::process::id());
    let cost = json!({
        "cpu_seconds": cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9,
        "peak_mb": peak.map(|n_bytes| n_bytes as f64 / 1e6),
    });
    println!("{cost}");
    Ok(())
}
