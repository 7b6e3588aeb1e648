//! A fake daemon: starts trainers, and exchanges messages with them.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Write};
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use m2t_common::protocol::machine::{StateSource, StopRequest};
use m2t_common::protocol::manifest::CheckpointName;
use m2t_common::protocol::placement::{Placement, PreferredRanks};
use m2t_common::protocol::report::{DeviceEvent, Rendezvous};
use m2t_common::protocol::trainer::{FromTrainer, GenerationConfig, Prepare, ToTrainer};
use m2t_common::recipe::resolve::RecipeSource;
use m2t_common::recipe::{Recipe, resolve};
use m2t_common::{DeviceId, DeviceIndex, Generation, Step};
use m2t_data::synth::{Synth, generate};
use tempfile::TempDir;

pub(crate) const HERE: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
/// Timeout for any one answer, far above what a busy machine needs.
const PATIENCE: Duration = Duration::from_secs(300);

/// No test reaches the end of this run, however late its messages are.
const EXPERIMENT: &str = "arch = \"resnet18\"\nchannels = 4\nstem = \"small\"\nhidden_dim = 16\nlow_dim = 8\npixels = 16\n\
    world = 3\nbatch = 12\nlr256 = 0.5\nsteps = 100000\nwarmup_epochs = 0\nreduction = \"exact\"\ncpu_kernels = \"m2t2\"\n";
pub(crate) const STEPS_PER_EPOCH: u64 = 10;

pub(crate) struct Run {
    folder: TempDir,
    pub(crate) recipe: Recipe,
    n_samples: u64,
}

impl Run {
    pub(crate) fn new(sets: &[String]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let made = generate(&Synth {
            classes: 2,
            train_per_class: 60,
            val_per_class: 1,
            pixels: 32,
            ..Synth::new(folder.path().join("data"))
        });
        let source = RecipeSource::Experiment {
            name: "regroup",
            toml: EXPERIMENT,
        };
        std::fs::create_dir(folder.path().join("output")).unwrap();
        Self {
            folder,
            recipe: resolve(source, sets, None).unwrap(),
            n_samples: made.unwrap().train,
        }
    }

    pub(crate) fn data(&self) -> PathBuf {
        self.folder.path().join("data/train")
    }

    pub(crate) fn has_checkpoint(&self, step: Step) -> bool {
        let checkpoints = self.folder.path().join("output/checkpoints");
        checkpoints.join(CheckpointName::new(step).as_str()).exists()
    }

    pub(crate) fn start(
        &self,
        generation: u64,
        placement: &Placement,
        device: u32,
        from: &StateSource,
    ) -> GenerationConfig {
        GenerationConfig {
            data: self.data(),
            n_samples: self.n_samples,
            output: self.folder.path().join("output"),
            start_from: from.clone(),
            ..config(&self.recipe, generation, placement, device)
        }
    }
}

/// Returns the start of a device from the initial state, with eight samples and without folders.
pub(crate) fn config(
    recipe: &Recipe,
    generation: u64,
    placement: &Placement,
    device: u32,
) -> GenerationConfig {
    GenerationConfig {
        start_digest: None,
        stop_request: StopRequest::Continue,
        is_start_evaluated: false,
        n_mismatches: 0,
        is_left_alone: false,
        stretches: Vec::new(),
        generation: Generation(generation),
        device: id(device),
        placement: placement.clone(),
        recipe: recipe.clone(),
        data: PathBuf::new(),
        bound: None,
        n_samples: 8,
        output: PathBuf::new(),
        output_kind: Default::default(),
        probe: None,
        versions: Vec::new(),
        start_from: StateSource::Initial,
        address: HERE,
        ports: None,
        origin: None,
    }
}

pub(crate) fn id(device: u32) -> DeviceId {
    DeviceId {
        machine: "here".parse().unwrap(),
        index: DeviceIndex(device),
    }
}

pub(crate) fn place(devices: &[u32]) -> Placement {
    let devices: Vec<DeviceId> = devices.iter().map(|&device| id(device)).collect();
    Placement::place(3, &devices, &PreferredRanks::new()).unwrap()
}

pub(crate) fn from_peer(device: u32, step: Step) -> StateSource {
    StateSource::Peer {
        device: id(device),
        step,
        desynced: BTreeSet::new(),
    }
}

pub(crate) struct Device {
    pub(crate) number: u32,
    /// The loss and the norm of the gradient of each step that it has reported.
    pub(crate) steps: BTreeMap<Step, [f64; 2]>,
    process: Child,
    lines: UnixStream,
    heard: Receiver<FromTrainer>,
}

impl Device {
    /// Starts the program without sending a message.
    fn spawn(run: &Run, number: u32) -> Self {
        let socket = tempfile::Builder::new()
            .prefix("link")
            .make_in(run.folder.path(), |path| UnixListener::bind(path))
            .unwrap();
        let process = Command::new(env!("CARGO_BIN_EXE_m2t-trainer"))
            .args(["run", "--daemon-version", env!("CARGO_PKG_VERSION"), "--link"])
            .arg(socket.path())
            .spawn()
            .unwrap();
        let (connected, connection) = channel();
        let (said, heard) = channel();
        std::thread::spawn(move || {
            let (stream, _) = socket.as_file().accept().unwrap();
            connected.send(stream.try_clone().unwrap()).unwrap();
            for line in BufReader::new(stream).lines() {
                let Ok(line) = line else { return };
                let line: FromTrainer = serde_json::from_str(&line).unwrap();
                if line.event == DeviceEvent::Progress {
                    continue; // It comes whenever a busy machine is slow.
                }
                if said.send(line).is_err() {
                    return;
                }
            }
        });
        Self {
            number,
            steps: BTreeMap::new(),
            process,
            lines: connection.recv_timeout(PATIENCE).expect("the trainer connects"),
            heard,
        }
    }

