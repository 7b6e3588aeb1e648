//! Muon (Keller Jordan, 2024), with the scale of arXiv 2502.16982: the encoder's matrices step along their orthogonalised momentum.
//!
//! Matrix products round differently on different devices. So one device computes a matrix's step, and all subtract the same bits.
//! That is the device which has a certain image of the batch, so the work spreads as the images do, and the check of a slice covers it.
//! [`super::adamw`] keeps the moments of all parameters, and decays them.

mod tiles;

use itertools::{Itertools, iproduct, izip};
use m2t_common::Slice;
use m2t_common::network::layout::{Parameter, ParameterRole};
use m2t_common::recipe::{CpuKernels, OptimizerKind, Training};
use m2t_encoder::model::products_of_rows;
use m2t_encoder::progress;
use m2t_torch::flat::Clipping;
use m2t_weights::state_spec::StateSpec;
use tch::{Device, Kind, Tensor};

use super::adamw::AdamW;
use super::{Optimizer, Update};

/// Each iteration of Newton and Schulz maps a singular value s to a·s + b·s³ + c·s⁵.
const COEFFICIENTS: [f64; 3] = [3.4445, -4.775, 2.0315];
const N_ITERATIONS: usize = 5;
/// A smaller momentum is not scaled up to a whole step.
const LEAST_NORM: f64 = 1e-7;
/// The typical root mean square of AdamW's steps at a rate of 1, so that both take one learning rate.
const STEP_SIZE: f64 = 0.2;
/// The most that a block has of a matrix's shorter side. The cost per weight grows with it, and the widths of most ViTs are
/// multiples of it.
const BLOCK_SIDE: i64 = 192;
/// The most [`tiles`] in a job on a GPU, where a job takes about 50 launches whatever its size. They need 150 MB each time they are copied.
const GPU_JOB_TILES: i64 = 1024;

#[derive(Debug)]
pub struct Muon {
    adamw: AdamW,
    matrices: Option<MatrixSteps>,
}

impl Muon {
    pub fn new(training: &Training, spec: &StateSpec, device: Device) -> Self {
        Self {
            adamw: AdamW::new(training, &matrices(training, spec)),
            matrices: MatrixSteps::of(training, spec, device),
        }
    }
}

impl Optimizer for Muon {
    fn update(&self, update: Update<'_>) {
        let parameters = update.parameters.shallow_clone();
        let steps = update.matrix_steps;
        self.adamw.update(update);
        if let Some(steps) = steps {
            subtract(&parameters, steps);
        }
    }

    fn matrix_steps(&self) -> Option<&MatrixSteps> {
        self.matrices.as_ref()
    }
}

/// Computes the steps of the matrices.
#[derive(Debug)]
pub struct MatrixSteps {
    /// They do not depend on the placement, because a GPU's products round by their number.
    jobs: Vec<Job>,
    /// Of the encoder's part of the flat vectors.
    n_elements: i64,
    momentum: f64,
    kernels: CpuKernels,
}

/// What the steps of the matrices follow from. The vectors have the layout of [`StateSpec::trained`].
#[derive(Clone, Copy, Debug)]
pub struct Inputs<'a> {
    pub gradient: &'a Tensor,
    pub clipping: &'a Clipping,
    /// The average of the earlier gradients.
    pub momentum: &'a Tensor,
    /// The encoder's.
    pub learning_rate: f64,
}

/// Blocks that iterate together. On a CPU, that is only one.
#[derive(Debug)]
struct Job {
    stacks: Vec<Stack>,
    /// The position in the batch of the image whose device computes them.
    image: u64,
}

/// Adjacent blocks of one matrix, with one shape.
#[derive(Clone, Copy, Debug)]
struct Stack {
    matrix_offset: i64,
    /// Rows and columns.
    matrix: [i64; 2],
    /// Where the first block begins on the shorter side.
    first: i64,
    n_blocks: i64,
    short: i64,
    long: i64,
}

/// Returns the parameters that Muon trains: the weights of the encoder's convolutions and linear layers, except for its first layer and
/// depthwise filters. Returns none for another optimizer.
pub fn matrices<'a>(training: &Training, spec: &'a StateSpec) -> Vec<&'a Parameter> {
    if training.optimizer != OptimizerKind::Muon {
        return Vec::new();
    }

    let is_weight = |own: &Parameter| matches!(own.role, ParameterRole::Convolution | ParameterRole::Linear);
    let stem = spec.layout.parameters.iter().position(is_weight);
    let n_frozen = spec.first_layers(&training.warm_start).n_parameters;
    let numbers = stem.map_or(0, |stem| stem + 1).max(n_frozen)..spec.encoder.n_parameters;

    let trained = numbers.map(|number| &spec.trained.parameters[number - spec.omitted.n_parameters]);
    trained
        .filter(|own| is_weight(own) && own.shape[0] > 1 && own.shape[1] > 1)
        .collect()
}

