//! Checkpoints: read back as written, found by their run, and refused when damaged.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;
use std::{fs, io};

use m2t_common::protocol::manifest::{MANIFEST_FILE, STATE_FILE};
use m2t_common::protocol::report::CheckpointCost;
use m2t_common::recipe::resolve::RecipeSource;
use m2t_common::recipe::{Recipe, resolve};
use m2t_common::{Rank, Step};
use m2t_system::disk_advice;
use m2t_torch::collective::SingleDevice;
use m2t_weights::snapshot::{NamedBytes, Snapshot};
use safetensors::Dtype;
use safetensors::tensor::TensorView;
use tch::{Device, Tensor};

use super::*;
use crate::state::frozen::{BufferPool, FileOrderedState, FrozenState};
use crate::state::{State, kind};

fn snapshot(step: u64) -> Snapshot {
    let tensor = NamedBytes {
        dtype: Dtype::F32,
        shape: vec![2, 1],
        bytes: vec![1, 2, 3, 4, 5, 6, 7, 8],
    };
    Snapshot {
        step: Step(step),
        tensors: BTreeMap::from([("student.conv1.weight".to_owned(), tensor)]),
    }
}

fn metadata() -> CheckpointMetadata {
    let recipe = resolve(RecipeSource::Preset("8x_v100_100e"), &[], None).unwrap();
    CheckpointMetadata {
        recipe,
        n_samples: 5_000,
        origin: None,
        measures: std::collections::BTreeMap::new(),
    }
}

/// Returns the state of a small network in which neighbouring elements and all statistics differ.
fn state(settings: &str, step: u64) -> (Recipe, State) {
    let toml = format!(
        "arch = \"resnet18\"\nchannels = 8\nlow_dim = 4\npixels = 32\nworld = 2\nbatch = 8\nsteps = 9\nwarmup_epochs = 0\n{settings}"
    );
    let name = "small";
    let recipe = resolve(RecipeSource::Experiment { name, toml: &toml }, &[], None).unwrap();
    let ranks = [Rank(0), Rank(1)];
    let mut state = State::initial(&recipe, &crate::state::spec(&recipe), &ranks, Device::Cpu);
    state.step = Step(step);
    let parameters = state.spec.layout.parameters.clone();
    for (i, (_, vectors)) in state.statistics.local_vectors().iter().enumerate() {
        for (k, vector) in vectors.iter().enumerate() {
            let values = Tensor::arange(vector.size()[0], (kind(&recipe), Device::Cpu)) + (10 * i + k) as f64;
            vector.shallow_clone().copy_(&values);
        }
    }
    for p in &parameters {
        let values = Tensor::arange(p.len(), (kind(&recipe), Device::Cpu)) / 7.0 + p.offset as f64;
        state.buffers[0].1.narrow(0, p.offset, p.len()).copy_(&values);
    }
    (recipe, state)
}

fn frozen(step: u64) -> FrozenState {
    let (recipe, state) = state(KINDS[0], step);
    state
        .freeze(
            recipe.training.world,
            &SingleDevice::default(),
            &BufferPool::default(),
        )
        .unwrap()
}

const KINDS: [&str; 3] = [
    "hidden_dim = 8",
    "hidden_dim = 8\nteacher_statistics = \"local\"",
    "hidden_dim = 8\ndtype = \"float64\"",
];

