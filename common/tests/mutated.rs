//! Fuzz test: mutated protocol lines, manifests, statuses and recipes must not cause a panic or use much
//! memory. `M2T_MUTANTS` sets the number of mutants.
//!
//! This is a separate program, because the allocator counts the memory of all tests in a process. A
//! failure names the number of the mutant, which reproduces it.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]
#![expect(clippy::print_stdout, reason = "a test prints what it measured")]

mod mutated {
    pub(crate) mod hold;
    #[expect(dead_code, reason = "the tests of the wire use all of it")]
    pub(crate) mod messages;
    pub(crate) mod mutator;
}

use std::time::Duration;

use m2t_common::protocol::access::{ChannelBinding, Credential, Fingerprint, Keys, Role, Token, TokenId};
use m2t_common::protocol::machine::{StateSource, StopRequest};
use m2t_common::protocol::manifest::{CheckpointName, FORMAT, FileEntry, Manifest, STATE_FILE};
use m2t_common::protocol::placement::{DevicePlacement, Placement};
use m2t_common::protocol::report::{DeviceEvent, Rendezvous};
use m2t_common::protocol::status::Status;
use m2t_common::protocol::trainer::{FromTrainer, GenerationConfig, Prepare, ToTrainer};
use m2t_common::recipe::resolve::RecipeSource;
use m2t_common::recipe::{resolve, resolve_with_origins};
use m2t_common::{DeviceId, DeviceIndex, Generation, Rank, Recipe, Step, Timestamp};
use mutated::hold::read_all;
use mutated::mutator::{Whole, how_many};
use peak_alloc::PeakAlloc;

#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;

/// Most memory for reading one mutant, in bytes.
const MOST: usize = 16 << 20;

fn recipe() -> Recipe {
    resolve(RecipeSource::Preset("8x_v100_100e"), &[], None).unwrap()
}

fn to_trainer() -> Vec<ToTrainer> {
    let generation = Generation(3);
    let device = |index| DeviceId {
        machine: "node-1".parse().unwrap(),
        index: DeviceIndex(index),
    };
    let start = |start_from| {
        ToTrainer::Start(Box::new(GenerationConfig {
            start_digest: None,
            stop_request: StopRequest::Continue,
            is_start_evaluated: false,
            n_mismatches: 0,
            is_left_alone: false,
            stretches: Vec::new(),
            generation,
            device: device(0),
            bound: None,
            placement: Placement {
                devices: vec![
                    DevicePlacement {
                        device: device(0),
                        ranks: vec![Rank(0), Rank(1)],
                        slices: Vec::new(),
                    },
                    DevicePlacement {
                        device: device(1),
                        ranks: vec![Rank(2)],
                        slices: Vec::new(),
                    },
                ],
            },
            recipe: recipe(),
            data: "/data".into(),
            n_samples: 1_281_167,
            output: "/outputs/a".into(),
            output_kind: Default::default(),
            probe: None,
            versions: Vec::new(),
            start_from,
            address: "10.0.0.1".parse().unwrap(),
            ports: None,
            origin: None,
        }))
    };
    vec![
        ToTrainer::Prepare(Box::new(Prepare {
            recipe: recipe(),
            data: "/data".into(),
            bound: None,
            output: "/run".into(),
            is_late: true,
        })),
        start(StateSource::Initial),
        start(StateSource::Checkpoint(CheckpointName::new(Step(400)))),
        start(StateSource::Peer {
            device: device(1),
            step: Step(7),
            desynced: [device(0)].into(),
        }),
        ToTrainer::Join {
            generation,
            rendezvous: Rendezvous(vec![0, 255]),
        },
        ToTrainer::RequestStop {
            generation,
            stop_request: StopRequest::Stop,
        },
        ToTrainer::Quiesce { generation },
    ]
}

fn json(name: &str, value: &impl serde::Serialize) -> Whole {
    (name.to_owned(), serde_json::to_vec(value).unwrap())
}

fn wholes() -> Vec<Whole> {
    let generation = Generation(3);
    let from_trainers = mutated::messages::events()
        .into_iter()
        .map(|event| json("a trainer's line", &FromTrainer { generation, event }));
    let to_trainers = to_trainer()
        .into_iter()
        .map(|line| json("a daemon's line", &line));
    let manifest = Manifest {
        format: FORMAT,
        step: Step(400),
        n_samples: 1_281_167,
        recipe_digest: recipe().digest(),
        recipe: recipe(),
        state_digest: "abc".into(),
        files: vec![FileEntry {
            name: STATE_FILE.into(),
            size: 9,
            blake3: "00".into(),
        }],
        network_digests: None,
        measures: std::collections::BTreeMap::new(),
        chain: None,
        origin: None,
    };
    let experiment = "base = \"32x_v100_100e\"\nsteps = 40\nmilestones = [3, 4]\n[augment]\nhue = 0.1\n[run]\nread_timeout = \"1s\"\n";
    let status = include_str!("../../docs/status.json");
    from_trainers
        .chain(to_trainers)
        .chain([
            json("a manifest", &manifest),
            (
                "the defaults".to_owned(),
                include_bytes!("../../deploy/config/defaults.toml").to_vec(),
            ),
            ("an experiment".to_owned(), experiment.as_bytes().to_vec()),
            ("a setting".to_owned(), b"augment.blur_sigma=[0.1, 2.0]".to_vec()),
            ("a setting".to_owned(), b"run.heartbeat_timeout=3s".to_vec()),
            ("a status".to_owned(), status.as_bytes().to_vec()),
            ("a token".to_owned(), token().expose().into_bytes()),
            (
                "a bearer".to_owned(),
                format!("Bearer {}", token().expose()).into_bytes(),
            ),
            (
                "a credential".to_owned(),
                Credential::of(&token(), &HERE).to_string().into_bytes(),
            ),
            json("the keys", &keys()),
        ])
        .collect()
}

