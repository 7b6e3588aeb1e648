//! Loads exported encoders in torchvision and timm, and compares their features with the trainer's.
//!
//! The networks take a few training steps first, so that weights and statistics are not the initial ones. A
//! Python client (`clients/load_export.py`) compares the features of a fixed batch.

#![expect(
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "a test fails by panicking, and prints its errors"
)]

#[expect(unreachable_pub, reason = "the module is shared with other tests")]
#[path = "../../../tests/testbed/python.rs"]
mod python;

#[path = "export/backbones.rs"]
mod backbones;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use m2t_common::Rank;
use m2t_common::protocol::machine::StopRequest;
use m2t_common::recipe::random::RandomStream;
use m2t_common::recipe::resolve::RecipeSource;
use m2t_common::recipe::{Recipe, resolve};
use m2t_encoder::model::Networks;
use m2t_encoder::model::norm::{FrozenNorm, Statistics};
use m2t_encoder::state::State;
use m2t_encoder::state::checkpoint::{self, CheckpointMetadata};
use m2t_torch::bytes_of;
use m2t_torch::collective::{Collective, SingleDevice};
use m2t_training::training::objective::pretraining;
use m2t_training::training::step::Trainer;
use m2t_weights::state_spec::StateSpec;
use safetensors::Dtype;
use safetensors::tensor::TensorView;
use tch::{Device, Kind, Tensor};

const WORLD: u32 = 2;
const N_SAMPLES: u64 = 64;
const N_STEPS: u64 = 2;

const CASES: [(&str, &str); 3] = [
    ("resnet18", "arch = \"resnet18\""),
    ("resnet50", "arch = \"resnet50\""),
    (
        "small_stem_local_statistics",
        "arch = \"resnet18\"\nstem = \"small\"\nteacher_statistics = \"local\"",
    ),
];

#[test]
fn torchvision_and_timm_load_the_export_and_give_the_trainers_features() {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/clients/load_export.py");
    let Some(mut client) = python::python(&script) else {
        return;
    };
    m2t_torch::set_threads(1);
    let folder = tempfile::tempdir().unwrap();
    for (name, settings) in CASES {
        client.arg(prepare(&folder.path().join(name), settings));
    }
    let ended = client.output().expect("Python runs");
    let said = String::from_utf8_lossy(&ended.stdout);
    println!("{said}{}", String::from_utf8_lossy(&ended.stderr));
    assert!(ended.status.success(), "the client disagrees");
    // Two encoders, each in three combinations of library and format.
    assert_eq!(said.matches("worst difference").count(), CASES.len() * 6);
    assert_eq!(said.matches("the whole state").count(), CASES.len());
}

/// Trains a network, exports it, and writes the trainer's own features into `folder`.
fn prepare(folder: &Path, settings: &str) -> PathBuf {
    let recipe = recipe(settings);
    let state = trained(&recipe);
    let metadata = CheckpointMetadata {
        recipe: recipe.clone(),
        n_samples: N_SAMPLES,
        origin: None,
        measures: std::collections::BTreeMap::new(),
    };
    let snapshot = state.snapshot(WORLD, &SingleDevice::default()).unwrap();
    std::fs::create_dir(folder).unwrap();
    checkpoint::write(&folder.join("checkpoints"), &snapshot.tensor_refs(), &metadata).unwrap();
    let to = |name: &str| folder.join(name);
    for (to, words) in [
        (
            to("student.safetensors"),
            ["--side", "student", "--names", "timm"].as_slice(),
        ),
        (to("student.pth"), &["--side", "student"]),
        (to("teacher.safetensors"), &[]),
        (to("teacher.pth"), &["--names", "torchvision"]),
        (to("all.safetensors"), &["--what", "all"]),
        (to("all.pth"), &["--what", "all", "--no-card"]),
    ] {
        let exported = Command::new(env!("CARGO_BIN_EXE_m2t-trainer"))
            .args([
                "export".as_ref(),
                folder.as_os_str(),
                "--to".as_ref(),
                to.as_os_str(),
            ])
            .args(words)
            .status();
        assert!(exported.unwrap().success());
    }
    let images = images(&recipe, &mut RandomStream::new("features", &[]));
    let statistics = state.statistics.for_rank(Rank(0));
    let student = features(&recipe, &state.student.views, &statistics.student, &images);
    let teacher = features(&recipe, &state.teacher.views, &statistics.teacher, &images);
    let tensors = [("images", images), ("student", student), ("teacher", teacher)];
    write(&folder.join("reference.safetensors"), &tensors);
    folder.to_owned()
}

