//! Turns on m2t's own kernels for the norms and gradient sums of a GPU, as far as they prove right and faster on it.
//!
//! Nothing here ends a run: libtorch computes whatever the kernels do not, and the log says why. A kernel can still take
//! its process down, so a trainer leaves a mark while it checks them, and its successors keep to libtorch.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use itertools::Itertools;
use m2t_common::Recipe;
use m2t_common::network::ProjectorKind;
use m2t_common::network::Stem;
use m2t_encoder::hardware::Hardware;
use m2t_encoder::state::activations;
use m2t_torch::TorchError;
use m2t_torch::blocks::fused::{self, SumKernels};
use m2t_torch::cuda::{self, Context, CudaError};
use m2t_torch::norm::comparison::Ending;
use m2t_torch::norm::kernels::{Element, NormKernels, Operation};
use m2t_torch::norm::selection::{Criterion, Layer, Verdict, select};

use crate::link::mark::Mark;
use crate::training::arithmetic::RepeatableDevice;

/// The kernels of a process.
#[derive(Default)]
pub struct FusedNorms {
    /// A folder that outlives this process, but not its daemon.
    marks: Option<PathBuf>,
    /// What the last check was for; `None` if the kernels are off.
    checked: Option<Wish>,
    kernels: Option<&'static NormKernels>,
    /// The operations that use them.
    pub used: Vec<Operation>,
    /// These, and those that are only slower.
    right: Vec<Operation>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Wish {
    element: Element,
    criterion: Criterion,
    has_narrow_sums: bool,
}

impl FusedNorms {
    pub fn with_marks_in(folder: &Path) -> Self {
        Self {
            marks: Some(folder.to_owned()),
            ..Self::default()
        }
    }

    /// Sets up the arithmetic that the recipe asks for.
    pub fn configure(&mut self, hardware: &Hardware, recipe: &Recipe) -> Result<(), TorchError> {
        m2t_torch::set_threads(recipe.training.threads_per_device);
        cuda::configure(&recipe.run)?;
        match hardware {
            Hardware::Cpu => Ok(()),
            Hardware::Gpu(backend) => Ok(self.settle(&backend.context, recipe)?),
        }
    }

    /// Checks the kernels unless that is done. Fails only if the GPU does.
    pub fn settle(&mut self, context: &Context, recipe: &Recipe) -> Result<(), CudaError> {
        let wish = Wish::of(recipe);
        if wish == self.checked {
            return Ok(());
        }

        self.turn_off();
        self.checked = wish;
        let Some(wish) = wish else {
            return Ok(());
        };

        let mark = self.mark("checking-kernels", context);
        if mark.is_set() {
            tell_unused("an earlier trainer of this GPU ended while it checked them");
            return Ok(());
        }

        mark.set();
        self.check(context, wish, recipe)?;
        if wish.has_narrow_sums {
            check_sums(context)?;
        }
        mark.clear();
        Ok(())
    }

    pub(super) fn mark(&self, work: &str, context: &Context) -> Mark {
        let name = format!("{work}-{}", context.gpu.uuid);
        Mark(self.marks.as_ref().map(|folder| folder.join(name)))
    }

    /// `device` is that of the process.
    pub fn repeatable(&self, device: tch::Device) -> RepeatableDevice {
        RepeatableDevice {
            device,
            kernels: self.kernels,
            right: self.right.clone(),
            used: self.used.clone(),
        }
    }

    fn check(&mut self, context: &Context, wish: Wish, recipe: &Recipe) -> Result<(), CudaError> {
        let kernels = match NormKernels::load(context, wish.element) {
            Ok(kernels) => kernels,
            Err(error) => {
                tell_unused(error);
                return Ok(());
            }
        };
        self.kernels = Some(kernels);

        let layers = typical_layers(recipe);
        let widths = widths(recipe);
        let selected =
            cuda::catch_failure(|| tch::with_grad(|| select(kernels, &layers, &widths, wish.criterion)));
        match selected.unwrap_or_else(|error| Err(error.into())) {
            Ok(verdicts) => self.accept(&verdicts),
            Err(error) => {
                self.turn_off();
                require_working(context)?;
                tell_unused(match error {
                    TorchError::Cuda(CudaError::OutOfMemory) => "their check ran out of memory".to_owned(),
                    error => error.to_string(),
                });
            }
        }
        Ok(())
    }

