//! Two numbers for each tensor of a rank's contribution, by which devices compare their results.
//!
//! Devices that repeat their bits take a hash. Others take a sketch: the tensor's length, and its sum with random signs.
//! The difference of two such sums estimates the distance between the tensors.

use std::collections::BTreeMap;
use std::fmt;

use m2t_common::Rank;
use m2t_torch::collective::{Collective, ReduceOp};
use m2t_torch::stream::download;
use m2t_torch::{TorchError, bytes_of};
use m2t_weights::layout::ParameterLayout;
use serde::Serialize;
use tch::{Kind, Tensor};

use crate::training::step::Contribution;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Comparison {
    Bits,
    /// With the largest relative difference that counts as equal.
    Within(f64),
}

/// In the order in which the tensors are computed, so that the first difference is the nearest to its cause.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fingerprint(Vec<[i64; 2]>);

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Difference {
    pub tensor: String,
    /// As a share of the tensor's length; for a gradient, of the whole gradient's. `None` for hashes.
    pub relative: Option<f64>,
}

/// Takes and compares the fingerprints of one network.
#[derive(Debug)]
pub struct Fingerprints {
    pub comparison: Comparison,
    parts: Vec<Part>,
}

#[derive(Debug)]
struct Part {
    name: String,
    source: Source,
    offset: i64,
    length: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    Teacher,
    Student,
    Loss,
    Gradient,
}

impl Fingerprints {
    /// `n_teacher_norms` are the first norms of the layout.
    pub fn new(layout: &ParameterLayout, n_teacher_norms: usize, comparison: Comparison) -> Self {
        let mut parts = Vec::new();
        for (source, network, norms) in [
            (Source::Teacher, "teacher", &layout.norms[..n_teacher_norms]),
            (Source::Student, "student", &layout.norms[..]),
        ] {
            parts.extend(norms.iter().map(|norm| Part {
                name: format!("the {network}'s statistics of {}", norm.name),
                source,
                offset: norm.offset,
                length: norm.channels,
            }));
        }
        parts.push(Part {
            name: "the loss".to_owned(),
            source: Source::Loss,
            offset: 0,
            length: 1,
        });
        parts.extend(layout.parameters.iter().rev().map(|parameter| Part {
            name: format!("the gradient of {}", parameter.name),
            source: Source::Gradient,
            offset: parameter.offset,
            length: parameter.len(),
        }));
        Self { comparison, parts }
    }

    pub fn of(&self, contribution: &Contribution) -> Fingerprint {
        let on_host = |vectors: &[Tensor]| Vec::from_iter(vectors.iter().map(download));
        let teacher = on_host(&contribution.teacher_statistics);
        let student = on_host(&contribution.student_statistics);
        let loss = [download(&contribution.loss.view([1]))];
        let gradient = [download(&contribution.gradient)];
        let words = |part: &Part| {
            let vectors: &[Tensor] = match part.source {
                Source::Teacher => &teacher,
                Source::Student => &student,
                Source::Loss => &loss,
                Source::Gradient => &gradient,
            };
            let pieces = vectors
                .iter()
                .map(|vector| vector.narrow(0, part.offset, part.length));
            match self.comparison {
                Comparison::Bits => hash(pieces),
                Comparison::Within(_) => sketch(pieces).map(|number| number.to_bits().cast_signed()),
            }
        };
        Fingerprint(self.parts.iter().map(words).collect())
    }

    /// Gives every device the fingerprints of `n_ranks` ranks, of which each comes from one device at most. Every device
    /// must call it.
    pub fn exchange(
        &self,
        own: &BTreeMap<Rank, Fingerprint>,
        n_ranks: u32,
        group: &dyn Collective,
    ) -> Result<Vec<Fingerprint>, TorchError> {
        let absent = Fingerprint(vec![[0; 2]; self.parts.len()]);
        let rows = (0..n_ranks).flat_map(|rank| own.get(&Rank(rank)).unwrap_or(&absent).0.as_flattened());
        let all = group.combine(&Vec::from_iter(rows.copied()), ReduceOp::Sum)?;
        let (words, _) = all.as_chunks();
        Ok(words
            .chunks(self.parts.len())
            .map(|row| Fingerprint(row.to_vec()))
            .collect())
    }

    /// Returns the first tensor that does not count as equal.
    pub fn first_difference(&self, one: &Fingerprint, other: &Fingerprint) -> Option<Difference> {
        self.differences(one, other).next()
    }

