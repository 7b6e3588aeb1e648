//! Which devices keep, receive or lose a state, also if the transfer is interrupted. The group is simulated.

use std::sync::Mutex;

use m2t_common::protocol::machine::StopRequest;
use m2t_common::protocol::placement::{Placement, PreferredRanks};
use m2t_common::recipe::resolve::RecipeSource;
use m2t_common::recipe::{Recipe, resolve};
use m2t_common::{DeviceIndex, Generation, Rank};
use m2t_torch::collective::{Operation, Proof, ReduceOp, SingleDevice};
use tch::{Device, Kind};

use super::*;

const RANKS: [Rank; 1] = [Rank(0)];
const DONATION: StateTransfer = StateTransfer {
    root: 0,
    step: Step(5),
};

fn recipe() -> Recipe {
    let toml = "arch = \"resnet18\"\nchannels = 8\nstem = \"small\"\nhidden_dim = 8\nlow_dim = 4\npixels = 16\n\
                world = 1\nbatch = 4\nlr256 = 2.0\nsteps = 3\nwarmup_epochs = 0\n";
    let name = "donation";
    resolve(RecipeSource::Experiment { name, toml }, &[], None).unwrap()
}

fn state(value: f64, step: u64) -> State {
    let mut state = State::blank(
        &recipe(),
        &m2t_encoder::state::spec(&recipe()),
        &RANKS,
        Device::Cpu,
    );
    for mut vector in vectors(&state) {
        let _ = vector.fill_(value);
    }
    state.step = Step(step);
    state
}

fn values(state: &State) -> Vec<f64> {
    let ends = vectors(state).into_iter().flat_map(|vector| {
        let last = vector.numel() as i64 - 1;
        [0, last].map(|i| vector.double_value(&[i]))
    });
    ends.collect()
}

/// A simulated group. A broadcast from another device fills the tensor with sevens.
struct Played {
    index: usize,
    others_need: bool,
    broken_after: usize,
    broadcasts: Mutex<usize>,
}

fn played(index: usize, others_need: bool) -> Played {
    Played {
        index,
        others_need,
        broken_after: usize::MAX,
        broadcasts: Mutex::new(0),
    }
}

impl Collective for Played {
    fn size(&self) -> usize {
        3
    }

    fn index(&self) -> usize {
        self.index
    }

    fn tensor_device(&self) -> Option<Device> {
        None
    }

    fn start(&self, operation: Operation, tensor: &Tensor) -> Result<Handle, TorchError> {
        SingleDevice::default().start(operation, tensor)
    }

    fn all_reduce(&self, tensor: &Tensor, op: ReduceOp) -> Result<Handle, TorchError> {
        // The other devices have the step and no online probe, except for the second if it needs the state.
        for other in (0..3).filter(|other| *other != self.index) {
            let has_step = !(self.others_need && other == 1);
            let _ = tensor
                .view([3, -1])
                .get(other as i64)
                .get(0)
                .fill_(i64::from(has_step));
        }
        SingleDevice::default().all_reduce(tensor, op)
    }

    fn broadcast(&self, tensor: &Tensor, root: usize) -> Result<Handle, TorchError> {
        let mut broadcasts = self.broadcasts.lock().unwrap();
        *broadcasts += 1;
        if *broadcasts > self.broken_after {
            return Err(TorchError::Aborted);
        }
        if root != self.index {
            let _ = tensor.shallow_clone().fill_(7.0);
        }
        SingleDevice::default().broadcast(tensor, root)
    }

    fn prove(&self) -> Result<Proof, TorchError> {
        Ok(Proof::needless())
    }

    fn barrier(&self) -> Result<Handle, TorchError> {
        SingleDevice::default().barrier()
    }

    fn check_health(&self) -> Result<(), TorchError> {
        Ok(())
    }

    fn abort(&self) {}
}

fn share(kept: &mut Option<State>, group: &Played) -> Result<(), TorchError> {
    DONATION.broadcast(
        kept,
        || {
            State::blank(
                &recipe(),
                &m2t_encoder::state::spec(&recipe()),
                &RANKS,
                Device::Cpu,
            )
        },
        group,
    )
}

#[test]
fn nothing_is_sent_where_all_have_it() {
    let group = played(1, false);
    let mut kept = Some(state(3.0, 5));
    share(&mut kept, &group).unwrap();
    assert_eq!(*group.broadcasts.lock().unwrap(), 0);
    assert!(values(&kept.unwrap()).iter().all(|v| *v == 3.0));
}