fn recipe(settings: &str) -> Recipe {
    let toml = format!(
        "{settings}\nhidden_dim = 32\nlow_dim = 16\npixels = 64\nworld = {WORLD}\nbatch = 4\nsteps = 8\nwarmup_epochs = 0\nlr256 = 0.1\n"
    );
    let name = "exported";
    resolve(RecipeSource::Experiment { name, toml: &toml }, &[], None).unwrap()
}

fn trained(recipe: &Recipe) -> State {
    let ranks: Vec<Rank> = (0..WORLD).map(Rank).collect();
    let mut state = State::initial(recipe, &StateSpec::of(recipe, None).unwrap(), &ranks, Device::Cpu);
    let objective = pretraining(recipe, &StateSpec::of(recipe, None).unwrap());
    let group: Arc<dyn Collective> = Arc::new(SingleDevice::default());
    let mut trainer = Trainer::new(recipe, &ranks, &mut state, &*objective, group);
    let schedule = recipe.plan(N_SAMPLES).unwrap().schedule;
    let mut stream = RandomStream::new("training", &[]);
    for _ in 0..N_STEPS {
        let batch: Vec<Vec<Tensor>> = ranks
            .iter()
            .map(|_| [(); 2].map(|()| images(recipe, &mut stream)).into())
            .collect();
        trainer.step(&batch, &schedule, StopRequest::Continue).unwrap();
    }
    state
}

/// Returns noise [B, 3, H, W] with the spread of normalised photographs.
fn images(recipe: &Recipe, stream: &mut RandomStream) -> Tensor {
    let (n, side) = (recipe.training.batch_per_rank(), recipe.training.pixels);
    let values: Vec<f32> = (0..n * 3 * side * side)
        .map(|_| stream.uniform(-2.1, 2.6) as f32)
        .collect();
    Tensor::from_slice(&values).view([i64::from(n), 3, i64::from(side), i64::from(side)])
}

/// Computes features [B, d] in float64, because float32 has few digits left after training on noise.
fn features(recipe: &Recipe, weights: &[Tensor], statistics: &Statistics, images: &Tensor) -> Tensor {
    tch::no_grad(|| {
        let statistics = &statistics.map(|x| x.to_kind(Kind::Double));
        let weights: Vec<Tensor> = weights
            .iter()
            .map(|weight| weight.to_kind(Kind::Double))
            .collect();
        let mut norm = FrozenNorm { statistics };
        Networks::new(recipe, &StateSpec::of(recipe, None).unwrap()).features(
            &images.to_kind(Kind::Double),
            &weights,
            &mut norm,
        )
    })
}

fn write(file: &Path, tensors: &[(&str, Tensor)]) {
    let bytes: Vec<Vec<u8>> = tensors.iter().map(|(_, tensor)| bytes_of(tensor)).collect();
    let views = tensors.iter().zip(&bytes).map(|((name, tensor), bytes)| {
        let shape = tensor.size().iter().map(|&side| side as usize).collect();
        (
            *name,
            TensorView::new(dtype(tensor.kind()), shape, bytes).unwrap(),
        )
    });
    std::fs::write(file, safetensors::serialize(views, None).unwrap()).unwrap();
}

fn dtype(kind: Kind) -> Dtype {
    match kind {
        Kind::Double => Dtype::F64,
        _ => Dtype::F32,
    }
}
