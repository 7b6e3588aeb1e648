//! The head of a linear evaluation as a classifier after its encoder, for `m2t export`, `m2t predict` and further tests.
//!
//! Outside training its normalisation is affine, so the head is a single linear layer.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use m2t_common::Rank;
use m2t_common::protocol::manifest::Manifest;
use m2t_common::quality::evaluation::EvaluationLine;
use m2t_common::recipe::{EncoderKind, LinearHead};
use m2t_data::{Index, listing, run_lists};
use m2t_encoder::model::linear_heads::LinearHeads;
use m2t_encoder::model::to_vec;
use m2t_encoder::state::State;
use m2t_run_files::{Warnings, checkpoints, evaluations, linear, trained_data};
use m2t_weights::checkpoint;
use m2t_weights::export::{ExportEncoder, Head};
use tch::{Device, Kind, Tensor};

pub(super) struct TrainedHead {
    /// [classes, inputs] and `[classes]`, in the order of the classes of `train`.
    pub(super) layer: [Tensor; 2],
    /// The names and classes of its training images.
    pub(super) train: Index,
    /// Of the head's checkpoint.
    pub(super) manifest: Manifest,
    /// The head's accuracy, if that step was evaluated.
    pub(super) accuracy: Option<EvaluationLine>,
    /// The checkpoint of its encoder.
    pub(super) encoder: PathBuf,
    pub(super) side: ExportEncoder,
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
            recipe.inputs.encoder.display()
        );

        let data = trained_data(run).with_context(|| format!("{shown} has no trained head yet"))?;
        let train = listing::index(&run.join(run_lists::listing_name(&data)))?;
        ensure!(
            train.n_classes() == linear.classes,
            "the data listing in {shown} has other classes than the head; restore it from a copy of the run"
        );

        let lines = evaluations(run, &mut Warnings::default()).unwrap_or_default();
        let accuracy = lines.into_iter().find(|line| line.step == manifest.step);
        let choice = accuracy
            .as_ref()
            .and_then(|line| line.test.as_ref()?.choice.as_ref());
        let number = choice.map_or(0, |choice| choice.head as usize);
        ensure!(
            !linear.is_grid() || (choice.is_some() && number < linear.heads().count()),
            "{shown} has chosen no head at step {}; repeat its command to finish it",
            manifest.step
        );

        let layer = as_one_layer(&linear, number, &manifest, &State::restored(recipe, &snapshot)?);
        ensure!(
            layer
                .iter()
                .all(|values| values.isfinite().all().int64_value(&[]) == 1),
            "the head in {shown} has diverged; its weights are not finite; hint: evaluate again with a lower learning rate"
        );
        Ok(Some(Self {
            layer,
            train,
            manifest,
            accuracy,
            encoder,
            side,
        }))
    }

    pub(super) fn pixels(&self) -> u32 {
        self.manifest.recipe.training.pixels
    }

    /// Returns the classifier whose output i is the label i.
    pub(super) fn head(&self) -> Head {
        let [weight, bias] = self.layer.each_ref().map(|values| to_vec(&values.flatten(0, -1)));
        let expectation = match &self.accuracy {
            Some(line) => linear::accuracy(line),
            None => format!("its accuracy at step {} was not measured", self.manifest.step),
        };
        Head::of_classes(&self.train.class_list(), &weight, &bias, expectation)
    }
}

/// Returns the weight and the bias of the head with this `number`, from the logits of zero and of the unit vectors.
fn as_one_layer(linear: &LinearHead, number: usize, manifest: &Manifest, state: &State) -> [Tensor; 2] {
    let double = |tensor: &Tensor| tensor.detach().to_kind(Kind::Double);
    let weights = Vec::from_iter(state.student.views.iter().map(double));
    let statistics = &state.statistics.for_rank(Rank(0)).student.map(double);
    let heads = LinearHeads::of(&manifest.recipe, linear);
    let logits = |features: &Tensor| heads.logits(features, &weights, statistics).swap_remove(number);

    let width = |has_patches: bool| manifest.recipe.model.feature_width() * (1 + i64::from(has_patches));
    let own = linear.heads().nth(number).is_some_and(|head| head.has_patches);
    let unit_vectors = Tensor::eye_m(width(own), width(linear.patches), (Kind::Double, Device::Cpu));
    let bias = logits(&unit_vectors.narrow(0, 0, 1).zeros_like()).get(0); // [classes]
    let weight = (logits(&unit_vectors) - &bias).tr(); // [classes, inputs]
    [weight, bias].map(|tensor| tensor.to_kind(Kind::Float).contiguous())
}
