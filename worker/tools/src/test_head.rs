//! Tests the head of a linear evaluation on further sets, without training it again. `m2t eval HEAD --val DIR` runs this.

use std::path::{Path, PathBuf};

use anyhow::Context;
use itertools::Itertools;
use m2t_common::protocol::gpu::GpuName;
use m2t_common::refuse;
use m2t_data::loader::CenterCrop;
use m2t_data::run_lists::BoundData;
use m2t_data::{Cache, Index, Opener, data_paths, held_out};
use m2t_encoder::embedding::Pass;
use m2t_encoder::evaluation::Evaluator;
use m2t_encoder::evaluation::classes::ClassEvaluator;
use m2t_encoder::evaluation::classes::heads::Head;
use m2t_run_files::results::{self, Conditions, ResultRecord, protocol_of_head};
use m2t_run_files::{DataLocation, SEAL, checkpoints, linear};
use m2t_system::n_cores;
use tch::{Kind, Tensor};

use super::data_notes;
use super::encoder_options::EncoderOptions;
use super::trained_head::TrainedHead;

#[derive(clap::Args)]
pub struct TestHeadOptions {
    /// Output folder of a finished linear evaluation
    head: PathBuf,
    /// A test set. May be given several times
    #[arg(long, required = true)]
    val: Vec<PathBuf>,
    /// The head's training images, if they have moved
    #[arg(long)]
    data: Vec<PathBuf>,
    /// Count duplicates of training images, which then need not be there
    #[arg(long)]
    keep_duplicates: bool,
    /// Compute on this GPU instead of the CPU
    #[arg(long)]
    gpu: Option<GpuName>,
}

/// Records the results, and returns a line for each.
pub fn test(options: &TestHeadOptions) -> anyhow::Result<Vec<String>> {
    let folder = &options.head;
    if !folder.join(SEAL).exists() {
        refuse!(
            "the linear evaluation in {} has not finished; repeat its command first",
            folder.display()
        );
    }
    let trained = TrainedHead::open(folder)?.context("it is no linear evaluation")?;
    let mut recipe = trained.manifest.recipe.clone();
    recipe.run.keep_duplicates |= options.keep_duplicates;

    let place = DataLocation::of(folder).map(|location| location.path);
    let train = if recipe.run.keep_duplicates {
        trained.train.clone()
    } else {
        training_images(
            data_paths::join_any(&options.data).or(place.clone()),
            folder,
            &trained,
        )?
    };
    let open = |set: &PathBuf| held_out::test_set(set, &train, &Cache::usual());
    let sets: Vec<Index> = options.val.iter().map(open).try_collect()?;
    sets.iter().for_each(data_notes::tell);

    let choice = EncoderOptions {
        pixels: Some(trained.pixels()),
        threads: Some(n_cores()),
        gpu: options.gpu.clone(),
        ..EncoderOptions::default()
    };
    let mut own = choice.open(&trained.encoder, Some(trained.side.into()), false)?;
    let encoder = &mut own.opened.encoder;
    encoder.widen_to(trained.layer[0].size()[1]);
    let view = CenterCrop {
        threads: encoder.view.threads,
        ..CenterCrop::of(&recipe)
    };

    let [weight, bias] = &trained.layer;
    let logits = &|images: &Tensor| {
        let features = encoder.features(images).to_kind(Kind::Float);
        m2t_encoder::model::linear(&features.to_device(weight.device()), weight, Some(bias))
    };
    let evaluator = Evaluator::from(ClassEvaluator::of_head(&recipe.run, &train, &sets)?);
    let results = evaluator.evaluate(&[(trained.side.into(), &Head { view, logits })], Pass::alone())?;

    let frozen = checkpoints::read_manifest(&trained.encoder)?;
    let conditions = Conditions {
        head: Some(protocol_of_head(
            &recipe,
            &frozen.recipe,
            trained.manifest.n_samples,
        )),
        ..Conditions::default()
    };
    let names = m2t_run_files::names::distinct_names(&options.val);
    let mut lines = Vec::new();
    let mut records = Vec::new();
    for result in results {
        let set = result.test.as_ref().map_or(0, |test| test.set as usize);
        lines.push(format!("test  {}", linear::accuracy_on(&result, &names[set])));
        lines.extend(
            result
                .all_warnings()
                .iter()
                .map(|warning| format!("note  {warning}")),
        );

        let paths = [place.clone(), Some(data_paths::absolute(&options.val[set])?)];
        records.push(ResultRecord {
            seed: recipe.training.seed,
            is_best: recipe.inputs.is_best_encoder,
            ..ResultRecord::of_command(&frozen, result, paths, &conditions)
        });
    }

    results::add(folder, &records);
    results::pass_on(folder);
    Ok(lines)
}

/// Opens the images among which the search for duplicates looks.
fn training_images(place: Option<PathBuf>, folder: &Path, trained: &TrainedHead) -> anyhow::Result<Index> {
    let info = &trained.train.facts();
    let bound = Some(BoundData { info, lists: folder });
    let open =
        |place: PathBuf| Opener::new(&Cache::usual()).open_for_run(&place, &trained.manifest.recipe, bound);

    match place.map(open) {
        Some(Ok(index)) if index.facts() == *info => Ok(index),
        _ => refuse!(
            "the head's training images are gone or have changed, so duplicates of them cannot be left out; hint: give their place \
             with --data, or add --set run.keep_duplicates=true"
        ),
    }
}
