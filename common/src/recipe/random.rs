//! Keyed random streams: a random number depends on *its purpose*, never on which device draws it or when.
//!
//! A stream is ChaCha8, whose output is fixed by its definition, with a key that BLAKE3 derives from a
//! purpose and some numbers. The augmentation of view 2 of sample 17 in epoch 3 is therefore the same on
//! every device, in every thread and after every restart, and no generator state has to be saved.

use std::sync::LazyLock;

use blake3::hazmat::{ContextKey, HasherExt, hash_derive_key_context};
use rand_chacha::ChaCha8Rng;
use rand_core::{Rng, SeedableRng};

/// Hashed once, because a step on a GPU opens thousands of streams.
static CONTEXT: LazyLock<ContextKey> = LazyLock::new(|| hash_derive_key_context("m2t 2026 random stream"));

#[derive(Clone, Debug)]
pub struct RandomStream(ChaCha8Rng);

impl RandomStream {
    /// Creates the stream for `purpose`, a constant such as `"augment"`, and the numbers of one use of it.
    pub fn new(purpose: &str, key: &[u64]) -> Self {
        let mut hasher = blake3::Hasher::new_from_context_key(&CONTEXT);
        hasher.update(&(purpose.len() as u64).to_le_bytes());
        hasher.update(purpose.as_bytes());
        for number in key {
            hasher.update(&number.to_le_bytes());
        }
        Self(ChaCha8Rng::from_seed(*hasher.finalize().as_bytes()))
    }

    pub fn bits(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns a uniform number in `[0, 1)` with 53 random bits.
    pub fn unit(&mut self) -> f64 {
        (self.bits() >> 11) as f64 * 2f64.powi(-53)
    }

    pub fn uniform(&mut self, low: f64, high: f64) -> f64 {
        low + (high - low) * self.unit()
    }

    /// Returns a uniform number in `0..n`, for n ≥ 1, by widening multiplication (bias below n/2⁶⁴).
    pub fn below(&mut self, n: u64) -> u64 {
        ((u128::from(self.bits()) * u128::from(n)) >> 64) as u64
    }

    /// Returns `true` with probability `p`. Always draws a number, so that later draws do not depend on `p`.
    pub fn chance(&mut self, p: f64) -> bool {
        self.unit() < p
    }

    /// Returns a standard normal number (Box–Muller, one of the pair).
    pub fn normal(&mut self) -> f64 {
        // Unlike `unit`, this is never 0, so its logarithm is finite.
        let u = 1.0 - self.unit();
        let v = self.unit();
        (-2.0 * u.ln()).sqrt() * (std::f64::consts::TAU * v).cos()
    }

    pub fn shuffle<T>(&mut self, items: &mut [T]) {
        for i in (1..items.len()).rev() {
            items.swap(i, self.below(i as u64 + 1) as usize);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_are_fixed_and_apart() {
        // A change to the streams would change every run. Introduce a new purpose instead.
        assert_eq!(
            RandomStream::new("test", &[1, 2, 3]).bits(),
            18_441_937_881_898_790_580
        );
        assert_ne!(
            RandomStream::new("test", &[1, 2, 3]).bits(),
            RandomStream::new("test", &[1, 3, 2]).bits()
        );
        assert_ne!(
            RandomStream::new("test", &[1]).bits(),
            RandomStream::new("tes", &[1]).bits()
        );
    }

    #[test]
    fn draws_are_uniform() {
        let mut stream = RandomStream::new("uniform", &[]);
        let mut counts = [0u32; 7];
        for _ in 0..70_000 {
            counts[stream.below(7) as usize] += 1;
        }
        assert!(counts.iter().all(|&n| (9_500..10_500).contains(&n)), "{counts:?}");
        let mean: f64 = (0..10_000).map(|_| stream.unit()).sum::<f64>() / 10_000.0;
        assert!((mean - 0.5).abs() < 0.02, "{mean}");
        let square: f64 = (0..10_000).map(|_| stream.normal().powi(2)).sum::<f64>() / 10_000.0;
        assert!((square - 1.0).abs() < 0.06, "{square}");
    }
}
