//! Reads files of `m2t features`: safetensors with `features` (`[N, D]`, float32), `labels` (`[N]`, int64),
//! and JSON arrays `classes` and `files` in the metadata.

use std::path::Path;

use itertools::Itertools;
use m2t_common::UsageError;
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
            return Err(UsageError::new(format!(
                "{shown} has no labels; write the features to a file that ends in .safetensors"
            )));
        }
        let bytes = std::fs::read(path)
            .map_err(|error| UsageError::new(format!("--features {shown} cannot be read: {error}")))?;
        Self::parse(&bytes).map_err(|problem| {
            UsageError::new(format!(
                "{shown} is not a file that m2t features wrote: {problem}"
            ))
        })
    }

    fn parse(bytes: &[u8]) -> Result<Self, String> {
        let (_, metadata) = SafeTensors::read_metadata(bytes).map_err(|error| error.to_string())?;
        let tensors = SafeTensors::deserialize(bytes).map_err(|error| error.to_string())?;
        let tensor = |name: &str| tensors.tensor(name).map_err(|error| error.to_string());
        let (features, labels) = (tensor("features")?, tensor("labels")?);
        let (&[n, width], Dtype::F32) = (features.shape(), features.dtype()) else {
            return Err("the tensor features is not a float32 matrix".to_owned());
        };
        if n == 0 || width == 0 {
            return Err("it contains no image".to_owned());
        }
        if labels.shape() != [n] || labels.dtype() != Dtype::I64 {
            return Err(format!("the tensor labels does not hold {n} int64 numbers"));
        }
        let texts = |key: &str| -> Vec<String> {
            let text = metadata.metadata().as_ref().and_then(|all| all.get(key));
            text.and_then(|text| serde_json::from_str(text).ok())
                .unwrap_or_default()
        };
        let labels: Vec<i64> = labels
            .data()
            .as_chunks()
            .0
            .iter()
            .map(|bytes| i64::from_le_bytes(*bytes))
            .collect();
        let (classes, labels) = named(texts("classes"), &labels);
        let files = Some(texts("files"))
            .filter(|files| files.len() == n)
            .unwrap_or_default();
        let numbers = features.data().as_chunks().0.iter();
        let mut rows: Vec<f32> = numbers.map(|bytes| f32::from_le_bytes(*bytes)).collect();
        for (i, row) in rows.chunks_exact_mut(width).enumerate() {
            to_unit_length(row).map_err(|()| format!("a feature of image {i} is not finite"))?;
        }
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

/// Returns class names, and labels as indices into them. Makes up names if some are missing.
fn named(names: Vec<String>, labels: &[i64]) -> (Vec<String>, Vec<usize>) {
    let fits = |&label: &i64| usize::try_from(label).is_ok_and(|label| label < names.len());
    if labels.iter().all(fits) {
        return (names, labels.iter().map(|&label| label as usize).collect());
    }
    let numbers = labels.iter().copied().sorted().dedup().collect_vec();
    let place = |label: &i64| numbers.partition_point(|number| number < label);
    let places = labels.iter().map(place).collect();
    (
        numbers.iter().map(|number| format!("class {number}")).collect(),
        places,
    )
}

fn to_unit_length(row: &mut [f32]) -> Result<(), ()> {
    let length = row
        .iter()
        .map(|&number| f64::from(number).powi(2))
        .sum::<f64>()
        .sqrt();
    if !length.is_finite() {
        return Err(());
    }
    let by = if length > 0.0 { 1.0 / length } else { 0.0 };
    for number in row {
        *number = (f64::from(*number) * by) as f32;
    }
    Ok(())
}

#[cfg(test)]
pub(super) mod tests {
    use std::collections::HashMap;

    use safetensors::tensor::TensorView;

    use super::*;

    pub(in crate::report) fn file(rows: &[Vec<f32>], labels: &[i64], texts: &[(&str, &str)]) -> Vec<u8> {
        let numbers: Vec<u8> = rows
            .iter()
            .flatten()
            .flat_map(|number| number.to_le_bytes())
            .collect();
        let label_bytes: Vec<u8> = labels.iter().flat_map(|label| label.to_le_bytes()).collect();
        let width = rows.first().map_or(0, Vec::len);
        let views = [
            (
                "features",
                TensorView::new(Dtype::F32, vec![rows.len(), width], &numbers).unwrap(),
            ),
            (
                "labels",
                TensorView::new(Dtype::I64, vec![labels.len()], &label_bytes).unwrap(),
            ),
        ];
        let texts = texts
            .iter()
            .map(|(key, text)| ((*key).to_owned(), (*text).to_owned()));
        safetensors::serialize(views, Some(texts.collect::<HashMap<_, _>>())).unwrap()
    }

    pub(in crate::report) fn made(
        rows: impl Iterator<Item = Vec<f32>>,
        label: impl Fn(usize) -> i64,
    ) -> FeatureTable {
        let rows: Vec<Vec<f32>> = rows.collect();
        let labels: Vec<i64> = (0..rows.len()).map(label).collect();
        FeatureTable::parse(&file(&rows, &labels, &[])).unwrap()
    }

    #[test]
    fn a_file_is_read_with_its_names() {
        let rows = [vec![3.0, 4.0], vec![0.0, 2.0]];
        let texts = [
            ("classes", r#"["cat","dog"]"#),
            ("files", r#"["cat/1.jpg","dog/2.jpg"]"#),
        ];
        let features = FeatureTable::parse(&file(&rows, &[0, 1], &texts)).unwrap();
        assert_eq!(features.row(0), [0.6, 0.8]);
        assert_eq!((features.class(0), features.class(1)), ("cat", "dog"));
        assert_eq!(features.files, ["cat/1.jpg", "dog/2.jpg"]);
        // Missing names are replaced by numbers.
        let features = FeatureTable::parse(&file(&rows, &[7, 3], &[("classes", "[]")])).unwrap();
        assert_eq!((features.class(0), features.class(1)), ("class 7", "class 3"));
    }

    #[test]
    fn neighbours_are_the_most_like_and_never_the_image_itself() {
        let angles = [0.0_f32, 0.1, 0.3, 1.0, 3.0];
        let features = made(angles.iter().map(|angle| vec![angle.cos(), angle.sin()]), |_| 0);
        assert_eq!(features.neighbours(0, 3), [1, 2, 3]);
        assert_eq!(features.neighbours(2, 9), [1, 0, 3, 4]);
    }

    #[test]
    fn images_are_spread_over_the_whole_data_set() {
        let features = made(std::iter::repeat_n(vec![1.0], 100), |_| 0);
        assert_eq!(features.spread(4), [12, 37, 62, 87]);
        assert_eq!(features.spread(1000).len(), 100);
    }

    #[test]
    fn what_is_no_file_of_features_is_refused_by_its_fault() {
        let one = [vec![1.0, 2.0]];
        for (bytes, fault) in [
            (vec![1, 2, 3], "header"),
            (file(&[], &[], &[]), "no image"),
            (file(&one, &[1, 2], &[]), "labels"),
            (file(&[vec![f32::NAN]], &[0], &[]), "not finite"),
        ] {
            let refused = FeatureTable::parse(&bytes).err().unwrap();
            assert!(refused.to_lowercase().contains(fault), "{refused}");
        }
    }
}
