//! Opens the encoder of a run, a checkpoint, an export or a pretrained model.

use std::path::Path;

use anyhow::{Context, ensure};
use m2t_common::protocol::manifest::Manifest;
use m2t_common::recipe::{CpuKernels, Distillation, EncoderKind};
use m2t_common::{Rank, Recipe};
use m2t_data::loader::CenterCrop;
use m2t_program::log::warn_user;
use m2t_run_files::quality::best_folder;
use m2t_weights::import::frozen::{self, FrozenNetwork, ModelView};
use m2t_weights::import::teacher;
use m2t_weights::snapshot::Snapshot;
use tch::{Device, Kind};

use super::convnet::FrozenConvnet;
use super::encoder::{Encoder, FixedNetwork};
use super::vit::FrozenVit;
use crate::model::encoder::kernels_on;
use crate::state::{self, State, checkpoint};

/// Which encoder of a source is wanted. The default is a run's result, as the run computes it, on the CPU.
#[derive(Clone, Copy, Debug)]
pub struct Choice {
    /// Whether a run stands for its best checkpoint, and not for its newest.
    pub best: bool,
    /// `None` for the pixels themselves. A random encoder must then be [calibrated](Encoder::calibrate).
    pub side: Option<EncoderKind>,
    pub has_projector: bool,
    pub pixels: Option<u32>,
    /// That decode. By default those of the run's devices, or for a model all cores.
    pub threads: Option<u32>,
    pub device: Device,
}

pub struct Opened {
    pub encoder: Encoder,
    /// What the encoder's view follows from.
    pub view: ModelView,
    pub origin: Origin,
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
            pixels: None,
            threads: None,
            device: Device::Cpu,
        }
    }
}

impl Encoder {
    /// Opens whatever the command line names. Tells the user the warnings about a model.
    pub fn open(source: &Path, choice: Choice) -> anyhow::Result<Opened> {
        match frozen::is_model(source) {
            true => Self::open_model(source, choice),
            false => Self::open_run(source, choice),
        }
    }

    /// Opens a run or a checkpoint. With per-rank statistics the encoder has those of rank 0, as in every evaluation.
    pub fn open_run(run: &Path, choice: Choice) -> anyhow::Result<Opened> {
        let best = choice.best.then(|| best_folder(run)).transpose()?;
        let folder = checkpoint::find(best.as_deref().unwrap_or(run));
        let (manifest, snapshot) = checkpoint::read(&folder)?;

        let recipe = &manifest.recipe;
        let shown = folder.display();
        ensure!(
            recipe.training.linear.is_none() || choice.side.is_none(),
            "{shown} has a linear head and no encoder; give the run whose encoder it evaluates"
        );
        let network =
            convnet(recipe, &snapshot, choice, state::kind(recipe)).with_context(|| shown.to_string())?;

        let view = ModelView::of(recipe);
        let threads = recipe.training.threads_per_device;
        Ok(Opened::new(
            network,
            view,
            Origin::Checkpoint(Box::new(manifest)),
            choice,
            threads,
        ))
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

        let model = frozen::read(path, state::STATES)?;
        let arch = match &model.network {
            FrozenNetwork::Convnet(recipe, _) => recipe.model.arch.to_string(),
            FrozenNetwork::Vit(vit) => {
                let admitted = vit
                    .backbone
                    .summary
                    .admit_option(choice.pixels.unwrap_or(model.view.pixels));
                admitted.map_err(anyhow::Error::msg)?;
                "vit".to_owned()
            }
        };
        let network = of_model(model.network, choice, Kind::Float, CpuKernels::Libtorch)?;

        model.warnings.iter().for_each(|warning| warn_user(warning));
        if choice.pixels.is_none() && !model.states_pixels {
            let pixels = model.view.pixels;
            warn_user(&format!(
                "{shown} does not state its image size, so m2t assumes {pixels} pixels; --pixels gives another"
            ));
        }

        let origin = Origin::Model {
            arch,
            blake3: model.blake3,
        };
        Ok(Opened::new(
            network,
            model.view,
            origin,
            choice,
            m2t_system::n_cores(),
        ))
    }

    /// Opens the run's copy of a teacher that is a network, to compute on `device` in the type of the run's state.
    pub(super) fn open_teacher(
        run: &Recipe,
        distill: &Distillation,
        folder: &Path,
        device: Device,
    ) -> anyhow::Result<Self> {
        let kind = state::kind(run);
        let (network, own) = teacher::read(folder, distill, state::STATES)?;
        Ok(Self {
            network: of_model(
                network,
                Choice {
                    device,
                    ..Choice::default()
                },
                kind,
                kernels_on(device, run.training.cpu_kernels),
            )?,
            view: CenterCrop {
                pixels: distill.pixels,
                framing: distill.framing().context("the teacher is a file of features")?,
                normalization: own.crop(1).normalization,
                ..CenterCrop::of(run)
            },
        })
    }

    /// Returns the encoder with which a run of `recipe` begins without weights. It must be [calibrated](Self::calibrate).
    pub fn random(recipe: &Recipe) -> Self {
        let state = State::initial(recipe, &[Rank(0)], Device::Cpu);
        Self::of_state(
            recipe,
            &state,
            EncoderKind::Random,
            state.statistics.for_rank(Rank(0)),
        )
    }
}

impl Opened {
    fn new(
        network: FixedNetwork,
        mut view: ModelView,
        origin: Origin,
        choice: Choice,
        usual_threads: u32,
    ) -> Self {
        view.pixels = choice.pixels.unwrap_or(view.pixels);
        let encoder = Encoder {
            network,
            view: view.crop(choice.threads.unwrap_or(usual_threads)),
        };
        Self {
            encoder,
            view,
            origin,
        }
    }
}

fn of_model(
    network: FrozenNetwork,
    choice: Choice,
    kind: Kind,
    kernels: CpuKernels,
) -> anyhow::Result<FixedNetwork> {
    match network {
        FrozenNetwork::Convnet(mut recipe, snapshot) => {
            recipe.training.cpu_kernels = kernels;
            convnet(&recipe, &snapshot, choice, kind)
        }
        FrozenNetwork::Vit(_) if choice.side.is_none() => Ok(FixedNetwork::Pixels),
        FrozenNetwork::Vit(vit) => Ok(FixedNetwork::Vit(Box::new(FrozenVit::load(
            vit,
            kernels,
            kind,
            choice.device,
        )?))),
    }
}

fn convnet(recipe: &Recipe, snapshot: &Snapshot, choice: Choice, kind: Kind) -> anyhow::Result<FixedNetwork> {
    recipe
        .model
        .admit_option(choice.pixels.filter(|_| choice.side.is_some()))
        .map_err(anyhow::Error::msg)?;
    ensure!(
        recipe.model.summary().is_none_or(|own| own.stride.is_some())
            || choice.side != Some(EncoderKind::Random),
        "m2t does not know how a backbone is initialised; save the module with random weights, and give that file"
    );

    let (side, state) = match choice.side {
        None => return Ok(FixedNetwork::Pixels),
        Some(side @ EncoderKind::Random) => (side, State::initial(recipe, &[Rank(0)], Device::Cpu)),
        Some(side) => (side, State::restored(recipe, snapshot)?),
    };
    let mut convnet = FrozenConvnet::of(recipe, &state, side, state.statistics.for_rank(Rank(0)));
    convnet.projected = choice.has_projector.then_some(recipe.model.low_dim.into());
    Ok(FixedNetwork::Convnet(Box::new(convnet.cast(
        kind,
        kind,
        choice.device,
    ))))
}