#[test]
fn a_frozen_state_holds_what_a_snapshot_holds_and_its_file_is_what_the_formats_own_library_writes() {
    for kind in KINDS {
        let (recipe, state) = state(kind, 7);
        let (world, group) = (recipe.training.world, SingleDevice::default());
        let snapshot = state.snapshot(world, &group).unwrap();
        let buffers = BufferPool::default();
        let ordered = state.freeze(world, &group, &buffers).unwrap().into_file_order();
        let folder = tempfile::tempdir().unwrap();
        let report = write(folder.path(), &ordered.tensor_refs(), &metadata()).unwrap();
        assert_eq!(report.state_digest, snapshot.digest(), "{kind}");
        assert_eq!(report.cost.stall, Duration::ZERO);
        let checkpoint = folder.path().join(report.name.as_str());
        assert_eq!(read(&checkpoint).unwrap().1, snapshot, "{kind}");
        let views = snapshot.tensors.iter().map(|(name, tensor)| {
            let view = TensorView::new(tensor.dtype, tensor.shape.clone(), &tensor.bytes);
            (name, view.unwrap())
        });
        let about = HashMap::from([("step".to_owned(), "7".to_owned())]);
        let whole = safetensors::serialize(views, Some(about)).unwrap();
        assert!(fs::read(checkpoint.join(STATE_FILE)).unwrap() == whole, "{kind}");
    }
}

#[test]
fn an_online_probe_is_stored_outside_the_digest_and_its_damage_is_found() {
    let (recipe, mut state) = state(KINDS[0], 7);
    let digest = state.digest();
    state.add_online_probe(&recipe, 3);
    let table = state
        .online_probe
        .as_ref()
        .unwrap()
        .table
        .shallow_clone()
        .fill_(1234.5);
    assert_eq!(state.digest(), digest);

    let frozen = state.freeze(2, &SingleDevice::default(), &BufferPool::default());
    let ordered = frozen.unwrap().into_file_order();
    let folder = tempfile::tempdir().unwrap();
    let report = write(folder.path(), &ordered.tensor_refs(), &metadata()).unwrap();
    let checkpoint = folder.path().join(report.name.as_str());
    let (found, snapshot) = read(&checkpoint).unwrap();
    assert_eq!(
        [Some(report.state_digest), Some(snapshot.digest())],
        [digest.clone(), digest]
    );

    let blank = || State::blank(&recipe, &state.spec, &[Rank(0)], Device::Cpu);
    let loaded = load(&checkpoint, &found, blank()).unwrap();
    assert_eq!(loaded.online_probe.unwrap().table, table);

    let file = checkpoint.join(STATE_FILE);
    let mut bytes = fs::read(&file).unwrap();
    let place = bytes.windows(4).position(|word| word == 1234.5f32.to_le_bytes());
    bytes[place.unwrap()] ^= 1;
    fs::write(&file, bytes).unwrap();
    assert!(load(&checkpoint, &found, blank()).is_err() && read(&checkpoint).is_err());
}

#[test]
fn a_state_comes_back_whole_with_the_padding_of_its_vectors() {
    for kind in KINDS {
        let (recipe, state) = state(kind, 7);
        let (world, group) = (recipe.training.world, SingleDevice::default());
        let frozen = state.freeze(world, &group, &BufferPool::default()).unwrap();
        let folder = tempfile::tempdir().unwrap();
        let report = write(
            folder.path(),
            &frozen.into_file_order().tensor_refs(),
            &metadata(),
        )
        .unwrap();
        let checkpoint = folder.path().join(report.name.as_str());
        let found = manifest(&checkpoint).unwrap();
        // A device of a larger group keeps the statistics of only one rank.
        for ranks in [&[Rank(0), Rank(1)][..], &[Rank(1)]] {
            let blank = State::blank(&recipe, &crate::state::spec(&recipe), ranks, Device::Cpu);
            let loaded = load(&checkpoint, &found, blank).unwrap();
            assert_eq!((loaded.step, loaded.digest()), (Step(7), state.digest()));
            for (one, other) in [
                (&loaded.student.flat, &state.student.flat),
                (&loaded.teacher.flat, &state.teacher.flat),
                (&loaded.buffers[0].1, &state.buffers[0].1),
            ] {
                assert_eq!(one, other, "{kind}");
            }
            let original = state.statistics.local_vectors();
            for (prefix, vectors) in loaded.statistics.local_vectors() {
                assert_eq!(vectors, original[&prefix], "{kind}");
            }
        }
    }
}

