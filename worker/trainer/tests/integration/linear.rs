//! Compares the published linear heads and a grid of heads with PyTorch's own layers, on the same features of a frozen encoder.
//!
//! The trainer trains each head on generated images with two ranks, up to its last published epoch. A Python
//! client (`clients/linear_head.py`) trains it on the same features, and classifies the same held-out images.

use std::path::Path;
use std::sync::Arc;

use m2t_common::Rank;
use m2t_common::protocol::machine::StopRequest;
use m2t_common::quality::evaluation::Counts;
use m2t_common::recipe::random::RandomStream;
use m2t_common::recipe::resolve::RecipeSource;
use m2t_common::recipe::{EncoderKind, Recipe, resolve};
use m2t_encoder::embedding::Encoder;
use m2t_encoder::evaluation::accuracy::places;
use m2t_encoder::model::labels;
use m2t_encoder::state::State;
use m2t_torch::collective::{Collective, SingleDevice};
use m2t_training::training::objective::linear_probe::LinearProbe;
use m2t_training::training::step::Trainer;
use m2t_weights::state_spec::StateSpec;
use tch::{Device, Kind, Tensor};

use crate::clients::run_clients;

const WORLD: u32 = 2;
const CLASSES: u32 = 8;
const BATCH_PER_RANK: i64 = 16;
/// Three steps per epoch, with a batch of 32.
const N_SAMPLES: u64 = 96;
const N_HELD_OUT: i64 = 997;
const PIXELS: i64 = 16;

#[test]
fn the_published_heads_and_each_head_of_a_grid_come_out_as_in_pytorch() {
    m2t_torch::set_threads(1);
    let folder = tempfile::tempdir().unwrap();
    train(folder.path(), "linear_byol");
    train(folder.path(), "linear_moco");
    train_grid(folder.path());

    let scripts = [
        "linear_head.py ../linear_byol ../linear_moco",
        "head_grid.py ../linear_grid",
    ];
    run_clients(folder.path(), "torch._dynamo", &scripts);
}

/// Trains a grid for three steps in float64, and writes its inputs and results to a file.
fn train_grid(folder: &Path) {
    let sets = [
        "arch=vit_tiny",
        "pixels=32",
        "dtype=float64",
        "batch=32",
        "steps=3",
        "kept_out=1",
        "linear.classes=8",
        "linear.digest=made",
    ];
    let recipe = resolve(
        RecipeSource::Preset("linear_grid"),
        &sets.map(str::to_owned),
        Some(WORLD),
    )
    .unwrap();
    let grid = recipe.training.linear.as_ref().unwrap();
    let ranks: Vec<Rank> = (0..WORLD).map(Rank).collect();
    let mut state = initial(&recipe, &ranks);

    // The features are given, so any encoder serves.
    let probe = LinearProbe::new(&recipe, grid, encoder().1);
    let mut trainer = Trainer::new(
        &recipe,
        &ranks,
        &mut state,
        &probe,
        Arc::new(SingleDevice::default()),
    );
    let schedule = recipe.plan(N_SAMPLES).unwrap().schedule;
    let shape = [3, i64::from(WORLD), BATCH_PER_RANK];
    let options = (Kind::Double, Device::Cpu);
    tch::manual_seed(0);
    let features = Tensor::randn([&shape[..], &[384]].concat(), options) * Tensor::rand([384], options) + 2.0;
    let right = Tensor::randint(CLASSES.into(), shape, (Kind::Int64, Device::Cpu));
    for step in 0..3 {
        let of_rank =
            |rank: &Rank| Vec::from([&features, &right].map(|all| all.get(step).get(rank.0.into())));
        let batch = Vec::from_iter(ranks.iter().map(of_rank));
        trainer.step(&batch, &schedule, StopRequest::Continue).unwrap();
    }

    let statistics = &state.statistics.for_rank(Rank(0)).student;
    let logits = Tensor::stack(&probe.logits(&state, statistics, &features.get(0).get(0)), 0);
    let tensors = [("features", features), ("labels", right), ("logits", logits)];
    Tensor::write_safetensors(&tensors, folder.join("linear_grid")).unwrap();
}

fn initial(recipe: &Recipe, ranks: &[Rank]) -> State {
    State::initial(recipe, &StateSpec::of(recipe, None).unwrap(), ranks, Device::Cpu)
}