/// Subtracts [`MatrixSteps::steps`] from the trained parameters. Every device rounds a subtraction alike.
fn subtract(parameters: &Tensor, steps: &Tensor) {
    // A CPU first widens the steps, which it should do in its cache.
    let length = steps.size()[0];
    let piece = if steps.device().is_cuda() { length } else { 1 << 16 };
    for (mut parameters, steps) in izip!(
        parameters.narrow(0, 0, length).split(piece, 0),
        steps.split(piece, 0)
    ) {
        parameters -= steps;
    }
}

impl MatrixSteps {
    /// Returns `None` if there are no [`matrices`].
    pub fn of(training: &Training, spec: &StateSpec, device: Device) -> Option<Self> {
        let mut stacks = Vec::from_iter(matrices(training, spec).into_iter().flat_map(blocks_of));
        stacks.sort_by_key(|stack| stack.short);

        let most_tiles = if device.is_cuda() { GPU_JOB_TILES } else { 0 };
        (!stacks.is_empty()).then(|| Self {
            jobs: jobs(&stacks, most_tiles, training.batch.into()),
            n_elements: spec.encoder.after(spec.omitted).n_elements,
            momentum: training.momentum,
            kernels: training.cpu_kernels,
        })
    }

    /// Returns what to subtract from the encoder's part of the parameters, for the matrices of some images of the batch. All other elements
    /// have no bit set. Steps of float32 are rounded to bfloat16, which halves what the devices exchange.
    pub fn steps(&self, has_image: impl Fn(u64) -> bool, inputs: Inputs<'_>) -> Tensor {
        let kind = match inputs.gradient.kind() {
            Kind::Double => Kind::Double,
            _ => Kind::BFloat16,
        };
        let steps = Tensor::zeros([self.n_elements], (kind, inputs.gradient.device()));

        for job in self.jobs.iter().filter(|job| has_image(job.image)) {
            match job.stacks[..] {
                [block] if !steps.device().is_cuda() && block.n_blocks == 1 => {
                    self.compute(block, inputs, &steps);
                }
                _ => self.compute_in_tiles(job, inputs, &steps),
            }
            progress::made();
        }
        steps
    }

    /// Returns the parts of `steps` that the device of `slice` computes.
    pub fn of_slice(&self, steps: &Tensor, slice: Slice) -> Vec<Tensor> {
        let own = self
            .jobs
            .iter()
            .filter(|job| slice.positions().contains(&job.image));
        own.flat_map(|job| &job.stacks)
            .map(|stack| stack.of(steps))
            .collect()
    }

    fn compute(&self, block: Stack, inputs: Inputs<'_>, steps: &Tensor) {
        let gradient = inputs.clipping.applied_to(block.of(inputs.gradient));
        let direction = gradient.lerp(&block.of(inputs.momentum), self.nesterov_weight());

        let mut rows = direction.shallow_clone();
        if block.is_tall() {
            rows = rows.transpose(1, 2);
        }
        let rows = rows.contiguous();
        let scale = inputs.learning_rate * STEP_SIZE * (block.long as f64).sqrt();
        let factor = self.orthogonalising(&self.product(&rows, &rows)) * scale;

        block.of(steps).copy_(&if block.is_tall() {
            self.product(&direction, &factor)
        } else {
            self.product(&factor, &direction.transpose(1, 2))
        });
    }

    /// Returns the share of the average before this step in Nesterov's direction. The rest is the gradient's.
    fn nesterov_weight(&self) -> f64 {
        self.momentum * self.momentum
    }

    /// Takes the Gram matrices U·Uᵀ, [n, short, short], and returns the Q for which Q·U is the result of the iteration. It thus multiplies
    /// by the long side twice instead of ten times.
    fn orthogonalising(&self, grams: &Tensor) -> Tensor {
        let [a, b, c] = COEFFICIENTS;
        let identity = Tensor::eye(grams.size()[1], (grams.kind(), grams.device()));
        let [a, b] = [a, b].map(|coefficient| &identity * coefficient);
        let polynomial = |gram: &Tensor| self.product(&(gram * c + &b), gram) + &a;

        let traces = grams.diagonal(0, 1, 2).sum_dim_intlist(1, true, None);
        let squared_norms = traces.clamp_min(LEAST_NORM * LEAST_NORM).unsqueeze(2);
        let mut gram = grams / &squared_norms;

        // All these matrices are polynomials of the first, so they are symmetric and commute.
        let mut factor = polynomial(&gram);
        let mut total = &factor / squared_norms.sqrt();
        for _ in 1..N_ITERATIONS {
            gram = self.product(&self.product(&factor, &gram), &factor);
            factor = polynomial(&gram);
            total = self.product(&total, &factor);
        }

        // Like AdamW, a gradient whose squares overflow takes no step.
        total.nan_to_num(0.0, 0.0, 0.0)
    }

