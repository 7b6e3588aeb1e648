//! Hashes of what a device reads and computes for a slice, by which devices compare their results.
//!
//! A GPU condenses a long tensor before the host hashes it, so that a check neither copies nor hashes hundreds of megabytes.

use std::collections::BTreeMap;

use m2t_common::network::layout::ParameterLayout;
use m2t_common::protocol::verification::Fingerprint;
use m2t_common::recipe::random::RandomStream;
use m2t_encoder::state::{RunningStatistics, State, StatisticsSet};
use m2t_torch::collective::{Collective, ReduceOp};
use m2t_torch::stream::{download, upload};
use m2t_torch::{TorchError, bytes_of};
use tch::{Kind, Tensor};

use crate::training::step::Contribution;

/// Words of a tensor that a GPU condenses into one number.
const ROW: i64 = 4096;
/// Words that are read at a time, which bounds the memory for copies and products.
const PIECE: i64 = 512 * ROW;

/// Takes the fingerprints of one network.
#[derive(Debug)]
pub struct Fingerprints {
    /// In the order in which they are computed. The steps of Muon follow them.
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
    pub fn new(layout: &ParameterLayout, n_teacher_norms: usize) -> Self {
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
        Self { parts }
    }

    pub fn names(&self) -> Vec<String> {
        let names = self.parts.iter().map(|part| part.name.clone());
        names.chain(["the steps of Muon".to_owned()]).collect()
    }

    /// Returns the fingerprint of a slice, from the hashes of its `files` and `views` and from its results.
    pub fn of(&self, files: Vec<i64>, views: i64, contribution: &Contribution) -> Fingerprint {
        let teacher = Vec::from_iter(contribution.teacher_statistics.iter().map(download));
        let student = Vec::from_iter(contribution.student_statistics.iter().map(download));
        let loss = [download(&contribution.loss.view([1]))];
        let gradient = [contribution.gradient.shallow_clone()];

        let mut tensors = Vec::new();
        for part in &self.parts {
            let vectors: &[Tensor] = match part.source {
                Source::Teacher => &teacher,
                Source::Student => &student,
                Source::Loss => &loss,
                Source::Gradient => &gradient,
            };
            let pieces = vectors
                .iter()
                .map(|vector| vector.narrow(0, part.offset, part.length));
            let exchanged = contribution
                .exchanged
                .iter()
                .filter(|_| part.source == Source::Loss);
            tensors.push(hash(Vec::from_iter(pieces).iter().chain(exchanged)));
        }
        tensors.push(hash(&contribution.matrix_steps));

        Fingerprint {
            files,
            views,
            tensors,
        }
    }

    /// Gives every device a table of `n_rows` fingerprints with `n_files` files, padded with zeros. Each row comes from one
    /// device at most. Every device must call it.
    pub fn exchange(
        &self,
        own: &BTreeMap<usize, Fingerprint>,
        n_rows: usize,
        n_files: usize,
        group: &dyn Collective,
    ) -> Result<Vec<Fingerprint>, TorchError> {
        let width = n_files + 1 + self.parts.len() + 1;
        let mut table = vec![0; n_rows * width];
        for (row, own) in own {
            let row = &mut table[row * width..][..width];
            row[..own.files.len()].copy_from_slice(&own.files);
            row[n_files] = own.views;
            row[n_files + 1..].copy_from_slice(&own.tensors);
        }

        let table = group.combine(&table, ReduceOp::Sum)?;
        let rows = table.chunks(width).map(|row| Fingerprint {
            files: row[..n_files].to_vec(),
            views: row[n_files],
            tensors: row[n_files + 1..].to_vec(),
        });
        Ok(rows.collect())
    }
}

/// Returns a hash of all in a state that the devices of a group have in common.
pub fn hash_of_state(state: &State) -> i64 {
    let large = state.vectors();
    let mut vectors = Vec::from_iter(&large);
    vectors.extend(&state.loss_scale);
    vectors.extend(&state.loss_buffers);

    if let RunningStatistics::Shared(StatisticsSet { student, teacher }) = &state.statistics {
        vectors.extend([&student.mean, &student.var, &teacher.mean, &teacher.var]);
    }
    hash(vectors)
}

