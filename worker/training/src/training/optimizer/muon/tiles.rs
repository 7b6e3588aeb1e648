//! A GPU's way through a job: all its blocks are cut into tiles of one size, so that two large products serve them all.
//!
//! A product for each block would take a launch, and leave most of the GPU idle. The padding is zero, and changes no sum.

use m2t_torch::stream::constant;
use tch::Tensor;

use super::{BLOCK_SIDE, Inputs, Job, MatrixSteps, STEP_SIZE, Stack};

impl Stack {
    pub(super) fn n_tiles(self) -> i64 {
        self.n_blocks * self.n_tiles_per_block()
    }

    fn n_tiles_per_block(self) -> i64 {
        (self.long + BLOCK_SIDE - 1) / BLOCK_SIDE
    }

    /// Returns views with equal shapes of the stack's weights in `flat`, and of their places in its own `tiles`: those of the whole
    /// tiles, and those of the rest.
    fn parts(self, flat: &Tensor, tiles: &Tensor) -> Vec<[Tensor; 2]> {
        let mut rows = self.of(flat); // [blocks, short, long]
        if self.is_tall() {
            rows = rows.transpose(1, 2);
        }
        let places = tiles.narrow(1, 0, self.short).unflatten(0, [self.n_blocks, -1]);
        let places = places.transpose(1, 2); // [blocks, short, tiles, BLOCK_SIDE]

        let n_whole = self.long / BLOCK_SIDE;
        let n_left = self.long % BLOCK_SIDE;
        let mut parts = Vec::new();
        if n_whole > 0 {
            let whole = rows
                .narrow(2, 0, self.long - n_left)
                .unflatten(2, [n_whole, BLOCK_SIDE]);
            parts.push([whole, places.narrow(2, 0, n_whole)]);
        }
        if n_left > 0 {
            let left = rows.narrow(2, self.long - n_left, n_left);
            parts.push([left, places.select(2, n_whole).narrow(2, 0, n_left)]);
        }
        parts
    }
}

impl Job {
    /// Returns the [`Stack::parts`] of all stacks.
    fn parts(&self, flat: &Tensor, tiles: &Tensor) -> Vec<[Tensor; 2]> {
        let counts = Vec::from_iter(self.stacks.iter().map(|stack| stack.n_tiles()));
        let all = self.stacks.iter().zip(tiles.split_with_sizes(counts, 0));
        all.flat_map(|(stack, own)| stack.parts(flat, &own)).collect()
    }
}

impl MatrixSteps {
    pub(super) fn compute_in_tiles(&self, job: &Job, inputs: Inputs<'_>, steps: &Tensor) {
        let Inputs { gradient, .. } = inputs;
        let device = gradient.device();
        let mut counts = Vec::new();
        let mut owners = Vec::new();
        let mut scales = Vec::new();
        for stack in job
            .stacks
            .iter()
            .flat_map(|stack| (0..stack.n_blocks).map(move |_| stack))
        {
            owners.extend((0..stack.n_tiles_per_block()).map(|_| counts.len() as i64));
            counts.push(stack.n_tiles_per_block());
            scales.push(STEP_SIZE * (stack.long as f64).sqrt());
        }

        let short = job.stacks.iter().map(|stack| stack.short).max().unwrap_or(0);
        let tiles = Tensor::zeros(
            [owners.len() as i64, short, BLOCK_SIDE],
            (gradient.kind(), device),
        );
        for ([gradient, places], [momentum, _]) in job
            .parts(gradient, &tiles)
            .into_iter()
            .zip(job.parts(inputs.momentum, &tiles))
        {
            let gradient = inputs.clipping.applied_to(gradient);
            let _ = gradient.lerp_scalar_out(&places, &momentum, self.nesterov_weight());
        }

        let counts = constant(&counts, device);
        let grams = self.product(&tiles, &tiles);
        let grams = Tensor::segment_reduce(&grams, "sum", Some(&counts), None, None, 0, true, 0.0);
        let scales = (constant(&scales, device) * inputs.learning_rate).to_kind(grams.kind());
        let factors = self.orthogonalising(&grams) * scales.view([-1, 1, 1]);

        let tiles = factors.index_select(0, &constant(&owners, device)).bmm(&tiles);
        for [mut step, result] in job.parts(steps, &tiles) {
            step.copy_(&result);
        }
    }
}