#[test]
fn nothing_damaged_and_nothing_of_another_network_is_loaded() {
    let folder = tempfile::tempdir().unwrap();
    let report = write(
        folder.path(),
        &frozen(7).into_file_order().tensor_refs(),
        &metadata(),
    )
    .unwrap();
    let checkpoint = folder.path().join(report.name.as_str());
    let (found, file) = (manifest(&checkpoint).unwrap(), checkpoint.join(STATE_FILE));
    let whole = fs::read(&file).unwrap();
    let blank = |sets: &str| {
        let (recipe, state) = state(sets, 0);
        State::blank(&recipe, &state.spec, &[Rank(0), Rank(1)], Device::Cpu)
    };
    let mut wrong = vec![
        whole[..whole.len() - 1].to_vec(),
        whole[..5].to_vec(),
        Vec::new(),
        whole.clone(),
    ];
    wrong[3].push(0);
    for place in [0, 9, 40, 4_000, whole.len() / 2, whole.len() - 1] {
        let mut bytes = whole.clone();
        bytes[place] ^= 1;
        wrong.push(bytes);
    }
    for (i, bytes) in wrong.iter().enumerate() {
        fs::write(&file, bytes).unwrap();
        let refused = load(&checkpoint, &found, blank(KINDS[0])).unwrap_err();
        let said = refused.to_string();
        assert!(said.contains("is not a valid checkpoint"), "{i}: {said}");
    }
    fs::write(&file, &whole).unwrap();
    let mut other = found.clone();
    other.state_digest = "0".repeat(64);
    let said = load(&checkpoint, &other, blank(KINDS[0]))
        .unwrap_err()
        .to_string();
    assert!(said.contains("do not have the digest"), "{said}");
    for sets in ["hidden_dim = 16", KINDS[1], KINDS[2]] {
        let refused = load(&checkpoint, &found, blank(sets)).unwrap_err();
        assert!(matches!(refused, LoadError::State(_)), "{sets}: {refused}");
    }
    load(&checkpoint, &found, blank(KINDS[0])).unwrap();
}

#[test]
fn memory_is_kept_for_the_next_checkpoint() {
    let (recipe, state) = state(KINDS[0], 7);
    let (world, group, buffers) = (
        recipe.training.world,
        SingleDevice::default(),
        BufferPool::default(),
    );
    let freeze = || state.freeze(world, &group, &buffers).unwrap().into_file_order();
    let place = |frozen: &FileOrderedState| frozen.tensor_refs().tensors[0].bytes.as_ptr();
    buffers.preallocate(state.n_frozen_bytes(world));
    let first = freeze();
    let of_first = place(&first);
    let second = freeze();
    assert_ne!(of_first, place(&second), "the first is still being written");
    drop(first);
    assert_eq!(of_first, place(&freeze()));
    assert_eq!(second.tensor_refs().digest(), state.digest().unwrap());
}

#[test]
fn what_is_written_is_read_back() {
    let folder = tempfile::tempdir().unwrap();
    let report = write(folder.path(), &snapshot(7).tensor_refs(), &metadata()).unwrap();
    let (manifest, read_back) = read(&folder.path().join(report.name.as_str())).unwrap();
    assert_eq!(read_back, snapshot(7));
    assert_eq!(
        (manifest.state_digest, manifest.n_samples),
        (report.state_digest, 5_000)
    );
    assert_eq!(manifest.recipe, metadata().recipe);
    let left: Vec<_> = fs::read_dir(folder.path())
        .unwrap()
        .map(|e| e.unwrap().file_name())
        .collect();
    assert_eq!(left, [report.name.as_str()], "nothing is left beside it");
    let mode = |file: &str| {
        let path = folder.path().join(report.name.as_str()).join(file);
        fs::metadata(path).unwrap().permissions()
    };
    assert_eq!(
        mode(STATE_FILE),
        mode(MANIFEST_FILE),
        "who may read one may read both"
    );
}

