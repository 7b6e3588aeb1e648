//! Opens the encoder of a run, a checkpoint, an export or a pretrained model.

use std::path::Path;

use anyhow::{Context, ensure};
use m2t_common::protocol::manifest::Manifest;
use m2t_common::recipe::{CpuKernels, Distillation, EncoderKind};
use m2t_common::{Rank, Recipe};
use m2t_data::loader::CenterCrop;
use m2t_program::log::warn_user;
use m2t_run_files::quality::best_folder;
use m2t_weights::checkpoint::{Part, find_part};
use m2t_weights::health::{self, Defect, OpenedCheckpoint};
use m2t_weights::import::pretrained::{self, ModelView};
use m2t_weights::import::teacher;
use m2t_weights::snapshot::Snapshot;
use m2t_weights::state_spec::{NoBackbone, StateSpec};
use m2t_weights::tensor_table::take_encoder;
use tch::{Device, Kind};

use super::encoder::Encoder;
use super::frozen::FrozenEncoder;
use crate::model::encoder::kernels_on;
use crate::model::norm::Statistics;
use crate::state::{self, State};

/// Which encoder of a source is wanted. The default is a run's result, on the CPU.
#[derive(Clone, Copy, Debug)]
pub struct Choice {
    /// Whether a run stands for its best checkpoint, and not for its newest.
    pub best: bool,
    /// `None` for the pixels themselves. A random encoder must then be [calibrated](Encoder::calibrate).
    pub side: Option<EncoderKind>,
    pub has_projector: bool,
    /// Whether a run whose encoder has failed is refused. Commands that only measure it take any.
    pub must_be_healthy: bool,
    pub pixels: Option<u32>,
    /// That decode. By default those of the run's devices, or for a model all cores.
    pub threads: Option<u32>,
    pub device: Device,
    pub kernels: CpuKernels,
}

pub struct Opened {
    pub encoder: Encoder,
    /// What the encoder's view follows from.
    pub view: ModelView,
    pub origin: Origin,
    /// `None` for a healthy encoder.
    pub defect: Option<Defect>,
}

pub enum Origin {
    Checkpoint(Box<Manifest>),
    /// `arch` is such as `resnet50`, or `vit`. `blake3` is the digest of the file.
    Model {
        arch: String,
        blake3: String,
    },
}

impl Default for Choice {
    fn default() -> Self {
        Self {
            best: false,
            side: Some(EncoderKind::Teacher),
            has_projector: false,
            must_be_healthy: false,
            pixels: None,
            threads: None,
            device: Device::Cpu,
            kernels: CpuKernels::M2t2,
        }
    }
}

impl Encoder {
    /// Opens whatever the command line names. Warns of an encoder that is not healthy, and of what m2t assumes of a model.
    pub fn open(source: &Path, choice: Choice) -> anyhow::Result<Opened> {
        if pretrained::is_model(source)? {
            return Self::open_model(source, choice);
        }

        let opened = Self::open_run(source, choice)?;
        if let Some(defect) = &opened.defect {
            warn_user(&defect.warning(source));
        }
        Ok(opened)
    }

    /// Opens a run or a checkpoint, without a warning. With per-rank statistics the encoder has those of rank 0, as in every evaluation.
    pub fn open_run(run: &Path, choice: Choice) -> anyhow::Result<Opened> {
        let best = choice.best.then(|| best_folder(run)).transpose()?;
        let side = choice.side.unwrap_or(EncoderKind::Random);
        let folder = find_part(best.as_deref().unwrap_or(run), Part::of(side));
        let OpenedCheckpoint {
            manifest,
            snapshot,
            defect,
        } = health::open(&folder, side, Part::of(side))?;
        if let Some(defect) = defect.as_ref().filter(|_| choice.must_be_healthy) {
            defect.refuse_as_result(run, &folder)?;
        }

        let recipe = &manifest.recipe;
        let shown = folder.display();
        ensure!(
            recipe.training.linear.is_none() || choice.side.is_none(),
            "{shown} has a linear head and no encoder; give the run whose encoder it evaluates"
        );
        let network = of_snapshot(recipe, snapshot, choice).with_context(|| shown.to_string())?;

        let view = ModelView::of(recipe);
        let threads = recipe.training.threads_per_device;
        let origin = Origin::Checkpoint(Box::new(manifest));
        Ok(Opened {
            // The pixels and a random encoder use none of the weights.
            defect: defect.filter(|_| side != EncoderKind::Random),
            ..Opened::new(network, view, origin, choice, threads)
        })
    }

