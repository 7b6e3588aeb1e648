//! The head of a linear evaluation as a classifier after its encoder, for `m2t export` and `m2t predict`.
//!
//! Outside training its BatchNorm is affine, so the head is a single linear layer.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use m2t_common::Rank;
use m2t_common::network::heads::Classifier;
use m2t_common::protocol::manifest::Manifest;
use m2t_common::recipe::EncoderKind;
use m2t_data::{listing, run_lists};
use m2t_encoder::model::norm::FrozenNorm;
use m2t_encoder::model::{head, to_vec};
use m2t_encoder::state::State;
use m2t_run_files::{Warnings, checkpoints, evaluations, linear, trained_data};
use m2t_weights::checkpoint;
use m2t_weights::export::{ExportEncoder, Head};
use tch::{Device, Kind, Tensor};

pub(super) struct TrainedHead {
    pub(super) head: Head,
    /// The checkpoint of its encoder.
    pub(super) encoder: PathBuf,
    pub(super) side: ExportEncoder,
    pub(super) pixels: u32,
}

impl TrainedHead {
    /// Returns `None` unless `path` is a linear evaluation, or one of its checkpoints.
    pub(super) fn open(path: &Path) -> anyhow::Result<Option<Self>> {
        let run = checkpoints::run_of(path).unwrap_or(path);
        let Some(linear) = m2t_run_files::begun_recipe(run).and_then(|recipe| recipe.training.linear) else {
            return Ok(None);
        };

        let shown = run.display();
        let side = match linear.side {
            EncoderKind::Teacher => ExportEncoder::Teacher,
            EncoderKind::Student => ExportEncoder::Student,
            _ => bail!(
                "{shown} evaluates a random encoder, which is not stored; give the evaluation of a trained one"
            ),
        };

        let (manifest, snapshot) = checkpoint::read(&checkpoints::find(path))?;
        let recipe = &manifest.recipe;
        let encoder = linear::encoder(run, recipe);
        ensure!(
            checkpoints::read_manifest(&encoder).is_ok_and(|own| own.state_digest == linear.digest),
            "{shown} has no copy of its encoder; put that checkpoint back at {}",
            recipe.run.encoder.display()
        );

        let data = trained_data(run).with_context(|| format!("{shown} has no trained head yet"))?;
        let classes = listing::classes(&run.join(run_lists::listing_name(&data)))?;
        let classifier = Classifier::new(&recipe.model, linear.classes);
        let width = recipe.model.feature_width();
        let [weight, bias] = as_one_layer(&classifier, &State::restored(recipe, &snapshot)?, width);
        ensure!(
            bias.len() == classes.len(),
            "the data listing in {shown} has other classes than the head; restore it from a copy of the run"
        );

        ensure!(
            weight.iter().chain(&bias).all(|value| value.is_finite()),
            "the head in {shown} has diverged; its weights are not finite; hint: evaluate again with a lower learning rate"
        );

        let head = Head {
            classes,
            weight,
            bias,
            expectation: expectation(run, &manifest),
        };
        Ok(Some(Self {
            head,
            encoder,
            side,
            pixels: recipe.training.pixels,
        }))
    }
}

/// Returns the weight [classes, `width`] and the bias, from the logits of zero and of the unit vectors.
fn as_one_layer(classifier: &Classifier, state: &State, width: i64) -> [Vec<f32>; 2] {
    let double = |tensor: &Tensor| tensor.detach().to_kind(Kind::Double);
    let weights = Vec::from_iter(state.student.views.iter().map(double));
    let statistics = &state.statistics.for_rank(Rank(0)).student.map(double);
    let logits =
        |features: &Tensor| head::classify(classifier, features, &weights, &mut FrozenNorm { statistics });

    let unit_vectors = Tensor::eye(width, (Kind::Double, Device::Cpu));
    let bias = logits(&unit_vectors.zeros_like()).get(0); // [classes]
    let weight = (logits(&unit_vectors) - &bias).tr(); // [classes, width]
    [weight, bias].map(|tensor| to_vec(&tensor.to_kind(Kind::Float).flatten(0, -1)))
}

fn expectation(run: &Path, manifest: &Manifest) -> String {
    let lines = evaluations(run, &mut Warnings::default()).unwrap_or_default();
    match lines.iter().find(|line| line.step == manifest.step) {
        Some(line) => linear::accuracy(line),
        None => format!("its accuracy at step {} was not measured", manifest.step),
    }
}
