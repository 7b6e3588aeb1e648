//! Numerical settings of libtorch on a GPU.

use m2t_common::recipe::RunConfig;

use crate::TorchError;
use crate::shim::{checked, m2t_arithmetic, m2t_tf32_products};

/// Lets cuDNN search for its fastest algorithms and use TF32, as far as the run allows it.
pub fn configure(run: &RunConfig) -> Result<(), TorchError> {
    set_flags(run.deterministic.into(), run.uses_tf32().into())
}

/// Keeps to deterministic algorithms, like `torch.use_deterministic_algorithms(True)`, on the same units of the GPU as the run.
pub fn configure_repeatable(run: &RunConfig) -> Result<(), TorchError> {
    set_flags(1, run.uses_tf32().into())
}

/// Keeps to deterministic algorithms in float32, for commands whose results should be those of a CPU up to rounding.
pub fn configure_exact() -> Result<(), TorchError> {
    set_flags(1, 0)
}

fn set_flags(deterministic: u8, tf32: u8) -> Result<(), TorchError> {
    // SAFETY: the shim only sets flags of libtorch. No memory is shared.
    checked(unsafe { m2t_arithmetic(deterministic, tf32) })
}

/// Lets products of matrices use TF32 during `work`, on all threads. If that panics, [`configure`] forbids it again.
pub fn with_tf32_products<T>(work: impl FnOnce() -> T) -> Result<T, TorchError> {
    // SAFETY: as in `set_flags`.
    let allow = |tf32| checked(unsafe { m2t_tf32_products(tf32) });
    allow(1)?;
    let result = work();
    allow(0).map(|()| result)
}

#[cfg(test)]
mod tests {
    use m2t_common::recipe::resolve::{RecipeSource, resolve};

    use super::*;

    #[test]
    fn libtorch_takes_to_it_and_says_so() {
        // The shim reads the flags back and fails if one did not take effect.
        for set in [
            "run.deterministic=true",
            "run.deterministic=false",
            "run.tf32=false",
        ] {
            let recipe = resolve(RecipeSource::Preset("8x_v100_100e"), &[set.to_owned()], None);
            configure(&recipe.unwrap().run).unwrap();
        }
    }
}