    fn open_model(path: &Path, choice: Choice) -> anyhow::Result<Opened> {
        let shown = path.display();
        ensure!(
            !choice.best && matches!(choice.side, None | Some(EncoderKind::Teacher)),
            "{shown} holds one encoder; leave out --best and --side, or give a run"
        );
        ensure!(
            !choice.has_projector,
            "{shown} is read without a projector; leave out --projector, or give a run"
        );

        let model = pretrained::read(path)?;
        let arch = model.arch();
        let mut network = None;
        if choice.side.is_some() {
            let pixels = choice.pixels.unwrap_or(model.view.pixels);
            model
                .network
                .model
                .admit_option(Some(pixels))
                .map_err(anyhow::Error::msg)?;
            network = Some(FrozenEncoder::load(
                &model,
                kernels_on(choice.device, choice.kernels),
                (Kind::Float, choice.device),
            )?);
        }

        model
            .origin
            .warnings
            .iter()
            .for_each(|warning| warn_user(warning));

        let pixels = model.view.pixels;
        if choice.pixels.is_none() && !model.origin.states_pixels {
            warn_user(&format!(
                "{shown} does not state its image size, so m2t assumes {pixels} pixels; --pixels gives another"
            ));
        }

        if choice.pixels.is_none()
            && let Some(trained) = model.origin.trained_pixels.filter(|trained| *trained != pixels)
        {
            warn_user(&format!(
                "{shown} is used at its source's {pixels} pixels, but its run trained and was evaluated at {trained}; \
                 hint: --pixels {trained} gives the run's features, and --pixels {pixels} confirms this size"
            ));
        }

        let origin = Origin::Model {
            arch,
            blake3: model.origin.blake3,
        };
        Ok(Opened {
            defect: model.origin.defect,
            ..Opened::new(network, model.view, origin, choice, m2t_system::n_cores())
        })
    }

    /// Opens the run's copy of a teacher that is a network, to compute on `device` in the type of the run's state.
    pub(super) fn open_teacher(
        run: &Recipe,
        distill: &Distillation,
        folder: &Path,
        device: Device,
    ) -> anyhow::Result<Self> {
        let model = teacher::read(folder, distill)?;
        let kernels = kernels_on(device, run.training.cpu_kernels);
        Ok(Self {
            frozen: Some(FrozenEncoder::load(&model, kernels, (state::kind(run), device))?),
            view: CenterCrop {
                pixels: distill.pixels,
                framing: distill.framing().context("the teacher is a file of features")?,
                normalization: model.view.crop(1).normalization,
                ..CenterCrop::of(run)
            },
        })
    }

    /// Returns the encoder with which a run of `recipe` begins without weights. It must be [calibrated](Self::calibrate).
    pub fn random(recipe: &Recipe) -> Result<Self, NoBackbone> {
        let state = State::initial(recipe, &StateSpec::of(recipe, None)?, &[Rank(0)], Device::Cpu);
        let statistics = state.statistics.for_rank(Rank(0));
        Ok(Self::of_state(recipe, &state, EncoderKind::Random, statistics))
    }
}

impl Opened {
    fn new(
        frozen: Option<FrozenEncoder>,
        mut view: ModelView,
        origin: Origin,
        choice: Choice,
        usual_threads: u32,
    ) -> Self {
        view.pixels = choice.pixels.unwrap_or(view.pixels);
        let encoder = Encoder {
            frozen,
            view: view.crop(choice.threads.unwrap_or(usual_threads)),
        };
        Self {
            encoder,
            view,
            origin,
            defect: None,
        }
    }
}

fn of_snapshot(recipe: &Recipe, snapshot: Snapshot, choice: Choice) -> anyhow::Result<Option<FrozenEncoder>> {
    let Some(side) = choice.side else { return Ok(None) };
    recipe
        .model
        .admit_option(choice.pixels)
        .map_err(anyhow::Error::msg)?;

    let spec = StateSpec::of_snapshot(recipe, &snapshot)?;
    let kind = state::kind(recipe);
    let mut frozen = if side == EncoderKind::Random {
        ensure!(
            recipe.model.module().is_none(),
            "m2t does not know how a backbone is initialised; save the module with random weights, and give that file"
        );
        let state = State::initial(recipe, &spec, &[Rank(0)], Device::Cpu);
        FrozenEncoder::of(recipe, &state, side, state.statistics.for_rank(Rank(0)))
    } else {
        let network = spec.network.as_ref().expect("only a linear head has no encoder");
        let extent = if choice.has_projector {
            spec.teacher
        } else {
            spec.encoder
        };
        let tensors = take_encoder(snapshot, recipe, &spec, side, choice.has_projector)?;
        let tensors = tensors.into_iter().map(|(_, tensor)| Ok(tensor));
        let statistics = Statistics::new(&spec.layout, extent, (kind, Device::Cpu));
        FrozenEncoder::of_tensors(network, choice.kernels, tensors, statistics)?
    };

    if choice.has_projector {
        frozen.add_projector(recipe);
    }
    Ok(Some(frozen.cast(kind, kind, choice.device)))
}