const HERE: ChannelBinding = ChannelBinding([1; 32]);
const NOW: Timestamp = Timestamp(1_798_000_000_000);

fn keys() -> Keys {
    let mut keys = Keys::default();
    keys.rotate([7; 32], NOW);
    keys.revoke(TokenId(3));
    keys
}

fn token() -> Token {
    let expires = NOW.after(Duration::from_secs(3600));
    let made = keys().issue_token(Role::Viewer, TokenId(7), expires, Fingerprint::of(b"certificate"));
    made.unwrap()
}

fn read_access(text: &str) -> bool {
    let keys = keys();
    let mut is_something = false;
    if let Ok(read) = text.parse::<Token>() {
        is_something = true;
        assert_eq!(read.expose(), text.trim(), "there is one way to write a token");
    }
    if let Ok(bearer) = Token::from_bearer(text) {
        is_something = true;
        let Token { grant, secret, .. } = token();
        let is_honest = bearer.grant == grant && bearer.secret == secret;
        assert_eq!(keys.check_token(&bearer, NOW).is_ok(), is_honest, "{text}");
    }
    if let Ok(from_trainers) = text.parse::<Credential>() {
        is_something = true;
        let is_honest = from_trainers == Credential::of(&token(), &HERE);
        assert_eq!(
            keys.check_proof(&from_trainers, &HERE, NOW).is_ok(),
            is_honest,
            "{text}"
        );
    }
    is_something
}

/// Calls what programs call on a recipe that they received.
fn ask(recipe: &Recipe) {
    let _ = (recipe.digest(), recipe.global_batch());
    for n_samples in [0, 1, 24, 1_281_167, u64::MAX] {
        if let Ok(plan) = recipe.plan(n_samples) {
            for step in [Step(0), Step(1), Step(1_000_000)] {
                let calendar = m2t_common::recipe::calendar::Calendar::new(recipe, &plan);
                let _ = (recipe.is_desync_check(step), calendar.saves(step));
            }
        }
    }
}

/// Reads a mutant as every type that programs receive. Returns whether it was valid as one of them.
fn read(bytes: &[u8]) -> bool {
    let mut is_something = false;
    if let Ok(from_trainers) = serde_json::from_slice::<FromTrainer>(bytes) {
        is_something = true;
        if let DeviceEvent::Checkpointed(report) = &from_trainers.event {
            let _ = report.name.step();
        }
        serde_json::to_vec(&from_trainers).unwrap();
    }
    if let Ok(line) = serde_json::from_slice::<ToTrainer>(bytes) {
        is_something = true;
        match &line {
            ToTrainer::Start(start) => {
                let _ = start.start_from.step();
                ask(&start.recipe);
            }
            ToTrainer::Prepare(prepare) => ask(&prepare.recipe),
            ToTrainer::Join { .. }
            | ToTrainer::RequestStop { .. }
            | ToTrainer::Quiesce { .. }
            | ToTrainer::Delivered { .. } => {}
        }
        serde_json::to_vec(&line).unwrap();
    }
    if let Ok(manifest) = serde_json::from_slice::<Manifest>(bytes) {
        is_something = true;
        ask(&manifest.recipe);
        let _ = manifest.recipe.differences(&recipe());
    }
    is_something |= serde_json::from_slice::<Status>(bytes).is_ok();
    if let Ok(mut keys) = serde_json::from_slice::<Keys>(bytes) {
        is_something = true;
        keys.rotate([9; 32], NOW);
        let _ = keys.issue_token(Role::Worker, TokenId(1), NOW, Fingerprint::of(b"certificate"));
    }
    if let Ok(text) = std::str::from_utf8(bytes) {
        is_something |= read_access(text);
        for attempt in [
            resolve_with_origins(
                RecipeSource::Experiment {
                    name: "mutant",
                    toml: text,
                },
                &[],
                None,
            ),
            resolve_with_origins(RecipeSource::Preset("8x_v100_100e"), &[text.to_owned()], None),
        ] {
            match attempt {
                Ok(resolved) => {
                    is_something = true;
                    ask(&resolved.recipe);
                }
                Err(refused) => assert!(!refused.to_string().is_empty()),
            }
        }
    }
    is_something
}

fn read_mutants(n: u64) {
    let wholes = wholes();
    for (name, bytes) in &wholes {
        assert!(
            read(bytes),
            "{name} is refused: {}",
            String::from_utf8_lossy(bytes)
        );
    }
    read_all(&MEMORY, MOST, (&wholes, n), read);
}

#[test]
fn mutants_are_read_or_refused_in_bounded_memory() {
    read_mutants(how_many(3_000));
}

mod soak {
    #[test]
    fn many_mutants_are_read_or_refused() {
        super::read_mutants(50_000);
    }
}
