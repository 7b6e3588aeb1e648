//! Reads and decodes every file of a data folder, to find all damaged files before a run does.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;

use m2t_common::error_chain;
pub use m2t_common::recipe::REPLACED_LIMIT;
use m2t_common::sampler::Sample;
use serde::Serialize;

use crate::decode::{Image, ImageKind, decode, kind};
use crate::index::{Index, IndexError, LeftOut};
use crate::parallel;

const IMAGENET_CLASSES: u32 = 1_000;
/// Number of images in ImageNet 2012's training and validation set.
const IMAGENET: [(&str, u64); 2] = [("training", 1_281_167), ("validation", 50_000)];

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct DatasetReport {
    /// 0 if the images lie directly in the folder.
    pub n_classes: usize,
    pub n_samples: u64,
    pub fingerprint: String,
    pub bytes: u64,
    /// `None` if no file decodes.
    pub pixels: Option<ImageSizes>,
    /// `None` if no file decodes.
    pub colors: Option<ColorStatistics>,
    pub kinds: BTreeMap<ImageKind, u64>,
    /// Files whose extension contradicts their content. The content decides how they are decoded.
    pub misnamed: Vec<PathBuf>,
    /// Files that a run would replace, in the order of the index.
    pub damaged: Vec<DamagedFile>,
    /// Symbolic links without a target. A run skips them.
    pub broken_links: Vec<PathBuf>,
    /// Files of other kinds, and images beside the class folders.
    pub ignored: Vec<PathBuf>,
    /// Hidden folders, and those that operating systems create.
    pub ignored_folders: Vec<PathBuf>,
    /// Number of files with the same content as an earlier file.
    pub n_twins: u64,
    /// Number of twins whose first copy belongs to another class.
    pub n_twins_across: u64,
    /// Set if the class folders are those of ImageNet.
    pub imagenet: Option<ImageNet>,
}

/// Width and height of the smallest, the median and the largest image, by number of pixels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct ImageSizes {
    pub min: (u32, u32),
    pub median: (u32, u32),
    pub max: (u32, u32),
}