    /// Starts the program, and waits until it is on standby.
    pub(crate) fn warm(run: &Run, number: u32) -> Self {
        let mut device = Self::spawn(run, number);
        device.tell(&ToTrainer::Prepare(Box::new(Prepare {
            recipe: run.recipe.clone(),
            data: run.data(),
            bound: None,
            output: "".into(),
            is_late: false,
        })));
        assert_eq!(device.hear_event(0), DeviceEvent::Standby);
        device
    }

    fn tell(&mut self, line: &ToTrainer) {
        let mut text = serde_json::to_vec(line).unwrap();
        text.push(b'\n');
        self.lines.write_all(&text).unwrap();
    }

    pub(crate) fn start(&mut self, config: GenerationConfig) {
        self.tell(&ToTrainer::Start(Box::new(config)));
    }

    pub(crate) fn join(&mut self, generation: u64, rendezvous: &Rendezvous) {
        self.tell(&ToTrainer::Join {
            generation: Generation(generation),
            rendezvous: rendezvous.clone(),
        });
    }

    pub(crate) fn hold(&mut self, generation: u64) {
        let generation = Generation(generation);
        self.tell(&ToTrainer::Quiesce { generation });
    }

    pub(crate) fn boundary(&mut self, generation: u64, stop_request: StopRequest) {
        let generation = Generation(generation);
        self.tell(&ToTrainer::RequestStop {
            generation,
            stop_request,
        });
    }

    fn hear(&mut self) -> FromTrainer {
        let heard = self.heard.recv_timeout(PATIENCE);
        let said = heard.unwrap_or_else(|error| panic!("device {} does not answer: {error}", self.number));
        if let DeviceEvent::Stepped(report) = &said.event {
            self.steps
                .insert(report.step, [report.loss, report.gradient_norm]);
        }
        said
    }

    /// Waits for an event that is neither a step nor a checkpoint.
    pub(crate) fn hear_event(&mut self, generation: u64) -> DeviceEvent {
        loop {
            let said = self.hear();
            if !matches!(said.event, DeviceEvent::Stepped(_) | DeviceEvent::Checkpointed(_)) {
                assert_eq!(said.generation, Generation(generation), "{said:?}");
                return said.event;
            }
        }
    }

    pub(crate) fn hear_step(&mut self, step: u64) {
        loop {
            match self.hear().event {
                DeviceEvent::Stepped(report) if report.step.0 >= step => return,
                DeviceEvent::Stepped(_) | DeviceEvent::Checkpointed(_) => {}
                event => panic!("device {}: expected step {step}: {event:?}", self.number),
            }
        }
    }

    /// Waits until the device has quiesced with a state. Returns its step, and why its group broke.
    pub(crate) fn hear_held(&mut self, generation: u64) -> (Step, Option<String>) {
        match self.hear_event(generation) {
            DeviceEvent::Quiesced { step, broken } => (step, broken),
            event => panic!("device {}: not quiesced: {event:?}", self.number),
        }
    }

    /// Waits until the process has stopped at a step boundary. Returns the step.
    pub(crate) fn hear_stopped(&mut self, generation: u64) -> Step {
        let event = self.hear_event(generation);
        let DeviceEvent::Stopped { step } = event else {
            panic!("device {}: not stopped: {event:?}", self.number);
        };
        assert!(self.process.wait().unwrap().success());
        step
    }

    pub(crate) fn hear_rendezvous(&mut self, generation: u64) -> Rendezvous {
        match self.hear_event(generation) {
            DeviceEvent::Rendezvous { rendezvous } => rendezvous,
            event => panic!("expected a rendezvous: {event:?}"),
        }
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Starts a generation on these devices, and connects them. Returns its first step.
pub(crate) fn meet(run: &Run, generation: u64, devices: &mut [Device], from: &StateSource) -> Step {
    begin(run, generation, devices, from);
    gather(generation, devices)
}

/// Starts a generation without connecting its devices.
pub(crate) fn begin(run: &Run, generation: u64, devices: &mut [Device], from: &StateSource) {
    let numbers: Vec<u32> = devices.iter().map(|device| device.number).collect();
    let placement = place(&numbers);
    for device in devices.iter_mut() {
        device.start(run.start(generation, &placement, device.number, from));
    }
}

/// Connects the devices of a generation. Returns the step at which they are ready.
pub(crate) fn gather(generation: u64, devices: &mut [Device]) -> Step {
    if let [first, others @ ..] = devices
        && !others.is_empty()
    {
        let rendezvous = first.hear_rendezvous(generation);
        for device in others {
            device.join(generation, &rendezvous);
        }
    }
    let ready = devices
        .iter_mut()
        .map(|device| match device.hear_event(generation) {
            DeviceEvent::Ready { step } => step,
            other => panic!("device {}: not ready: {other:?}", device.number),
        });
    let steps: Vec<Step> = ready.collect();
    assert!(steps.iter().all(|step| *step == steps[0]), "{steps:?}");
    steps[0]
}
