//! How often chance alone gives a difference between two classifiers: the sign-flip test, of which McNemar's exact test
//! is the case of single images.

/// The exact test may take so many additions. Beyond that, the normal distribution is close enough.
const MOST_WORK: usize = 500_000;
/// A difference of at most so many standard errors is no measurable change.
const ERRORS_OF_CHANCE: f64 = 2.0;
/// Nor is one that chance gives more often than this.
const RARE: f64 = 0.025;
/// Nor is one of less than half a point. Nearly equal encoders can differ very consistently, by less than the figures show.
const LEAST_DIFFERENCE: f64 = 0.005;
/// Fewer images or folders that change sides, all in one direction, are not that rare.
const FEWEST_CHANGES: f64 = 6.0;

/// How two accuracies on the same images differ.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Difference {
    /// −1 to 1.
    pub gain: f64,
    pub standard_error: f64,
    /// How often chance gives at least as much in this direction; `None` without outcomes.
    pub chance: Option<f64>,
    /// Independent images or folders.
    pub n_draws: u64,
}

impl Difference {
    /// Whether chance does not explain it, although it had `n_tries` to do so.
    pub fn is_measurable(self, n_tries: usize) -> bool {
        self.gain.abs() > self.least_gain()
            && self.chance.is_none_or(|chance| chance <= RARE / n_tries as f64)
    }

    /// Returns the smallest difference that these images can reveal.
    pub fn resolution(self) -> f64 {
        let by_count = FEWEST_CHANGES / self.n_draws.max(1) as f64;
        by_count.max(self.least_gain())
    }

    /// Like [`Self::resolution`], for a score to which an image may add any amount.
    pub fn graded_resolution(self) -> f64 {
        if (self.n_draws as f64) < FEWEST_CHANGES {
            return 1.0;
        }
        self.least_gain()
    }

    fn least_gain(self) -> f64 {
        LEAST_DIFFERENCE.max(ERRORS_OF_CHANCE * self.standard_error)
    }
}

/// Such as `+4.1 ± 1.5 points`, with the standard error.
impl std::fmt::Display for Difference {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:+.1}", 100.0 * self.gain)?;
        if let Some(error) = shown_error(self.standard_error) {
            write!(f, " ± {error}")?;
        }
        write!(f, " points")
    }
}

/// Returns a standard error in points; `None` for one that would read 0.0. All images then agree, which does not make the
/// figure exact.
pub fn shown_error(error: f64) -> Option<String> {
    Some(format!("{:.1}", 100.0 * error)).filter(|shown| shown != "0.0")
}

/// Returns the probability that independent `differences` add up to at least as much in their direction, if each is as
/// likely to have the other sign.
pub(super) fn one_sided(differences: &[i64]) -> f64 {
    let sizes = differences.iter().map(|one| one.unsigned_abs() as usize);
    let sizes = Vec::from_iter(sizes.filter(|size| *size > 0));
    let total: usize = sizes.iter().sum();
    let observed = differences.iter().sum::<i64>().unsigned_abs() as usize;

    if sizes.len().saturating_mul(total) > MOST_WORK {
        let variance: f64 = sizes.iter().map(|size| (*size as f64).powi(2)).sum();
        // Sums move in steps of at least 2.
        return normal_tail((observed as f64 - 1.0).max(0.0) / variance.sqrt());
    }

    // The probability of each sum of the positive ones.
    let mut chances = vec![0.0; total + 1];
    chances[0] = 1.0;
    for size in sizes {
        for sum in (0..=total).rev() {
            let reached = sum.checked_sub(size).map_or(0.0, |before| chances[before]);
            chances[sum] = f64::midpoint(chances[sum], reached);
        }
    }

    chances[(total + observed) / 2..].iter().sum()
}

/// Abramowitz and Stegun 26.2.17, for z ≥ 0; the error is below 10⁻⁷.
fn normal_tail(z: f64) -> f64 {
    const TERMS: [f64; 5] = [
        1.330_274_429,
        -1.821_255_978,
        1.781_477_937,
        -0.356_563_782,
        0.319_381_530,
    ];

    let t = 1.0 / (1.0 + 0.231_641_9 * z);
    let series = TERMS.iter().fold(0.0, |sum, term| (sum + term) * t);
    series * (-z * z / 2.0).exp() / std::f64::consts::TAU.sqrt()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_images_have_the_tail_of_the_binomial_distribution() {
        // From scipy.stats.binom.sf(wins - 1, wins + losses, 0.5).
        for (wins, losses, expected) in [
            (0, 0, 1.0),
            (4, 0, 0.0625),
            (2, 8, 0.054_687_5),
            (1045, 955, 0.023_28),
        ] {
            let differences = [vec![1; wins], vec![0; 7], vec![-1; losses]].concat();
            let found = one_sided(&differences);
            assert!((found - expected).abs() < 1e-4, "{wins} {losses}: {found}");
        }
    }

    #[test]
    fn a_tiny_difference_is_no_change_however_consistent_it_is() {
        for (gain, is_measurable) in [(-0.0003, false), (0.004, false), (-0.006, true), (0.006, true)] {
            let difference = Difference {
                gain,
                standard_error: 1e-5,
                chance: Some(1e-9),
                n_draws: 200,
            };
            assert_eq!(difference.is_measurable(1), is_measurable, "{gain}");
        }
    }

    #[test]
    fn a_clip_is_one_toss_however_long_it_is() {
        assert!((one_sided(&[25, 25, 0, 0]) - 0.25).abs() < 1e-12);
        assert!((one_sided(&[25, 3, -2]) - 0.25).abs() < 1e-12);
    }
}