/// Mean and standard deviation of the red, green and blue values, 0 to 1. Each image counts equally.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct ColorStatistics {
    pub mean: [f64; 3],
    pub std: [f64; 3],
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DamagedFile {
    /// Relative to the data folder.
    pub path: PathBuf,
    pub reason: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct ImageNet {
    /// "training" or "validation".
    pub part: &'static str,
    /// Number of images in the whole part.
    pub complete: u64,
}

impl DatasetReport {
    /// Share of damaged files, from 0 to 1.
    pub fn damaged_share(&self) -> f64 {
        self.damaged.len() as f64 / self.n_samples.max(1) as f64
    }
}

struct FileCheck {
    sample: Sample,
    content: Option<blake3::Hash>,
    kind: Option<ImageKind>,
    picture: Result<Picture, String>,
}

struct Picture {
    size: (u32, u32),
    /// Mean of the values and of their squares, for each channel.
    moments: [[f64; 2]; 3],
}

/// Checks every file on `threads` threads. Calls `progress` after each file.
pub fn check(
    index: &Index,
    threads: usize,
    progress: &(dyn Fn() + Sync),
) -> Result<DatasetReport, IndexError> {
    let left_out = index.left_out()?;
    let packed = index.shards().map(|shards| shards.hashes(index.columns()));
    let packed = packed.transpose()?;
    let looked = parallel::map(threads.max(1), index.n_samples(), Vec::new, |bytes, sample| {
        let packed = packed.as_ref().map(|packed| &packed[sample as usize]);
        let looked = look(index, Sample(sample), packed, bytes);
        progress();
        looked
    });
    Ok(report(index, left_out, looked))
}

/// `packed` is the hash that the file had when it was packed, if it comes from a pack.
fn look(index: &Index, sample: Sample, packed: Option<&[u8; 32]>, bytes: &mut Vec<u8>) -> FileCheck {
    if let Err(error) = index.read_file(sample, bytes) {
        return FileCheck {
            sample,
            content: None,
            kind: None,
            picture: Err(format!("the file cannot be read: {error}")),
        };
    }
    let content = blake3::hash(bytes);
    let picture = if packed.is_some_and(|packed| packed != content.as_bytes()) {
        Err("it changed since it was packed".to_owned())
    } else {
        let picture = decode(bytes).map(|image| Picture {
            size: (image.width, image.height),
            moments: moments(&image),
        });
        picture.map_err(|error| error_chain(&error))
    };
    FileCheck {
        sample,
        content: Some(content),
        kind: kind(bytes),
        picture,
    }
}

fn moments(image: &Image) -> [[f64; 2]; 3] {
    let mut sums = [[0u64; 2]; 3];
    for pixel in image.pixels.as_chunks::<3>().0 {
        for (sums, value) in sums.iter_mut().zip(pixel) {
            let value = u64::from(*value);
            sums[0] += value;
            sums[1] += value * value;
        }
    }
    let n = (image.pixels.len() / 3).max(1) as f64;
    sums.map(|[values, squares]| [values as f64 / (255.0 * n), squares as f64 / (255.0 * 255.0 * n)])
}

fn colors(moments: &[[[f64; 2]; 3]]) -> Option<ColorStatistics> {
    let mean_of = |channel: usize, moment: usize| {
        let sum: f64 = moments.iter().map(|moments| moments[channel][moment]).sum();
        sum / moments.len() as f64
    };
    let mean = [0, 1, 2].map(|channel| mean_of(channel, 0));
    let std = [0, 1, 2].map(|channel| (mean_of(channel, 1) - mean[channel].powi(2)).max(0.0).sqrt());
    (!moments.is_empty()).then_some(ColorStatistics { mean, std })
}

fn report(index: &Index, left_out: LeftOut, looked: Vec<FileCheck>) -> DatasetReport {
    let info = index.facts();
    let mut ignored = [left_out.files, left_out.beside].concat();
    ignored.sort();
    let mut report = DatasetReport {
        n_classes: index.n_class_folders() as usize,
        n_samples: info.n_samples,
        fingerprint: info.fingerprint,
        bytes: index.entries().map(|entry| entry.size).sum(),
        pixels: None,
        colors: None,
        kinds: BTreeMap::new(),
        misnamed: Vec::new(),
        damaged: Vec::new(),
        broken_links: left_out.links,
        ignored,
        ignored_folders: left_out.folders,
        n_twins: 0,
        n_twins_across: 0,
        imagenet: imagenet(index.classes(), index.n_samples()),
    };
    let (mut sizes, mut moments) = (Vec::new(), Vec::new());
    let mut seen: HashMap<blake3::Hash, Sample> = HashMap::new();
    for file in looked {
        let entry = index.entry(file.sample);
        if let Some(content) = file.content {
            let first = *seen.entry(content).or_insert(file.sample);
            if first != file.sample {
                report.n_twins += 1;
                report.n_twins_across += u64::from(index.entry(first).class != entry.class);
            }
        }
        if let Some(kind) = file.kind {
            let extension = entry.below.extension().unwrap_or_default();
            let mut usual = kind.extensions().iter();
            if !usual.any(|usual| extension.eq_ignore_ascii_case(usual)) {
                report.misnamed.push(entry.path());
            }
        }
        match file.picture {
            Ok(picture) => {
                sizes.push(picture.size);
                moments.push(picture.moments);
                *report
                    .kinds
                    .entry(file.kind.unwrap_or(ImageKind::Jpeg))
                    .or_default() += 1;
            }
            Err(reason) => report.damaged.push(DamagedFile {
                path: entry.path(),
                reason,
            }),
        }
    }
    report.colors = colors(&moments);
    sizes.sort_unstable_by_key(|&(width, height)| (u64::from(width) * u64::from(height), width));
    if let (Some(&min), Some(&max)) = (sizes.first(), sizes.last()) {
        let median = sizes[sizes.len() / 2];
        report.pixels = Some(ImageSizes { min, median, max });
    }
    report
}

/// Recognises ImageNet by 1,000 class folders with `WordNet` ids, and the part by the number of images.
fn imagenet<'a>(classes: impl Iterator<Item = &'a str>, n_samples: u64) -> Option<ImageNet> {
    let is_noun = |name: &str| {
        let digits = name.strip_prefix('n');
        digits.is_some_and(|digits| digits.len() == 8 && digits.bytes().all(|byte| byte.is_ascii_digit()))
    };
    let mut n_classes = 0;
    for name in classes {
        n_classes += 1;
        if n_classes > IMAGENET_CLASSES || !is_noun(name) {
            return None;
        }
    }
    if n_classes != IMAGENET_CLASSES {
        return None;
    }
    let (part, complete) = *IMAGENET
        .iter()
        .rev()
        .find(|(_, complete)| n_samples <= complete * 2)
        .unwrap_or(&IMAGENET[0]);
    Some(ImageNet { part, complete })
}

#[cfg(test)]
mod tests;