/// Only hashes from the same kind of device can be compared.
pub fn hash<'a>(tensors: impl IntoIterator<Item = &'a Tensor>) -> i64 {
    let mut hasher = blake3::Hasher::new();
    for tensor in tensors {
        let mut vector = tensor.reshape([-1]);
        if vector.device().is_cuda() && vector.size()[0] >= ROW {
            vector = condensed(&vector);
        }

        for piece in vector.split(PIECE, 0) {
            hasher.update(&bytes_of(&piece));
        }
    }
    first_bytes(hasher.finalize())
}

pub fn hash_of_text(text: &str) -> i64 {
    first_bytes(blake3::hash(text.as_bytes()))
}

fn first_bytes(hash: blake3::Hash) -> i64 {
    i64::from_le_bytes(hash.as_bytes().as_chunks().0[0])
}

/// Reads a vector's bits as integers of up to 32 bits, and replaces each row of them by its sum with random odd factors, modulo
/// 2⁶⁴. A single wrong word always changes that sum. Several cancel with a probability of at most 2⁻³².
fn condensed(vector: &Tensor) -> Tensor {
    let words = vector
        .contiguous()
        .view_dtype(match vector.kind().elt_size_in_bytes() {
            1 => Kind::Uint8,
            2 => Kind::Int16,
            _ => Kind::Int,
        });
    let mut random = RandomStream::new("fingerprint", &[]);
    let factors = Vec::from_iter((0..ROW).map(|_| (random.below(1 << 63) * 2 + 1).cast_signed()));
    let factors = upload(&factors, vector.device());

    let n_words = words.size()[0];
    let n_in_rows = n_words - n_words % ROW;
    let mut numbers = Vec::new();
    for piece in words.narrow(0, 0, n_in_rows).split(PIECE, 0) {
        numbers.push((piece.view([-1, ROW]) * &factors).sum_dim_intlist(1, false, Kind::Int64));
    }
    numbers.push(
        words
            .narrow(0, n_in_rows, n_words - n_in_rows)
            .to_kind(Kind::Int64),
    );
    Tensor::cat(&numbers, 0)
}

#[cfg(test)]
mod tests {
    use m2t_common::network::layout::ParameterRole;

    use super::*;

    #[test]
    fn a_condensed_vector_shows_changed_signs_and_swapped_values() {
        let values = Vec::from_iter((1..=3 * ROW + 5).map(|i| i as f32));
        let changes: [fn(&mut [f32]); 4] = [
            |values| values[7] = values[7].next_up(),
            |values| values[3 * ROW as usize + 4] = 0.0,
            |values| values[..4].iter_mut().for_each(|value| *value = -*value),
            |values| values.swap(1, 2),
        ];

        let before = condensed(&Tensor::from_slice(&values));
        assert_eq!(before.size(), [3 + 5]);
        for change in changes {
            let mut changed = values.clone();
            change(&mut changed);
            assert!(!condensed(&Tensor::from_slice(&changed)).equal(&before));
        }
    }

    #[test]
    fn a_hash_shows_the_last_bit() {
        let mut layout = ParameterLayout::default();
        layout.parameter("weight".to_owned(), &[4096], ParameterRole::Linear);
        layout.parameter("bias".to_owned(), &[16], ParameterRole::NormBias);
        let fingerprints = Fingerprints::new(&layout, 0);

        let [before, after] = [1e-9, 1e-9f32.next_up()].map(|last| {
            let contribution = Contribution {
                exchanged: Vec::new(),
                matrix_steps: Vec::new(),
                teacher_statistics: Vec::new(),
                student_statistics: Vec::new(),
                loss: Tensor::from(1f64),
                gradient: Tensor::from_slice(&[&[1.0; 4111][..], &[last]].concat()),
            };
            fingerprints.of(Vec::new(), 0, &contribution).tensors
        });

        let names = fingerprints.names();
        let changed = (0..names.len()).filter(|i| before[*i] != after[*i]);
        assert_eq!(
            Vec::from_iter(changed.map(|i| &names[i])),
            ["the gradient of bias"]
        );
    }
}
