//! Turns on the kernels that make views on a GPU, if they prove to give the loader's bits there.
//!
//! Nothing here ends a run: without the kernels the loader makes the same views, and the log says why.

use std::sync::Arc;

use m2t_common::Recipe;
use m2t_encoder::state::activations;
use m2t_torch::cuda::{self, Context, CudaError};
use m2t_torch::norm::kernels::Element;
use m2t_torch::views::ViewKernels;

use super::fused_norms::{FusedNorms, require_working};
use crate::training::resident::GpuViews;
use crate::training::resident::views::are_like_the_loaders;

/// The kernels of a process, with their images.
#[derive(Default)]
pub struct CheckedViews {
    /// What the last check was for.
    checked: Option<Element>,
    pub used: Option<Arc<GpuViews>>,
}

impl CheckedViews {
    /// Checks the kernels unless that is done. Fails only if the GPU does. `norms` keeps the marks of checks.
    pub fn settle(
        &mut self,
        context: &Context,
        recipe: &Recipe,
        norms: &FusedNorms,
    ) -> Result<(), CudaError> {
        // A step in float64 widens views of float32.
        let element = Element::of(activations(recipe)).unwrap_or(Element::Float32);
        if self.checked == Some(element) {
            return Ok(());
        }

        self.checked = Some(element);
        self.used = None;
        let mark = norms.mark("checking-views", context);
        if mark.is_set() {
            tell_unused("an earlier trainer of this GPU ended while it checked them");
            return Ok(());
        }
        mark.set();

        let checked = || {
            let kernels = ViewKernels::load(context, element)?;
            anyhow::ensure!(
                are_like_the_loaders(&kernels)?,
                "their views differ from the loader's"
            );
            Ok(kernels)
        };
        match cuda::catch_failure(checked).unwrap_or_else(|error| Err(error.into())) {
            Ok(kernels) => self.used = Some(Arc::new(GpuViews::new(kernels, context.memory()?.total))),
            Err(error) => {
                require_working(context)?;
                tell_unused(error);
            }
        }
        mark.clear();
        Ok(())
    }
}

fn tell_unused(why: impl std::fmt::Display) {
    tracing::warn!("the GPU's kernels for views are not used, and the loader makes the views instead: {why}");
}
