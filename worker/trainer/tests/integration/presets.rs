//! The presets of published methods against one process of PyTorch with lightly's parts, which is `clients/presets.py`.

use std::net::{IpAddr, Ipv4Addr};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use m2t_common::protocol::machine::StopRequest;
use m2t_common::recipe::resolve::{RecipeSource, resolve};
use m2t_common::recipe::{Recipe, presets};
use m2t_common::{Rank, Slice};
use m2t_encoder::state::{State, spec};
use m2t_torch::collective::{Gloo, GlooTimeouts, RendezvousStore, SingleDevice};
use m2t_training::training::loss_start;
use m2t_training::training::objective::pretraining;
use m2t_training::training::step::{Share, Trainer};
use tch::{Device, Kind, Tensor};

use crate::clients::run_clients;
use crate::losses::write_noise;

const HERE: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const PATIENCE: Duration = Duration::from_secs(300);
const PER_RANK: u32 = 4;
const BATCH: i64 = 16;
const RANKS_OF_DEVICES: [Range<u32>; 2] = [0..3, 3..4];
const N_VIT_BRANCHES: i64 = 24;

#[test]
fn three_steps_of_each_preset_on_two_devices_equal_those_of_lightly() {
    let folder = tempfile::tempdir().unwrap();
    let own = folder.path().join("presets");
    std::fs::create_dir(&own).unwrap();
    write_noise(&own.join("noise.npz"));

    tch::manual_seed(0);
    for name in presets::of_methods() {
        train(&narrow(&name), &own.join(format!("{name}.npz")));
    }
    run_clients(folder.path(), "torchvision", &["presets.py"]);
}

/// An epoch is one step.
fn narrow(name: &str) -> Recipe {
    let published = resolve(RecipeSource::Preset(name), &[], None).unwrap();
    let encoder = if published.model.is_vit() {
        "arch=vit_tiny"
    } else {
        "channels=4"
    };
    let common = "world=4 batch=16 dtype=float64 pixels=32 hidden_dim=24 low_dim=8 epochs=4 warmup_epochs=1";
    let mut sets = Vec::from_iter(common.split(' ').chain([encoder]).map(str::to_owned));

    let sizes = published
        .training
        .loss_options
        .keys()
        .filter(|name| name.starts_with("n_"));
    sets.extend(sizes.map(|name| format!("loss_options.{name}=12")));
    resolve(RecipeSource::Preset(name), &sets, None).unwrap()
}

/// Writes the first state, the inputs of the whole batch in each step, and the last state.
fn train(recipe: &Recipe, file: &Path) {
    let first = State::initial(recipe, &spec(recipe), &[Rank(0)], Device::Cpu);
    loss_start::fill(recipe, &first, None).unwrap();
    let first = first.snapshot(4, &SingleDevice::default()).unwrap();
    let steps = [(); 3].map(|()| inputs(recipe));

    let host = RendezvousStore::open(HERE, PATIENCE).unwrap();
    let guest = RendezvousStore::join(host.invitation(), PATIENCE).unwrap();
    let [last, other] = std::thread::scope(|scope| {
        let devices = [(0, host), (1, guest)].map(|(index, store)| {
            let state = State::restored(recipe, &first).unwrap();
            let share = share(recipe, RANKS_OF_DEVICES[index].clone());
            let batches = steps.each_ref().map(|all| of_slices(all, &share));
            scope.spawn(move || on_device(recipe, state, share, (index, store), &batches))
        });
        devices.map(|device| {
            device
                .join()
                .unwrap()
                .snapshot(4, &SingleDevice::default())
                .unwrap()
        })
    });
    assert_eq!(last.digest(), other.digest());

    let mut arrays = Vec::new();
    for (prefix, snapshot) in [("first", first), ("last", last)] {
        for (name, tensor) in snapshot
            .tensors
            .iter()
            .filter(|(name, _)| name.starts_with(['s', 't']))
        {
            let shape = Vec::from_iter(tensor.shape.iter().map(|side| *side as i64));
            let values = Tensor::from_data_size(&tensor.bytes, &shape, Kind::Double);
            arrays.push((format!("{prefix}.{name}"), values));
        }
    }
    for (step, inputs) in steps.into_iter().enumerate() {
        let named = |(number, input): (usize, Tensor)| {
            (format!("input.{step}.{number}"), input.to_kind(Kind::Double))
        };
        arrays.extend(inputs.into_iter().enumerate().map(named));
    }
    Tensor::write_npz(&arrays, file).unwrap();
}

/// Returns the views, and with stochastic depth whether each branch is kept.
fn inputs(recipe: &Recipe) -> Vec<Tensor> {
    let options = (Kind::Double, Device::Cpu);
    let noise = |side: i64| Tensor::randn([BATCH, 3, side, side], options);
    let mut all = Vec::from_iter(recipe.views().iter().map(|view| noise(view.pixels.into())));
    if recipe.training.drop_path > 0.0 {
        all.push(Tensor::rand([all.len() as i64, BATCH, N_VIT_BRANCHES], options).gt(0.1));
    }
    all
}

fn share(recipe: &Recipe, ranks: Range<u32>) -> Share {
    if recipe.synchronised_norms().any() {
        let positions = u64::from(ranks.start * PER_RANK)..u64::from(ranks.end * PER_RANK);
        let own = vec![Slice::new(positions, PER_RANK)];
        return Share { own, n_slices: 2 };
    }
    let own = Vec::from_iter(ranks.map(|rank| Slice::of_rank(Rank(rank), PER_RANK)));
    Share { own, n_slices: 4 }
}

fn of_slices(all: &[Tensor], share: &Share) -> Vec<Vec<Tensor>> {
    let of_slice = |slice: &Slice| {
        let rows = |input: &Tensor| {
            let dim = i64::from(input.kind() == Kind::Bool);
            input
                .narrow(dim, slice.positions().start as i64, slice.n_images().into())
                .copy()
        };
        all.iter().map(rows).collect()
    };
    share.own.iter().map(of_slice).collect()
}

fn on_device(
    recipe: &Recipe,
    mut state: State,
    share: Share,
    (index, store): (usize, RendezvousStore),
    batches: &[Vec<Vec<Tensor>>],
) -> State {
    m2t_torch::set_threads(1);
    let timeouts = GlooTimeouts {
        connecting: PATIENCE,
        operation: PATIENCE,
    };
    let group = Arc::new(Gloo::connect(store, HERE, (index, 2), timeouts).unwrap());
    let objective = pretraining(recipe, &state.spec);
    let schedule = recipe.plan(BATCH.unsigned_abs()).unwrap().schedule;

    let mut trainer = Trainer::of_share(recipe, share, &mut state, &*objective, group);
    for batch in batches {
        trainer.step(batch, &schedule, StopRequest::Continue).unwrap();
    }
    drop(trainer);
    state
}
