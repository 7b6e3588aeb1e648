//! The images of a slice in one step, as tensors.

use m2t_common::recipe::Recipe;
use m2t_common::recipe::random::RandomStream;
use m2t_common::recipe::sampler::{DistributedSampler, Sample};
use m2t_common::{Rank, Slice};
use m2t_data::loader::SliceViews;
use m2t_data::{Batch, Index, ViewKey, ViewParameters};
use m2t_encoder::embedding::SampleTile;
use m2t_encoder::model::unit;
use m2t_encoder::state::activations;
use tch::{Device, Kind, Tensor};

pub struct SliceImages<'a> {
    pub recipe: &'a Recipe,
    pub sampler: DistributedSampler,
    pub index: &'a Index,
    pub batch: &'a Batch,
    pub loaded: &'a SliceViews,
    /// Each view on a GPU; empty on a CPU.
    pub uploaded: &'a [Tensor],
}

impl SliceImages<'_> {
    /// Returns the epoch whose views the batch repeats.
    pub fn view_epoch(&self) -> u64 {
        let epoch = self.sampler.epoch(self.batch.step);
        self.recipe.view_cycle().source_epoch(epoch)
    }

    /// Returns a view, [B, 3, H, W].
    pub fn view(&self, view: usize) -> Tensor {
        if let Some(uploaded) = self.uploaded.get(view) {
            return uploaded.shallow_clone();
        }

        let b = i64::from(self.loaded.slice.n_images());
        let side = i64::from(self.recipe.views()[view].pixels);
        let bytes = self.loaded.views[view].bytes();
        Tensor::from_data_size(bytes, &[b, side, side, 3], loaded(self.recipe)).permute([0, 3, 1, 2])
    }

    pub fn all_views(&self) -> Vec<Tensor> {
        let n_views = self.uploaded.len().max(self.loaded.views.len());
        Vec::from_iter((0..n_views).map(|view| self.view(view)))
    }

    /// Returns the parameters that the loader drew, except for a hole.
    fn parameters(&self, view: usize) -> Vec<ViewParameters> {
        let augment = &self.recipe.views()[view].augment;
        let drawn = self
            .loaded
            .samples
            .iter()
            .zip(&self.loaded.windows)
            .map(|(&sample, &window)| {
                let key = ViewKey {
                    seed: self.sampler.seed,
                    epoch: self.view_epoch(),
                    sample,
                    view,
                };
                ViewParameters::draw_within(augment, window, key)
            });
        drawn.collect()
    }

    /// Returns where the centres of the first view's patches lie in their windows: [B, side, side, 2], with x and y from 0 to 1.
    pub fn patch_centres(&self, side: i64) -> Tensor {
        let mut places = Vec::new();
        for (view, window) in self.parameters(0).iter().zip(&self.loaded.windows) {
            places.extend(view.patch_centres(*window, side as u32).flatten());
        }
        Tensor::from_slice(&places).view([-1, side, side, 2])
    }

    /// Returns the samples that the views show: for a file that cannot be decoded, its replacement.
    pub fn shown(&self) -> Vec<Sample> {
        let shown = |sample: &Sample| {
            let replaced = self.batch.replaced.iter().find(|file| file.sample == *sample);
            replaced.map_or(*sample, |file| file.by)
        };
        self.loaded.samples.iter().map(shown).collect()
    }

    /// Returns the tiles that the views show.
    pub fn tiles(&self) -> Vec<SampleTile> {
        let shown = self.shown().into_iter().zip(&self.loaded.windows);
        let tiles = shown.map(|(sample, window)| SampleTile {
            sample,
            number: window.tile.into(),
        });
        tiles.collect()
    }

    pub fn classes(&self) -> Vec<u32> {
        let shown = self.shown().into_iter();
        shown.map(|sample| self.index.entry(sample).class).collect()
    }
}

/// Returns a slice's rows of a tensor that has one for each image of the batch.
pub fn rows_of(all: &Tensor, slice: Slice) -> Tensor {
    all.narrow(0, slice.positions().start as i64, slice.n_images().into())
}

/// Kind of the loader's views for a CPU.
fn loaded(recipe: &Recipe) -> Kind {
    match activations(recipe) {
        Kind::BFloat16 => Kind::BFloat16,
        _ => Kind::Float,
    }
}

/// Returns views of noise, with channels last like those of the loader; for a distillation also targets.
pub fn generated_views(recipe: &Recipe, rank: Rank, device: Device) -> Vec<Tensor> {
    let views = 0..recipe.views().len();
    let mut inputs = Vec::from_iter(views.map(|view| generated_view(recipe, rank, view, device)));

    if recipe.training.distill.is_some() {
        let shape = [recipe.training.batch_per_rank(), recipe.model.low_dim].map(i64::from);
        inputs.push(generated_targets(shape, rank, device));
    }
    inputs
}

/// Returns random rows of unit length.
pub fn generated_targets([n, width]: [i64; 2], rank: Rank, device: Device) -> Tensor {
    let mut stream = RandomStream::new("targets", &[u64::from(rank.0)]);
    let targets: Vec<f32> = (0..n * width).map(|_| stream.normal() as f32).collect();
    unit(&Tensor::from_slice(&targets).view([n, width])).to_device(device)
}

fn generated_view(recipe: &Recipe, rank: Rank, view: usize, device: Device) -> Tensor {
    let [b, side] = [recipe.training.batch_per_rank(), recipe.views()[view].pixels].map(i64::from);
    let mut stream = RandomStream::new("measure", &[u64::from(rank.0), view as u64]);
    let values: Vec<f32> = (0..b * side * side * 3).map(|_| stream.normal() as f32).collect();

    Tensor::from_slice(&values)
        .view([b, side, side, 3])
        .to_kind(activations(recipe))
        .to_device(device)
        .permute([0, 3, 1, 2])
}