#[test]
fn whoever_is_new_or_behind_gets_all_of_it() {
    for before in [None, Some(state(3.0, 4))] {
        let mut kept = before;
        share(&mut kept, &played(1, false)).unwrap();
        let state = kept.unwrap();
        assert_eq!(state.step, Step(5));
        assert!(values(&state).iter().all(|v| *v == 7.0), "{:?}", values(&state));
    }
}

#[test]
fn a_device_whose_online_probe_the_source_lacks_takes_the_state_without_it() {
    let mut own = state(3.0, 5);
    own.add_online_probe(&recipe(), 2);
    let mut kept = Some(own);
    share(&mut kept, &played(1, false)).unwrap();
    assert!(kept.unwrap().online_probe.is_none());
}

#[test]
fn donor_and_keeper_are_left_as_they_were() {
    for index in [0, 2] {
        for broken_after in [usize::MAX, 3, 0] {
            let group = Played {
                broken_after,
                ..played(index, true)
            };
            let mut kept = Some(state(3.0, 5));
            assert_eq!(share(&mut kept, &group).is_ok(), broken_after == usize::MAX);
            assert!(*group.broadcasts.lock().unwrap() > 0);
            assert!(values(&kept.unwrap()).iter().all(|v| *v == 3.0));
        }
    }
}

#[test]
fn a_receiver_that_is_cut_off_has_no_state() {
    for broken_after in [0, 3, 6] {
        let group = Played {
            broken_after,
            ..played(1, true)
        };
        let mut kept = Some(state(3.0, 4));
        assert!(share(&mut kept, &group).is_err());
        assert!(kept.is_none());
    }
}

fn device(index: u32) -> DeviceId {
    DeviceId {
        machine: "here".parse().unwrap(),
        index: DeviceIndex(index),
    }
}

fn start() -> GenerationConfig {
    GenerationConfig {
        start_digest: None,
        stop_request: StopRequest::Continue,
        is_start_evaluated: false,
        n_mismatches: 0,
        is_left_alone: false,
        stretches: Vec::new(),
        generation: Generation(2),
        device: device(0),
        placement: Placement::place(1, &[device(0)], &PreferredRanks::new()).unwrap(),
        recipe: recipe(),
        data: "data".into(),
        bound: None,
        n_samples: 100,
        output: "output".into(),
        output_kind: Default::default(),
        probe: None,
        versions: Vec::new(),
        start_from: StateSource::Initial,
        address: "127.0.0.1".parse().unwrap(),
        ports: None,
        origin: None,
    }
}

#[test]
fn a_device_with_a_flipped_bit_is_seen_by_its_digest_and_takes_the_donors_state() {
    let sound = state(7.0, 5);
    let flawed = state(7.0, 5);
    let digest = |state: &State| state.digest().unwrap();
    assert_eq!(digest(&flawed), digest(&sound));
    let whole = sound.snapshot(1, &SingleDevice::default()).unwrap();
    assert_eq!(digest(&sound), whole.digest(), "the digest of a checkpoint");
    let mut bits = flawed.buffers[0].1.view_dtype(Kind::Int).get(17);
    bits += 1;
    assert_ne!(digest(&flawed), digest(&sound));
    assert_eq!(flawed.step, sound.step);

    let mut config = start();
    let mut kept = Some(flawed);
    for (distrusted, mended) in [(1, false), (0, true)] {
        config.start_from = StateSource::Peer {
            device: device(2),
            step: Step(5),
            desynced: [device(distrusted)].into(),
        };
        drop_desynced(&config, &mut kept);
        share(&mut kept, &played(1, false)).unwrap();
        assert_eq!(digest(kept.as_ref().unwrap()) == digest(&sound), mended);
    }
}

#[test]
fn who_cannot_give_is_told_why() {
    let mut config = start();
    let check = |config: &GenerationConfig, source, kept| {
        StateTransfer::check(config, &device(source), Step(5), kept).unwrap_err()
    };
    assert!(StateTransfer::check(&config, &device(0), Step(5), Some(Step(5))).is_ok());
    for (source, kept, said) in [
        (1, Some(Step(5)), "here:1 is not in the placement"),
        (0, Some(Step(4)), "is at step 4"),
        (0, None, "has none"),
    ] {
        let error = check(&config, source, kept).to_string();
        assert!(error.contains(said), "{error}");
    }
    config.recipe.training.teacher_statistics = TeacherStatistics::Local;
    let error = check(&config, 0, Some(Step(5)));
    assert_eq!(error, PeerRecoveryError::PerRankStatistics(device(0)));
}