    fn product(&self, left: &Tensor, right: &Tensor) -> Tensor {
        products_of_rows(self.kernels, left, right)
    }
}

impl Stack {
    fn is_tall(self) -> bool {
        self.matrix[0] > self.matrix[1]
    }

    /// Returns a view of a flat vector: [blocks, short, long], or [blocks, long, short] of a tall matrix.
    fn of(self, flat: &Tensor) -> Tensor {
        let Self {
            n_blocks,
            short,
            long,
            ..
        } = self;
        let n_columns = self.matrix[1];
        let (start, size, strides) = if self.is_tall() {
            (self.first, [n_blocks, long, short], [short, n_columns, 1])
        } else {
            (
                self.first * long,
                [n_blocks, short, long],
                [short * long, long, 1],
            )
        };
        flat.slice(0, self.matrix_offset + start, None, 1)
            .as_strided(size, strides, None)
    }

    /// Adds a block, if that is the next of the same matrix and has the same shape.
    fn join(mut self, next: Self) -> Result<Self, (Self, Self)> {
        let is_next = next.short == self.short && next.first == self.first + self.n_blocks * self.short;
        if next.matrix_offset != self.matrix_offset || !is_next {
            return Err((self, next));
        }
        self.n_blocks += 1;
        Ok(self)
    }

    /// An iteration on the Gram matrix takes four products, of which the first and the last spare three.
    fn multiply_adds(self) -> u64 {
        let n_products = 4 * N_ITERATIONS as i64 - 3;
        (self.n_blocks * self.short.pow(2) * (2 * self.long + n_products * self.short)).unsigned_abs()
    }
}

/// Cuts a weight, as [outputs, rest], along its shorter side, as `torch.chunk` does. A linear layer that triples its width counts as three
/// matrices, because that is how modules join query, key and value.
fn blocks_of(weight: &Parameter) -> Vec<Stack> {
    let n_columns = weight.len() / weight.shape[0];
    let is_joined = weight.role == ParameterRole::Linear && weight.shape[0] == 3 * n_columns;
    let n_rows = if is_joined { n_columns } else { weight.shape[0] };

    let short = n_rows.min(n_columns);
    let n_blocks = (short + BLOCK_SIDE - 1) / BLOCK_SIDE;
    let side = (short + n_blocks - 1) / n_blocks;

    let block = |(matrix, first): (i64, i64)| Stack {
        matrix_offset: weight.offset + matrix * n_rows * n_columns,
        matrix: [n_rows, n_columns],
        first,
        n_blocks: 1,
        short: side.min(short - first),
        long: n_rows.max(n_columns),
    };
    let firsts = (0..short).step_by(side as usize);
    iproduct!(0..weight.shape[0] / n_rows, firsts)
        .map(block)
        .collect()
}

/// Joins neighbouring blocks up to `most_tiles`, and spreads the jobs over a batch by their cost.
fn jobs(stacks: &[Stack], most_tiles: i64, n_images: u64) -> Vec<Job> {
    let mut groups: Vec<Vec<Stack>> = Vec::new();
    for &stack in stacks {
        let fits = |group: &[Stack]| {
            let n_tiles: i64 = group.iter().map(|other| other.n_tiles()).sum();
            n_tiles + stack.n_tiles() <= most_tiles
        };
        match groups.last_mut() {
            Some(group) if fits(group) => group.push(stack),
            _ => groups.push(vec![stack]),
        }
    }

    let cost = |stacks: &[Stack]| {
        stacks
            .iter()
            .map(|stack| u128::from(stack.multiply_adds()))
            .sum::<u128>()
    };
    let total = cost(stacks);
    let mut before = 0;
    let mut jobs = Vec::new();
    for stacks in groups {
        let image = ((before + cost(&stacks) / 2) * u128::from(n_images) / total) as u64;
        before += cost(&stacks);
        let stacks = stacks.into_iter().coalesce(Stack::join).collect();
        jobs.push(Job { stacks, image });
    }
    jobs
}

#[cfg(test)]
mod tests;