    /// Returns all tensors that do not count as equal.
    pub fn differences<'a>(
        &'a self,
        one: &'a Fingerprint,
        other: &'a Fingerprint,
    ) -> impl Iterator<Item = Difference> + 'a {
        let numbers = |words: &[i64; 2]| words.map(|word| f64::from_bits(word.cast_unsigned()));
        // Some gradients are zero but for rounding, so their own length is no scale.
        let gradients = self
            .parts
            .iter()
            .zip(&one.0)
            .filter(|(part, _)| part.source == Source::Gradient);
        let whole = gradients
            .map(|(_, words)| numbers(words)[0].powi(2))
            .sum::<f64>()
            .sqrt();
        let all = self.parts.iter().zip(&one.0).zip(&other.0);
        all.filter_map(move |((part, one), other)| {
            let relative = match self.comparison {
                Comparison::Bits => (one != other).then_some(None)?,
                Comparison::Within(tolerance) => {
                    let scale = (part.source == Source::Gradient).then_some(whole);
                    let relative = distance(numbers(one), numbers(other), scale);
                    (relative > tolerance).then_some(Some(relative))?
                }
            };
            let tensor = part.name.clone();
            Some(Difference { tensor, relative })
        })
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.tensor)?;
        match self.relative {
            Some(relative) if relative.is_finite() => write!(f, ", by {relative:.1e} of its size"),
            Some(_) => f.write_str(", which is finite on only one of them"),
            None => Ok(()),
        }
    }
}

fn hash(pieces: impl Iterator<Item = Tensor>) -> [i64; 2] {
    let mut hasher = blake3::Hasher::new();
    for piece in pieces {
        hasher.update(&bytes_of(&piece));
    }
    let hash = hasher.finalize();
    let (words, _) = hash.as_bytes().as_chunks();
    [words[0], words[1]].map(i64::from_le_bytes)
}

fn sketch(pieces: impl Iterator<Item = Tensor>) -> [f64; 2] {
    const ODD: u64 = 0x9e37_79b9_7f4a_7c15;
    let (mut squares, mut signed, mut position) = (0.0, 0.0, 0u64);
    for piece in pieces {
        let bytes = bytes_of(&piece.to_kind(Kind::Double));
        for value in bytes.as_chunks().0.iter().copied().map(f64::from_ne_bytes) {
            position = position.wrapping_add(ODD);
            let sign = (position ^ (position >> 32)).wrapping_mul(ODD) & (1 << 63);
            squares += value * value;
            signed += f64::from_bits(value.to_bits() ^ sign);
        }
    }
    [f64::sqrt(squares), signed]
}

/// Returns the relative distance of two sketches. If neither is finite, the step has diverged, and they agree on that.
fn distance([length, sum]: [f64; 2], [other_length, other_sum]: [f64; 2], scale: Option<f64>) -> f64 {
    match (length.is_finite(), other_length.is_finite()) {
        (true, true) => {
            let scale = scale
                .unwrap_or(0.0)
                .max(length)
                .max(other_length)
                .max(f64::MIN_POSITIVE);
            (length - other_length).abs().max((sum - other_sum).abs()) / scale
        }
        (false, false) => 0.0,
        _ => f64::INFINITY,
    }
}

#[cfg(test)]
mod tests {
    use m2t_weights::layout::ParameterRole;

    use super::*;

    /// Returns the first difference that `change` makes in a gradient of two parameters, the second of which is tiny.
    fn difference(comparison: Comparison, change: impl Fn(&mut [f32])) -> Option<String> {
        let mut layout = ParameterLayout::default();
        layout.parameter("weight".to_owned(), &[4096], ParameterRole::Linear);
        layout.parameter("bias".to_owned(), &[16], ParameterRole::NormBias);
        let fingerprints = Fingerprints::new(&layout, 0, comparison);
        let of = |values: &[f32]| {
            fingerprints.of(&Contribution {
                rank: Rank(0),
                teacher_statistics: Vec::new(),
                student_statistics: Vec::new(),
                loss: Tensor::from(1f64),
                gradient: Tensor::from_slice(values),
            })
        };
        let mut values = Vec::from_iter((0..4096u16).map(|i| f32::from(i).sin()).chain([1e-9; 16]));
        let before = of(&values);
        change(&mut values);
        let found = fingerprints.first_difference(&before, &of(&values));
        found.map(|difference| difference.tensor)
    }

    #[test]
    fn a_hash_shows_the_last_bit() {
        assert_eq!(difference(Comparison::Bits, |_| {}), None);
        let found = difference(Comparison::Bits, |values| values[4100] = values[4100].next_up());
        assert_eq!(found.unwrap(), "the gradient of bias");
    }

    #[test]
    fn a_sketch_passes_rounding_and_shows_a_fault() {
        let within = Comparison::Within(0.01);
        assert_eq!(
            difference(within, |values| values.iter_mut().for_each(|x| *x *= 1.001)),
            None
        );
        assert_eq!(difference(within, |values| values[4096..].fill(-1e-9)), None);
        let faults: [fn(&mut [f32]); 4] = [
            |values| values[7] *= 65536.0,
            |values| values[7] = f32::NAN,
            |values| values.iter_mut().step_by(16).for_each(|x| *x = 0.0),
            |values| values[..512].rotate_left(256),
        ];
        for fault in faults {
            assert_eq!(difference(within, fault).unwrap(), "the gradient of weight");
        }
    }
}
