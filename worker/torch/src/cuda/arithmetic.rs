//! Numerical settings of libtorch on a GPU.

use m2t_common::recipe::RunConfig;

use crate::TorchError;
use crate::shim::{checked, m2t_arithmetic};

/// Lets cuDNN search for its fastest algorithms and use TF32, as far as the run allows it.
pub fn configure(run: &RunConfig) -> Result<(), TorchError> {
    // SAFETY: the shim only sets flags of libtorch. No memory is shared.
    checked(unsafe { m2t_arithmetic(u8::from(run.deterministic), u8::from(run.uses_tf32())) })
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
