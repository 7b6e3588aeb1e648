//! Steps on generated images, which show how fast a recipe is and whether it fits into a device's memory.

use std::sync::Arc;

use m2t_common::machine_protocol::StopRequest;
use m2t_common::random::RandomStream;
use m2t_common::{Rank, Recipe};
use m2t_torch::collective::SingleDevice;
use m2t_torch::cuda;
use tch::{Device, Tensor};

use super::objective;
use super::step::Trainer;
use crate::model::unit;
use crate::state::{State, activations};

/// Size of ImageNet, for the schedule.
pub const N_IMAGES: u64 = 1_281_167;

/// Halves the recipe's batch per rank until a pretraining step of one rank fits into the device's memory.
pub fn fitting_batch(recipe: &Recipe, device: Device) -> Option<u32> {
    let step = |n_images: u32| {
        let mut recipe = recipe.clone();
        let training = &mut recipe.training;
        (training.batch_per_rank, training.warmup_epochs, training.linear) = (n_images, 0, None);
        let (rank, objective) = (Rank(0), objective::pretraining(&recipe));
        let mut state = State::initial(&recipe, &[rank], device);
        let group = Arc::new(SingleDevice::default());
        let mut trainer = Trainer::new(&recipe, &[rank], &mut state, &*objective, group);
        let batch = [(rank, views(&recipe, rank, device))];
        anyhow::Ok(trainer.step(&batch, &recipe.plan(N_IMAGES)?.schedule, StopRequest::Continue)?)
    };
    let halved = std::iter::successors(Some(recipe.training.batch_per_rank), |n| Some(n / 2));
    // An operation that fails within `tch::no_grad` leaves gradients off.
    halved
        .take_while(|n| *n > 1)
        .find(|n| matches!(cuda::catch_failure(|| tch::with_grad(|| step(*n))), Ok(Ok(_))))
}

/// Returns two views of noise, with channels last like those of the loader; for a distillation, one view and targets.
pub fn views(recipe: &Recipe, rank: Rank, device: Device) -> Vec<Tensor> {
    let [b, side] = [recipe.training.batch_per_rank, recipe.training.pixels].map(i64::from);
    let view = |view: u64| {
        let mut stream = RandomStream::new("measure", &[u64::from(rank.0), view]);
        let values: Vec<f32> = (0..b * side * side * 3).map(|_| stream.normal() as f32).collect();
        Tensor::from_slice(&values)
            .view([b, side, side, 3])
            .to_kind(activations(recipe))
            .to_device(device)
            .permute([0, 3, 1, 2])
    };
    if recipe.training.distill.is_none() {
        return vec![view(0), view(1)];
    }
    let mut stream = RandomStream::new("targets", &[u64::from(rank.0)]);
    let width = i64::from(recipe.model.low_dim);
    let targets: Vec<f32> = (0..b * width).map(|_| stream.normal() as f32).collect();
    vec![
        view(0),
        unit(&Tensor::from_slice(&targets).view([b, width])).to_device(device),
    ]
}
