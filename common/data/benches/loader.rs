//! Measures the loader's CPU time per image, without reading: decode, two views, normalise.
//!
//! `loader DIR [LIMIT [RUNS]]` processes the first LIMIT (300) files of DIR, RUNS (3) times after a warm-up,
//! as the published pipeline was measured. It prints a line of JSON for `cargo xtask bench loader`. Its
//! field `sources` has the rates with reading: see [`sources`]. With `--bucket` they include buckets.
//!
//! `loader --like-imagenet DIR OUT` first creates files of ImageNet's dimensions and size: see [`mosaics`].
//! `loader --camera DIR OUT` measures large photographs instead: see [`camera`].

#![expect(clippy::print_stdout, reason = "the result is a line of output")]

#[path = "loader/camera.rs"]
mod camera;
#[path = "loader/mosaics.rs"]
mod mosaics;
#[path = "../../../tests/testbed/python.rs"]
#[allow(unreachable_pub, reason = "the testbed exports it")]
mod python;
#[path = "../../../tests/testbed/s3.rs"]
#[allow(dead_code, unreachable_pub, unused_imports, reason = "the testbed exports it")]
mod s3;
#[path = "loader/sources.rs"]
mod sources;

use std::collections::BTreeMap;
use std::path::Path;

use m2t_common::recipe::Augment;
use m2t_common::recipe::sampler::Sample;
use m2t_data::augment::Normalization;
use m2t_data::{Canvas, Decoder, Image, Index, ViewKey, ViewParameters};
use rustix::time::{ClockId, clock_gettime};

const PIXELS: u32 = 224;
/// As in the published measurement.
const LIMIT: u64 = 300;
const RUNS: u64 = 3;
const BUCKET: &str = "--bucket";

fn main() {
    let arguments: Vec<String> = std::env::args()
        .skip(1)
        .filter(|word| word != "--bench" && word != BUCKET)
        .collect();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let number = |word: Option<&&str>, default: u64| {
        word.map_or(default, |word| word.parse().expect("LIMIT and RUNS are numbers"))
    };
    match words[..] {
        ["--like-imagenet", dir, out] => {
            mosaics::make(Path::new(dir), Path::new(out), LIMIT, mosaics::IMAGENET);
        }
        ["--camera", dir, out] => println!("{}", camera::measure(Path::new(dir), Path::new(out))),
        [dir, ref rest @ ..] => {
            let files = read(Path::new(dir), number(rest.first(), LIMIT) as usize);
            let runs = number(rest.get(1), RUNS);
            let mut result = measure(&files, runs);
            result["sources"] = measure_sources(&files, runs);
            result["by_views"] = camera::two_and_five_views(Path::new(dir), runs);
            println!("{result}");
        }
        // `cargo test` and `cargo bench` pass no arguments, and only check that the benchmark builds.
        [] => println!("usage: loader DIR [LIMIT [RUNS]] [--bucket] | loader --like-imagenet DIR OUT"),
    }
}

fn read(dir: &Path, limit: usize) -> Vec<Vec<u8>> {
    let index = Index::read(dir).expect("DIR is a folder of class folders");
    let paths = (0..index.n_samples()).map(|sample| index.locate(Sample(sample)));
    paths
        .take(limit)
        .map(|path| std::fs::read(path).expect("a file that was listed"))
        .collect()
}

/// CPU time of this thread in nanoseconds.
fn now() -> u64 {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    (time.tv_sec as u64) * 1_000_000_000 + time.tv_nsec as u64
}

fn measure_sources(files: &[Vec<u8>], runs: u64) -> serde_json::Value {
    let room = tempfile::tempdir().expect("there is a temporary folder");
    let augment = Augment::default();
    let mut decoder = Decoder::default();
    let mut image = Image::default();
    let mut canvas = Canvas::new(PIXELS, Normalization::default());
    let mut out = vec![0.0; 3 * (PIXELS as usize).pow(2)];
    let wants_bucket = std::env::args().any(|word| word == BUCKET);
    let s3 = wants_bucket.then(|| s3::S3::start().expect("--bucket needs the Python of the tests"));
    sources::measure(files, room.path(), s3.as_ref(), runs, |file, sample| {
        decoder.decode(file, &mut image).expect("a picture");
        for view in 0..2 {
            let key = ViewKey {
                seed: 0,
                epoch: 0,
                sample,
                view,
            };
            let parameters = ViewParameters::draw(&augment, (image.width, image.height), key);
            parameters.render_watched(&image, &mut canvas, &mut |_| {});
            canvas.write_normalized(&mut out);
        }
    })
}

fn measure(files: &[Vec<u8>], runs: u64) -> serde_json::Value {
    let augment = Augment::default();
    let (mut decoder, mut image) = (Decoder::default(), Image::default());
    let mut canvas = Canvas::new(PIXELS, Normalization::default());
    let mut out = vec![0.0; 3 * (PIXELS as usize).pow(2)];
    let mut rates = Vec::new();
    let mut stages: BTreeMap<&str, u64> = BTreeMap::new();
    let (mut pixels, mut bytes) = (0, 0);
    for pass in 0..=runs {
        stages.clear();
        (pixels, bytes) = (0, 0);
        let start = now();
        for (sample, file) in (0..).zip(files) {
            let mut last = now();
            let mut lap = |stage| {
                let now = now();
                *stages.entry(stage).or_default() += now - last;
                last = now;
            };
            decoder.decode(file, &mut image).expect("a picture");
            lap("decode");
            pixels += u64::from(image.width) * u64::from(image.height);
            bytes += file.len() as u64;
            for view in 0..2 {
                let key = ViewKey {
                    seed: pass,
                    epoch: 0,
                    sample: Sample(sample),
                    view,
                };
                ViewParameters::draw(&augment, (image.width, image.height), key).render_watched(
                    &image,
                    &mut canvas,
                    &mut lap,
                );
                canvas.write_normalized(&mut out);
                lap("normalize");
            }
        }
        rates.push(files.len() as f64 * 1e9 / (now() - start) as f64);
    }
    let mut last = rates.split_off(1);
    last.sort_by(f64::total_cmp);
    let milliseconds: BTreeMap<&str, f64> = stages
        .into_iter()
        .map(|(stage, time)| (stage, time as f64 / 1e6 / files.len() as f64))
        .collect();
    serde_json::json!({
        "images_per_second": last[last.len() / 2],
        "runs": last.len(),
        "images": files.len(),
        "milliseconds_per_image": milliseconds,
        "pixels_per_image": pixels / files.len() as u64,
        "bits_per_pixel": 8.0 * bytes as f64 / pixels as f64,
    })
}
