//! Hashes of what a device reads and computes for a slice, by which devices compare their results.

use std::collections::BTreeMap;

use m2t_common::protocol::verification::Fingerprint;
use m2t_torch::collective::{Collective, ReduceOp};
use m2t_torch::stream::download;
use m2t_torch::{TorchError, bytes_of};
use m2t_weights::layout::ParameterLayout;
use tch::Tensor;

use crate::state::{RunningStatistics, State, StatisticsSet};
use crate::training::step::Contribution;

/// Takes the fingerprints of one network.
#[derive(Debug)]
pub struct Fingerprints {
    /// In the order in which they are computed.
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
        self.parts.iter().map(|part| part.name.clone()).collect()
    }

    /// Returns the fingerprint of a slice, from the hashes of its `files` and `views` and from its results.
    pub fn of(&self, files: Vec<i64>, views: i64, contribution: &Contribution) -> Fingerprint {
        let teacher = Vec::from_iter(contribution.teacher_statistics.iter().map(download));
        let student = Vec::from_iter(contribution.student_statistics.iter().map(download));
        let loss = [download(&contribution.loss.view([1]))];
        let gradient = [download(&contribution.gradient)];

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
            tensors.push(hash(&Vec::from_iter(pieces)));
        }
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
        let width = n_files + 1 + self.parts.len();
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
    let mut vectors = vec![&state.student.flat, &state.teacher.flat];
    vectors.extend(state.buffers.iter().map(|(_, buffer)| buffer));
    vectors.extend(&state.loss_scale);

    if let RunningStatistics::Shared(StatisticsSet { student, teacher }) = &state.statistics {
        vectors.extend([&student.mean, &student.var, &teacher.mean, &teacher.var]);
    }
    hash(vectors)
}

pub fn hash<'a>(tensors: impl IntoIterator<Item = &'a Tensor>) -> i64 {
    let mut hasher = blake3::Hasher::new();
    for tensor in tensors {
        hasher.update(&bytes_of(tensor));
    }
    i64::from_le_bytes(hasher.finalize().as_bytes().as_chunks().0[0])
}

#[cfg(test)]
mod tests {
    use m2t_weights::layout::ParameterRole;

    use super::*;

    #[test]
    fn a_hash_shows_the_last_bit() {
        let mut layout = ParameterLayout::default();
        layout.parameter("weight".to_owned(), &[4096], ParameterRole::Linear);
        layout.parameter("bias".to_owned(), &[16], ParameterRole::NormBias);
        let fingerprints = Fingerprints::new(&layout, 0);

        let [before, after] = [1e-9, 1e-9f32.next_up()].map(|last| {
            let contribution = Contribution {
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
