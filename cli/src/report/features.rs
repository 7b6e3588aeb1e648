//! Reads files of `m2t features`: safetensors with `features` (`[N, D]`, float32), `labels` (`[N]`, int64),
//! and JSON arrays `classes` and `files` in the metadata.

use std::path::Path;

use anyhow::{bail, ensure};
use itertools::Itertools;
use m2t_common::{UsageError, refuse, usage};
use m2t_data::Index;
use safetensors::{Dtype, SafeTensors};

/// Features of N images, each normalised to unit length, so that products are cosines.
pub(super) struct FeatureTable {
    pub(super) width: usize,
    /// Shape `[N, D]`, one row per image.
    rows: Vec<f32>,
    /// Index in `classes` of each image.
    pub(super) labels: Vec<usize>,
    pub(super) classes: Vec<String>,
    /// Path of each image in the data folder. Empty if the file does not list them.
    pub(super) files: Vec<String>,
}

impl FeatureTable {
    pub(super) fn read(path: &Path) -> Result<Self, UsageError> {
        let shown = path.display();
        if path.extension().is_some_and(|extension| extension == "npy") {
            refuse!("{shown} has no labels; write the features to a file that ends in .safetensors");
        }

        let bytes =
            std::fs::read(path).map_err(|error| usage!("--features {shown} cannot be read: {error}"))?;
        Self::parse(&bytes)
            .map_err(|problem| usage!("{shown} is not a file that m2t features wrote: {problem}"))
    }

    /// `rows` has the features of each image of `index`, which is not empty.
    pub(super) fn of_images(rows: Vec<f32>, index: &Index) -> anyhow::Result<Self> {
        let width = rows.len() / index.n_samples() as usize;
        ensure!(width > 0, "there are no features");
        Ok(Self {
            width,
            rows: of_unit_length(rows, width)?,
            labels: index.entries().map(|entry| entry.class as usize).collect(),
            classes: index.classes().map(str::to_owned).collect(),
            files: Vec::new(),
        })
    }

    fn parse(bytes: &[u8]) -> anyhow::Result<Self> {
        let (_, metadata) = SafeTensors::read_metadata(bytes)?;
        let tensors = SafeTensors::deserialize(bytes)?;
        let features = tensors.tensor("features")?;
        let labels = tensors.tensor("labels")?;

        let (n, width) = match features.shape() {
            &[n, width] if features.dtype() == Dtype::F32 => (n, width),
            _ => bail!("the tensor features is not a float32 matrix"),
        };
        ensure!(n > 0 && width > 0, "it contains no image");
        if labels.shape() != [n] || labels.dtype() != Dtype::I64 {
            bail!("the tensor labels does not hold {n} int64 numbers");
        }

        let texts = |key: &str| -> Option<Vec<String>> {
            serde_json::from_str(metadata.metadata().as_ref()?.get(key)?).ok()
        };
        let labels = numbers(labels.data(), i64::from_le_bytes);
        let (classes, labels) = named(texts("classes").unwrap_or_default(), &labels);
        let files = texts("files").filter(|all| all.len() == n).unwrap_or_default();
        let rows = of_unit_length(numbers(features.data(), f32::from_le_bytes), width)?;

        Ok(Self {
            width,
            rows,
            labels,
            classes,
            files,
        })
    }

    pub(super) fn n(&self) -> usize {
        self.labels.len()
    }

    pub(super) fn row(&self, image: usize) -> &[f32] {
        &self.rows[image * self.width..][..self.width]
    }

    pub(super) fn class(&self, image: usize) -> &str {
        &self.classes[self.labels[image]]
    }

    /// Returns at most `n` images, spread evenly over the data set, which is sorted by class.
    pub(super) fn spread(&self, n: usize) -> Vec<usize> {
        let n = n.min(self.n());
        (0..n).map(|i| (i * self.n() + self.n() / 2) / n).collect()
    }

    /// Returns the `n` nearest neighbours of `image`, the nearest first.
    pub(super) fn neighbours(&self, image: usize, n: usize) -> Vec<usize> {
        let own = self.row(image);
        let likeness = |other: usize| -> f32 { own.iter().zip(self.row(other)).map(|(a, b)| a * b).sum() };
        let others = (0..self.n())
            .filter(|&other| other != image)
            .map(|other| (likeness(other), other));
        let nearest = others.k_largest_by(n, |a, b| a.0.total_cmp(&b.0));
        nearest.map(|(_, other)| other).collect()
    }
}

fn of_unit_length(mut rows: Vec<f32>, width: usize) -> anyhow::Result<Vec<f32>> {
    for (i, row) in rows.chunks_exact_mut(width).enumerate() {
        let length = row.iter().map(|&x| f64::from(x).powi(2)).sum::<f64>().sqrt();
        ensure!(length.is_finite(), "a feature of image {i} is not finite");
        let by = if length > 0.0 { 1.0 / length } else { 0.0 };
        row.iter_mut().for_each(|x| *x = (f64::from(*x) * by) as f32);
    }
    Ok(rows)
}

/// Returns class names, and labels as indices into them. Makes up names if some are missing.
fn named(names: Vec<String>, labels: &[i64]) -> (Vec<String>, Vec<usize>) {
    let fits = |&label: &i64| usize::try_from(label).is_ok_and(|label| label < names.len());
    if labels.iter().all(fits) {
        return (names, labels.iter().map(|&label| label as usize).collect());
    }

    let numbers = labels.iter().copied().sorted().dedup().collect_vec();
    let place = |label: &i64| numbers.partition_point(|number| number < label);
    let names = numbers.iter().map(|number| format!("class {number}"));
    (names.collect(), labels.iter().map(place).collect())
}

fn numbers<T, const N: usize>(bytes: &[u8], decode: impl Fn([u8; N]) -> T) -> Vec<T> {
    bytes.as_chunks().0.iter().copied().map(decode).collect()
}

#[cfg(test)]
pub(super) mod tests;
