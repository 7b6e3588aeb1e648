//! Estimates of the memory and disk space that a recipe needs, accurate to about 50 %, for warnings.

use m2t_common::Recipe;

/// Memory for the backward pass of one view, relative to the outputs of the encoder's convolutions. Measured
/// with a ResNet-50: 105 MB per image in float32, 52 MB in bfloat16.
const KEPT: f64 = 2.4;
/// Beyond the state, in vectors of the student's size: gradients, integer sums, and the copy for a checkpoint.
const STUDENT_COPIES: f64 = 5.0;
/// The program, libtorch and its thread pools, in bytes.
const PROGRAM: f64 = 400e6;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Estimate {
    /// Bytes of memory of a device that hosts one rank.
    pub(super) memory: u64,
    /// Bytes of a checkpoint.
    pub(super) checkpoint: u64,
}

impl Estimate {
    pub(super) fn of(recipe: &Recipe) -> Self {
        let training = &recipe.training;
        let images = recipe.method().n_views_at_once() * f64::from(training.batch_per_rank);
        let per_image = recipe.model.n_activations(training.pixels) * training.dtype.activation_bytes();
        let activations = images * per_image * KEPT;

        let checkpoint = recipe.most_state_bytes();
        let student = recipe.n_parameters() as f64 * training.dtype.parameter_bytes();
        let state = checkpoint as f64 + STUDENT_COPIES * student;

        Self {
            memory: (PROGRAM + state + activations) as u64,
            checkpoint,
        }
    }
}

#[cfg(test)]
mod tests {
    use m2t_common::recipe::load;

    use super::*;

    fn estimate(sets: &[&str]) -> Estimate {
        let sets: Vec<String> = sets.iter().map(|&set| set.to_owned()).collect();
        let nothing = |_: &std::path::Path| unreachable!("a preset needs no file");
        Estimate::of(&load("8x_v100_100e", &sets, None, nothing).unwrap().recipe)
    }

    #[test]
    fn the_published_networks_have_the_published_parameters() {
        let recipe = load("8x_v100_100e", &[], None, |_| unreachable!("a preset"))
            .unwrap()
            .recipe;
        assert_eq!(recipe.n_parameters(), 35_067_456);

        // A checkpoint holds student, momentum and teacher in float32.
        let checkpoint = 4.0 * (2.0 * 35.07e6 + 32.96e6);
        assert!((estimate(&[]).checkpoint as f64 / checkpoint - 1.0).abs() < 0.01);
    }

    #[test]
    fn memory_is_what_was_measured_and_at_most_half_more() {
        // Peak memory of `m2t-trainer measure` for a ResNet-50. It takes no snapshot and loads no data.
        for (batch, dtype, mebibytes) in [(4, "float32", 1355), (8, "float32", 1755), (8, "bfloat16", 1497)] {
            let [batch, dtype] = [format!("batch={}", 8 * batch), format!("dtype={dtype:?}")];
            let measured: u64 = mebibytes << 20;
            let estimated = estimate(&[&batch, &dtype]).memory;
            assert!(
                (measured..measured * 3 / 2).contains(&estimated),
                "{batch} {dtype}: {measured} {estimated}"
            );
        }
    }

    #[test]
    fn memory_follows_batch_and_size() {
        let [whole, half] = [&["batch=1024"], &["batch=512"]].map(|sets| estimate(sets));
        assert!(half.memory < whole.memory && whole.memory < 2 * half.memory);
        assert_eq!(half.checkpoint, whole.checkpoint);
        let small = estimate(&["arch=\"resnet18\"", "pixels=32", "channels=8"]);
        assert!(small.memory < half.memory / 4, "{small:?}");
    }
}
