//! What the accuracy of a linear head was measured on, and which head of a grid was chosen.

use itertools::Itertools;
use serde::{Deserialize, Serialize};

use crate::recipe::LinearHead;

/// The test of a linear head.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct HeadTest {
    /// The position of the test set among those of `--val`, from 0.
    pub set: u32,
    /// If present, only the set's own classes competed, of which there are so many.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub n_classes: Option<u32>,
    /// The top-1 accuracy if duplicates of training images count too, as in published figures; absent without duplicates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub top1_with_duplicates: Option<f64>,
    /// For a grid of heads only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub choice: Option<HeadChoice>,
}

/// The choice among a grid's heads, by their accuracies on a validation split, or on training images that none was trained on.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct HeadChoice {
    /// The position of the chosen head in `n_correct`.
    pub head: u32,
    /// For each of `linear.rates`, the images that its head classified correctly; then those of the heads with patches.
    pub n_correct: Vec<u64>,
    /// Number of these images.
    pub n_images: u64,
}

impl HeadTest {
    /// Whether this figure only accompanies that of all classes on the first set.
    pub fn is_further(&self) -> bool {
        self.set > 0 || self.n_classes.is_some()
    }

    /// Tells a further figure from the first in a log.
    pub(super) fn clause(&self) -> String {
        let set = (self.set > 0).then(|| format!(" of test set {}", self.set + 1));
        let classes = self.n_classes.map(|n| format!(", among its {n} classes"));
        set.into_iter().chain(classes).collect()
    }
}

impl HeadChoice {
    /// Takes the most accurate head. Of equal ones it takes the middle one with the fewest inputs, so that an easy task does not end at
    /// the grid's edge.
    pub fn new(n_correct: Vec<u64>, n_images: u64, grid: &LinearHead) -> Self {
        let mut best = n_correct
            .iter()
            .positions(|n| Some(n) == n_correct.iter().max())
            .collect_vec();
        if best.first().is_some_and(|head| *head < grid.rates.len()) {
            best.retain(|head| *head < grid.rates.len());
        }
        Self {
            head: best.get(best.len() / 2).map_or(0, |head| *head as u32),
            n_correct,
            n_images,
        }
    }

    /// Describes the head that was chosen on these `images`. A second line warns if a better one may lie outside the grid.
    pub fn describe(&self, grid: &LinearHead, lr256: f64, images: &str) -> String {
        let heads = grid.heads().collect_vec();
        let Some((head, n_correct)) = heads.iter().zip(&self.n_correct).nth(self.head as usize) else {
            return "unknown".to_owned();
        };

        let inputs = if head.has_patches {
            " on the class token and the mean of the patches"
        } else {
            ""
        };
        let text = format!(
            "lr256 {}{inputs}, the best of {} heads on {} {images} ({:.1} %)",
            short(head.rate * lr256),
            heads.len(),
            self.n_images,
            100.0 * *n_correct as f64 / self.n_images.max(1) as f64
        );

        let (edge, factor) = match head.rate {
            _ if grid.rates.len() < 2 => return text,
            rate if grid.rates.first() == Some(&rate) => ("lowest", 0.01),
            rate if grid.rates.last() == Some(&rate) => ("highest", 100.0),
            _ => return text,
        };
        format!(
            "{text}\nthat is the grid's {edge} learning rate; hint: --lr {} moves the grid",
            short(factor * lr256)
        )
    }
}

fn short(number: f64) -> f64 {
    format!("{number:.2e}").parse().unwrap_or(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_best_head_wins_and_a_choice_at_the_edge_is_reported() {
        let keys = r#"{"side": "teacher", "rates": [0.1, 1.0, 10.0], "patches": true}"#;
        let grid: LinearHead = serde_json::from_str(keys).unwrap();
        for (n_correct, head, words) in [
            (
                [1, 5, 2, 1, 4, 2],
                1,
                "lr256 0.5, the best of 6 heads on 10 held-out training images (50.0 %)",
            ),
            ([9, 9, 9, 9, 9, 9], 1, "(90.0 %)"),
            (
                [7, 5, 2, 1, 4, 2],
                0,
                "lowest learning rate; hint: --lr 0.005 moves the grid",
            ),
            (
                [1, 5, 2, 1, 4, 6],
                5,
                "highest learning rate; hint: --lr 50 moves the grid",
            ),
        ] {
            let choice = HeadChoice::new(n_correct.to_vec(), 10, &grid);
            let text = choice.describe(&grid, 0.5, "held-out training images");
            assert!(choice.head == head && text.ends_with(words), "{text}");
            assert_eq!(text.contains("patches"), head >= 3);
        }
    }
}