    fn accept(&mut self, verdicts: &[(Operation, Verdict)]) {
        let (used, unused): (Vec<_>, Vec<_>) = verdicts.iter().partition(|(_, verdict)| verdict.is_used());

        if !used.is_empty() {
            tracing::info!("fused norms are used for: {}", list(&used));
        }
        if !unused.is_empty() {
            tracing::warn!(
                "fused norms are not used, and libtorch computes instead, for: {}",
                list(&unused)
            );
        }

        self.used = used.into_iter().map(|(operation, _)| operation).collect();

        let right = verdicts
            .iter()
            .filter(|(_, verdict)| !matches!(verdict, Verdict::Differs(_)));
        self.right = right.map(|(operation, _)| *operation).collect();
    }

    fn turn_off(&mut self) {
        if let Some(kernels) = self.kernels.take() {
            kernels.use_for(&[]);
        }
        fused::set_in_use(None);
        self.used.clear();
        self.right.clear();
    }
}

impl Wish {
    fn of(recipe: &Recipe) -> Option<Self> {
        let element = Element::of(activations(recipe)).filter(|_| recipe.run.fused_norms)?;
        let criterion = match recipe.run.deterministic {
            true => Criterion::Right,
            false => Criterion::RightAndFaster,
        };
        Some(Self {
            element,
            criterion,
            has_narrow_sums: recipe.reduction_on_gpus().is_narrow(),
        })
    }
}

/// One pass always beats libtorch's several, so these kernels are not timed.
fn check_sums(context: &Context) -> Result<(), CudaError> {
    let checked = || {
        let kernels = SumKernels::load(context)?;
        anyhow::ensure!(kernels.are_right()?, "their result differs from libtorch's");
        Ok(kernels)
    };

    match cuda::catch_failure(checked).unwrap_or_else(|error| Err(error.into())) {
        Ok(kernels) => fused::set_in_use(Some(kernels)),
        Err(error) => {
            require_working(context)?;
            tracing::warn!("fused gradient sums are not used, and libtorch computes instead: {error}");
        }
    }
    Ok(())
}

/// Returns layers of the first stage, of the last stage and of the heads, for the images of one rank.
fn typical_layers(recipe: &Recipe) -> [Layer; 3] {
    let model = &recipe.model;
    let training = &recipe.training;
    let n_images = i64::from(training.batch_per_rank());
    let first_side = training
        .pixels
        .div_ceil(if model.stem == Stem::Imagenet { 4 } else { 1 });

    let layer = |n_channels, side: u32, ending| Layer {
        shape: vec![n_images, n_channels, side.into(), side.into()],
        ending,
    };
    [
        layer(model.channels.into(), first_side, Ending::Relu),
        layer(model.feature_width(), first_side.div_ceil(8), Ending::AddRelu),
        layer(model.hidden_dim.into(), 1, Ending::Relu),
    ]
}

/// Returns the numbers of channels that the norms of the network have.
fn widths(recipe: &Recipe) -> BTreeSet<i64> {
    // A device may get its backbone only from its group.
    let model = &recipe.model;
    let mut widths = BTreeSet::from([model.hidden_dim.into()]);
    widths.extend((model.projector_kind == ProjectorKind::Simclr).then_some(i64::from(model.low_dim)));
    widths.extend(recipe.has_patch_loss().then_some(model.feature_width()));
    if let Some(backbone) = &model.backbone {
        widths.extend(backbone.norm_widths.iter().copied().map(i64::from));
    } else if let Some(network) = m2t_common::network::Network::built_in(model) {
        widths.extend(network.layout.norms.iter().map(|norm| norm.channels));
    }
    widths
}

/// Fails if the GPU has an error that lasts, as after an access to wrong memory.
pub(super) fn require_working(context: &Context) -> Result<(), CudaError> {
    cuda::catch_failure(|| tch::Cuda::synchronize(context.gpu.number.into()))?;
    context.memory().map(drop)
}

fn list(verdicts: &[(Operation, Verdict)]) -> String {
    verdicts
        .iter()
        .map(|(operation, verdict)| format!("{operation} ({verdict})"))
        .join(", ")
}

fn tell_unused(why: impl std::fmt::Display) {
    tracing::warn!("fused norms are not used, and libtorch computes instead: {why}");
}