fn encoder() -> (Recipe, Encoder) {
    let toml = "arch = \"resnet18\"\nchannels = 8\nstem = \"small\"\ncpu_kernels = \"m2t2\"\nhidden_dim = 16\nlow_dim = 8\npixels = 16\nworld = 2\nbatch = 32\nsteps = 1\nwarmup_epochs = 0\n";
    let name = "encoder";
    let recipe = resolve(RecipeSource::Experiment { name, toml }, &[], None).unwrap();
    let state = initial(&recipe, &[Rank(0)]);
    let encoder = Encoder::of_state(
        &recipe,
        &state,
        EncoderKind::Teacher,
        state.statistics.for_rank(Rank(0)),
    );
    (recipe, encoder)
}

fn recipe(head: &str, of: &Recipe) -> Recipe {
    let sets = [
        "arch=\"resnet18\"".to_owned(),
        format!("channels={}", of.model.channels),
        "stem=\"small\"".to_owned(),
        format!("pixels={PIXELS}"),
        "batch=32".to_owned(),
        format!("linear.classes={CLASSES}"),
        "linear.digest=\"made\"".to_owned(),
    ];
    resolve(RecipeSource::Preset(head), &sets, Some(WORLD)).unwrap()
}

/// Returns images that show the pattern of their class under noise.
fn images(n: i64, stream: &mut RandomStream) -> (Tensor, Vec<u32>) {
    let size = (3 * PIXELS * PIXELS) as usize;
    let (mut pixels, mut labels) = (Vec::new(), Vec::new());
    for _ in 0..n {
        let label = (stream.uniform(0.0, f64::from(CLASSES)) as u32).min(CLASSES - 1);
        let mut pattern = RandomStream::new("pattern", &[u64::from(label)]);
        pixels.extend((0..size).map(|_| (0.8 * pattern.normal() + stream.normal()) as f32));
        labels.push(label);
    }
    (Tensor::from_slice(&pixels).view([n, 3, PIXELS, PIXELS]), labels)
}

/// Trains a head to its last epoch, and writes its inputs and results to a file.
fn train(folder: &Path, head: &str) {
    let (of, encoder) = encoder();
    let recipe = recipe(head, &of);
    let ranks: Vec<Rank> = (0..WORLD).map(Rank).collect();
    let mut state = initial(&recipe, &ranks);
    let (weight, bias) = (state.student.views[0].copy(), state.student.views[1].copy());
    let group: Arc<dyn Collective> = Arc::new(SingleDevice::default());
    let probe = LinearProbe::new(&recipe, recipe.training.linear.as_ref().unwrap(), encoder);
    let mut trainer = Trainer::new(&recipe, &ranks, &mut state, &probe, group);
    let schedule = recipe.plan(N_SAMPLES).unwrap().schedule;
    let mut stream = RandomStream::new("labelled", &[]);
    let (mut features, mut right, mut rates) = (Vec::new(), Vec::new(), Vec::new());
    for step in 0..schedule.total_steps {
        let batch: Vec<Vec<Tensor>> = ranks
            .iter()
            .map(|_| {
                let (images, classes) = images(BATCH_PER_RANK, &mut stream);
                let of_rank = probe.encoder.features(&images);
                features.push(of_rank.copy());
                right.push(labels(&classes));
                vec![of_rank, labels(&classes)]
            })
            .collect();
        rates.push(schedule.at(m2t_common::Step(step)).learning_rate as f32);
        trainer.step(&batch, &schedule, StopRequest::Continue).unwrap();
    }
    let (images, held_out_classes) = images(N_HELD_OUT, &mut stream);
    let held_out = probe.encoder.features(&images);
    let statistics = &state.statistics.for_rank(Rank(0)).student;
    let logits = probe.logits(&state, statistics, &held_out).remove(0);
    let accuracy = Counts::of(&places(&logits, &held_out_classes));
    let counts = [accuracy.n_classified, accuracy.n_correct, accuracy.n_correct5].map(|n| n as i64);
    let stacked = |tensors: &[Tensor], last: &[i64]| {
        let size = [&[-1, i64::from(WORLD), BATCH_PER_RANK], last].concat();
        Tensor::stack(tensors, 0).view(&*size)
    };
    let width = held_out.size()[1];
    let tensors = [
        ("features", stacked(&features, &[width])),
        ("labels", stacked(&right, &[])),
        ("rates", Tensor::from_slice(&rates)),
        ("weight", weight),
        ("bias", bias),
        ("held_out", held_out),
        ("held_out_labels", labels(&held_out_classes)),
        ("logits", logits),
        ("counts", Tensor::from_slice(&counts)),
    ];
    let tensors = tensors.map(|(name, tensor)| (name, tensor.contiguous()));
    Tensor::write_safetensors(&tensors, folder.join(head)).unwrap();
}
