//! Generates a labelled set of photograph-like JPEGs, for users without a data set at hand.
//!
//! Classes are materials such as bricks, grass and wood. Palette, light, camera and exposure are drawn
//! independently of the class, so neighbours in raw pixels or colours say little about it. Every picture
//! depends only on (seed, split, class, number): any number of threads writes the same bytes.

#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::{fs, io};

use jpeg_encoder::{ColorType, Encoder, EncodingError, SamplingFactor};
use m2t_common::recipe::random::RandomStream;
use m2t_pictures::scene::{MATERIALS, photograph};
use m2t_system::parallel;

pub const MAX_CLASSES: u32 = MATERIALS.len() as u32;
const QUALITY: u8 = 90;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Synth {
    /// Created if it does not exist; must be empty.
    pub dir: PathBuf,
    pub seed: u64,
    /// 2 to [`MAX_CLASSES`].
    pub classes: u32,
    pub train_per_class: u32,
    pub val_per_class: u32,
    /// Side of a picture, 16 to 1024.
    pub pixels: u32,
}

impl Synth {
    /// The set of the demo: 10 classes, 4,000 training pictures and 2,000 held-out ones, of 48 pixels.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self {
            dir: dir.into(),
            seed: 0,
            classes: MAX_CLASSES,
            train_per_class: 400,
            val_per_class: 200,
            pixels: 48,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SynthSummary {
    pub classes: Vec<&'static str>,
    pub train: u64,
    pub val: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum SynthError {
    /// A setting is out of its range.
    #[error("{0}")]
    Setting(String),
    #[error("{dir} is not empty; name a new folder for the data set, or empty this one first")]
    NotEmpty { dir: PathBuf },
    #[error("cannot write {path}; check that the disk has room and the folder is yours to write")]
    Write { path: PathBuf, source: io::Error },
    #[error("cannot encode {path} as JPEG")]
    Encode { path: PathBuf, source: EncodingError },
}

pub fn generate(settings: &Synth) -> Result<SynthSummary, SynthError> {
    generate_on(settings, m2t_system::n_cores() as usize)
}

fn generate_on(settings: &Synth, n_threads: usize) -> Result<SynthSummary, SynthError> {
    let train = settings.train_per_class;
    let val = settings.val_per_class;
    check("the number of classes", settings.classes, 2, MAX_CLASSES)?;
    check("the number of training pictures a class", train, 1, 1_000_000)?;
    check("the number of held-out pictures a class", val, 1, 1_000_000)?;
    check("the side in pixels", settings.pixels, 16, 1024)?;

    claim(&settings.dir)?;
    let classes = &MATERIALS[..settings.classes as usize];
    for (split, (part, n)) in (0..).zip([("train", train), ("val", val)]) {
        for (class, &(name, material)) in (0..).zip(classes) {
            let folder = settings.dir.join(part).join(name);
            claim(&folder)?;
            let make = |(): &mut (), number| {
                let key = [settings.seed, split, class, number];
                let mut stream = RandomStream::new("synthetic picture", &key);
                let rgb = photograph(material, settings.pixels as usize, &mut stream);
                write_jpeg(folder.join(format!("{number:05}.jpg")), &rgb, settings.pixels)
            };
            parallel::try_map(n_threads, 0..u64::from(n), || (), make)?;
        }
    }

    let [train, val] = [train, val].map(|n| u64::from(settings.classes) * u64::from(n));
    let classes = classes.iter().map(|(name, _)| *name).collect();
    Ok(SynthSummary { classes, train, val })
}

fn check(setting: &str, value: u32, least: u32, most: u32) -> Result<(), SynthError> {
    if (least..=most).contains(&value) {
        return Ok(());
    }
    let problem = format!("{setting} is {value} but must lie between {least} and {most}");
    Err(SynthError::Setting(problem))
}

/// Creates the folder. Refuses one that is not empty, because a mixture of two sets would be useless.
fn claim(dir: &Path) -> Result<(), SynthError> {
    let failed = |source| SynthError::Write {
        path: dir.to_owned(),
        source,
    };
    fs::create_dir_all(dir).map_err(failed)?;
    if fs::read_dir(dir).map_err(failed)?.next().is_some() {
        return Err(SynthError::NotEmpty { dir: dir.to_owned() });
    }
    Ok(())
}

fn write_jpeg(path: PathBuf, rgb: &[u8], pixels: u32) -> Result<(), SynthError> {
    let side = u16::try_from(pixels).expect("the side is at most 1024");
    let mut jpeg = Vec::new();
    let mut encoder = Encoder::new(&mut jpeg, QUALITY);
    encoder.set_sampling_factor(SamplingFactor::R_4_2_0);
    match encoder.encode(rgb, side, side, ColorType::Rgb) {
        Ok(()) => fs::write(&path, jpeg).map_err(|source| SynthError::Write { path, source }),
        Err(source) => Err(SynthError::Encode { path, source }),
    }
}