#[test]
fn a_checkpoint_that_cannot_be_written_says_what_to_do_and_leaves_no_half() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("a-file");
    fs::write(&file, "").unwrap();
    let said = write(&file, &snapshot(7).tensor_refs(), &metadata())
        .unwrap_err()
        .to_string();
    assert!(
        said.contains("a-file/step-000000007") && said.contains("check the disk"),
        "{said}"
    );
    let full = io::Error::from(io::ErrorKind::StorageFull);
    assert_eq!(disk_advice(&full), "make room there");
    let checkpoints = folder.path().join("removed/checkpoints");
    let said = write(&checkpoints, &snapshot(7).tensor_refs(), &metadata()).unwrap_err();
    assert!(said.to_string().contains("create the folder again"), "{said}");
}

#[test]
fn the_same_step_may_be_written_again() {
    let folder = tempfile::tempdir().unwrap();
    fs::create_dir_all(folder.path().join(".step-000000007.tmp/left over")).unwrap();
    let again = [(); 2].map(|()| {
        let mut report = write(folder.path(), &snapshot(7).tensor_refs(), &metadata()).unwrap();
        report.cost = CheckpointCost::default();
        report
    });
    assert_eq!(again[0], again[1]);
}

#[test]
fn damage_is_found_wherever_it_is() {
    for file in [STATE_FILE, MANIFEST_FILE] {
        let folder = tempfile::tempdir().unwrap();
        let report = write(folder.path(), &snapshot(7).tensor_refs(), &metadata()).unwrap();
        let checkpoint = folder.path().join(report.name.as_str());
        let path = checkpoint.join(file);
        let mut bytes = fs::read(&path).unwrap();
        let last = bytes.len() - 1;
        bytes[last] ^= 1;
        fs::write(&path, &bytes).unwrap();
        assert!(
            matches!(read(&checkpoint), Err(CheckpointError::Damaged { .. })),
            "{file}"
        );
        fs::remove_file(&path).unwrap();
        assert!(
            matches!(read(&checkpoint), Err(CheckpointError::Read { .. })),
            "{file}"
        );
    }
}

#[test]
fn a_run_stands_for_its_newest_checkpoint() {
    let output = tempfile::tempdir().unwrap();
    let checkpoints = output.path().join("checkpoints");
    for step in [900, 1_000, 20] {
        write(&checkpoints, &snapshot(step).tensor_refs(), &metadata()).unwrap();
    }
    let newest = checkpoints.join("step-000001000");
    for path in [output.path(), &checkpoints, &newest] {
        assert_eq!(find(path), newest);
    }
    assert_eq!(find(Path::new("/nowhere")), Path::new("/nowhere"));
}

#[test]
fn a_digest_sees_every_part_of_a_state() {
    let plain = snapshot(7);
    let mut others = vec![snapshot(8)];
    let mut changed = |change: fn(&mut NamedBytes)| {
        let mut other = plain.clone();
        other.tensors.values_mut().for_each(change);
        others.push(other);
    };
    changed(|tensor| tensor.bytes[3] ^= 1);
    changed(|tensor| tensor.shape = vec![1, 2]);
    changed(|tensor| tensor.dtype = Dtype::I32);
    for other in others {
        assert_ne!(plain.digest(), other.digest());
    }
}

#[test]
fn an_earlier_generation_does_not_overwrite_the_checkpoint_of_a_later_one() {
    let folder = tempfile::tempdir().unwrap();
    for (generation, kept) in [(2, 2), (1, 2), (3, 3)] {
        let origin = Some(m2t_common::protocol::manifest::Origin {
            run: "run".into(),
            generation: m2t_common::Generation(generation),
            data: "data".into(),
            last_step: None,
        });
        write(
            folder.path(),
            &snapshot(7).tensor_refs(),
            &CheckpointMetadata { origin, ..metadata() },
        )
        .unwrap();

        let stored = manifest(&folder.path().join("step-000000007")).unwrap();
        assert_eq!(stored.origin.unwrap().generation.0, kept);
    }
}
