//! Which held-out images a classifier got right, and the standard errors that follow from that.
//!
//! Two encoders mostly fail on the same images, so their difference is known better than either accuracy. Images from
//! one folder below a class, such as the frames of a clip, are not independent: the errors take a folder as one draw.

use itertools::Itertools;
use serde::{Deserialize, Serialize};

use super::chance::{self, Difference};

/// The result of each held-out image that counts, in the order of their paths. Duplicates follow the first of their group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcomes {
    /// Hashes of the names and of the content of the training and held-out images. Only results on the same images are compared.
    pub images: String,
    /// The same hashes in the shuffled order of a light evaluation. Before 0.19.0, that had these as its `images`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shuffled_images: Option<String>,
    /// A bit for each image, 1 if its class was ranked first, as hexadecimal bytes. The first image has the highest bit.
    pub correct: String,
    /// Lengths of the runs of images that share a folder below their class or are duplicates; absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub folders: Vec<u32>,
    /// Whether the images classified each other, in folds; absent if not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_cross_validated: bool,
}

impl Outcomes {
    /// Takes each image's folder, if it has one, and whether it was right. The images of a folder follow each other.
    pub fn new<F: PartialEq>(images: String, results: &[(Option<F>, bool)]) -> Self {
        let runs = results.chunk_by(|(one, _), (next, _)| one.is_some() && one == next);
        let mut folders = runs.map(|run| run.len() as u32).collect_vec();
        if folders.len() == results.len() {
            folders.clear();
        }

        Self {
            images,
            shuffled_images: None,
            correct: format!("{:02x}", results.chunks(8).map(byte).format("")),
            folders,
            is_cross_validated: false,
        }
    }

    /// Returns the standard error of the accuracy on `n_images`; `None` if these are not outcomes of so many.
    pub fn standard_error(&self, n_images: u64) -> Option<f64> {
        self.error_of_mean(&self.values(n_images)?)
    }

    /// Compares this accuracy with that of `other` on the same images.
    pub fn difference_from(&self, other: &Self, n_images: u64) -> Option<Difference> {
        let pairs = self.values(n_images)?.into_iter().zip(other.values(n_images)?);
        let values = pairs.map(|(own, other)| own - other).collect_vec();
        let sum = |draw: &&[f64]| draw.iter().sum::<f64>() as i64;
        let sums = self.draws(&values)?.iter().map(sum).collect_vec();

        // Two images that are each other's neighbours are right or wrong together, which may double the variance.
        let dependence = if self.is_cross_validated {
            std::f64::consts::SQRT_2
        } else {
            1.0
        };
        Some(Difference {
            gain: sums.iter().sum::<i64>() as f64 / n_images.max(1) as f64,
            standard_error: dependence * self.error_of_mean(&values)?,
            chance: Some(chance::one_sided(&sums)),
            n_draws: sums.len() as u64,
        })
    }

    /// Splits a value for each image into those of each folder.
    fn draws<'a>(&self, mut values: &'a [f64]) -> Option<Vec<&'a [f64]>> {
        if self.folders.is_empty() {
            return Some(values.chunks(1).collect());
        }

        let draws = self
            .folders
            .iter()
            .map(|length| values.split_off(..*length as usize));
        draws.collect::<Option<_>>().filter(|_| values.is_empty())
    }

    /// Returns 0 or 1 for each image.
    fn values(&self, n_images: u64) -> Option<Vec<f64>> {
        if self.correct.len() as u64 != 2 * n_images.div_ceil(8) {
            return None;
        }

        let mut values = Vec::with_capacity(4 * self.correct.len());
        for digit in self.correct.chars() {
            let bits = digit.to_digit(16)?;
            values.extend([3, 2, 1, 0].map(|place| f64::from(bits >> place & 1)));
        }
        values.truncate(n_images as usize);
        Some(values)
    }

    /// The error of a bootstrap over images, or the cluster-robust one over folders.
    fn error_of_mean(&self, values: &[f64]) -> Option<f64> {
        let n = values.len().max(1) as f64;
        let mean = values.iter().sum::<f64>() / n;
        let square = |draw: &&[f64]| draw.iter().map(|value| value - mean).sum::<f64>().powi(2);
        let squares: f64 = self.draws(values)?.iter().map(square).sum();

        let correction = match self.folders.len() as f64 {
            0.0 => 1.0,
            n_folders => n_folders / (n_folders - 1.0).max(1.0),
        };
        // The sum of no numbers is −0.
        Some((correction * squares).abs().sqrt() / n)
    }
}

/// Whether two hashes of images may be those of the same ones. Each is `NAMES-CONTENT`, or only `NAMES` if the content is not known.
pub fn are_same_images(one: &str, other: &str) -> bool {
    let lacks_content =
        |short: &str, long: &str| long.split_once('-').is_some_and(|(names, _)| names == short);
    one == other || lacks_content(one, other) || lacks_content(other, one)
}

/// Packs up to eight results, the first into the highest bit.
fn byte<F>(eight: &[(Option<F>, bool)]) -> u8 {
    let bits = eight.iter().enumerate();
    bits.map(|(i, (_, is_right))| u8::from(*is_right) << (7 - i))
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each digit is an image; a space ends a folder.
    fn outcomes(results: &str) -> Outcomes {
        let has_folders = results.contains(' ');
        let folders = results.split(' ').enumerate();
        let results = folders.flat_map(|(i, folder)| {
            let result = move |digit| (has_folders.then_some(i), digit == '1');
            folder.chars().map(result)
        });
        Outcomes::new(String::new(), &results.collect_vec())
    }

    #[test]
    fn first_image_has_the_highest_bit() {
        let some = outcomes("1000000111");
        assert_eq!((some.correct.as_str(), some.folders.len()), ("81c0", 0));
        assert_eq!(outcomes("100 0 000111").folders, [3, 1, 6]);
    }

    #[test]
    fn errors_of_independent_images_have_their_closed_forms() {
        let before = outcomes("1111100000");
        let after = outcomes("0111111100");
        let binomial = (0.7f64 * 0.3 / 10.0).sqrt();
        assert!((after.standard_error(10).unwrap() - binomial).abs() < 1e-12);
        // Three images were won, and one was lost.
        let paired = (4.0f64 - 2.0 * 2.0 / 10.0).sqrt() / 10.0;
        assert!((after.difference_from(&before, 10).unwrap().standard_error - paired).abs() < 1e-12);
        assert_eq!(after.difference_from(&after, 10).unwrap().chance, Some(1.0));
        let folded = Outcomes {
            is_cross_validated: true,
            ..after
        };
        let error = folded.difference_from(&before, 10).unwrap().standard_error;
        assert!((error.powi(2) - 2.0 * paired.powi(2)).abs() < 1e-12);
    }

    #[test]
    fn repeated_frames_do_not_shrink_the_error() {
        let few = outcomes("11 00 11 11").standard_error(8).unwrap();
        let many = outcomes("11111 00000 11111 11111").standard_error(20).unwrap();
        assert!((few - 0.25).abs() < 1e-12 && (many - 0.25).abs() < 1e-12);
    }

    #[test]
    fn damaged_outcomes_have_no_error() {
        let whole = outcomes("11 00 11 11");
        assert_eq!(whole.standard_error(u64::MAX), None);
        for (correct, folders) in [("zz", vec![]), ("é", vec![]), ("ff", vec![9]), ("ff", vec![7])] {
            let damaged = Outcomes {
                correct: correct.to_owned(),
                folders,
                ..whole.clone()
            };
            assert_eq!(damaged.standard_error(8), None, "{damaged:?}");
        }
    }
}
