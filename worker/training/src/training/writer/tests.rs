//! The writer's thread, on disks that fail or are slow.

use std::fs;
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use m2t_common::protocol::manifest::STATE_FILE;
use m2t_common::protocol::report::DeviceEvent;
use m2t_common::recipe::resolve::{RecipeSource, resolve};
use m2t_common::{Generation, Rank, Step};
use m2t_encoder::state::frozen::BufferPool;
use m2t_encoder::state::{State, spec};
use m2t_torch::collective::SingleDevice;
use tch::Device;

use super::*;
use crate::link::membership::Quiesced;

fn metadata() -> CheckpointMetadata {
    let name = "small";
    let toml =
        "arch = \"resnet18\"\nchannels = 8\nhidden_dim = 8\nlow_dim = 4\npixels = 32\nworld = 2\nbatch = 8";
    CheckpointMetadata {
        recipe: resolve(RecipeSource::Experiment { name, toml }, &[], None).unwrap(),
        n_samples: 5_000,
        origin: None,
        measures: std::collections::BTreeMap::new(),
    }
}

fn frozen(step: u64) -> FrozenState {
    let recipe = metadata().recipe;
    let mut state = State::initial(&recipe, &spec(&recipe), &[Rank(0), Rank(1)], Device::Cpu);
    state.step = Step(step);
    state
        .freeze(2, &SingleDevice::default(), &BufferPool::default())
        .unwrap()
}

struct RecordedEvents(Mutex<Sender<(Generation, DeviceEvent)>>);

impl EventSink for RecordedEvents {
    fn send(&self, generation: Generation, event: DeviceEvent) {
        self.0.lock().unwrap().send((generation, event)).unwrap();
    }
}

#[test]
fn a_checkpoint_outlives_its_generation_and_a_later_one_takes_the_place_of_one_that_cannot_be_written() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("a-file");
    fs::write(&file, "").unwrap();
    let (sender, reports) = channel();
    let mut writer = CheckpointWriter::start(Arc::new(RecordedEvents(Mutex::new(sender))));
    let job = |generation, folder: &Path, step| CheckpointJob {
        generation: Generation(generation),
        output: folder.to_owned(),
        probe: None,
        frozen: frozen(step),
        stall: Duration::from_millis(3),
        metadata: metadata(),
        policy: WritePolicy::Required,
    };
    let first = Arc::new(Membership::new(Generation(1)));
    writer.write(job(1, &file, 7), &first).unwrap();
    let (generation, event) = reports.recv().unwrap();
    assert_eq!(generation, Generation(1));
    assert!(
        matches!(event, DeviceEvent::CheckpointFailed { step: Step(7), .. }),
        "{event:?}"
    );
    // The writer keeps trying. Quiescing ends the wait for it.
    let waiting = Arc::clone(&first);
    std::thread::scope(|scope| {
        let flush = scope.spawn(|| writer.flush(&waiting));
        first.quiesce();
        assert_eq!(flush.join().unwrap(), Err(Quiesced));
    });
    let second = Arc::new(Membership::new(Generation(2)));
    writer.write(job(2, folder.path(), 9), &second).unwrap();
    writer.flush(&second).unwrap();
    let mut all = reports.try_iter();
    let (generation, last) = all.by_ref().last().unwrap();
    assert_eq!(generation, Generation(2));
    let DeviceEvent::Checkpointed(report) = last else {
        panic!("{last:?}");
    };
    let file = folder.path().join("checkpoints/step-000000009").join(STATE_FILE);
    assert_eq!(
        (report.step, report.cost.stall),
        (Step(9), Duration::from_millis(3))
    );
    assert_eq!(report.cost.n_bytes, fs::metadata(file).unwrap().len());
}

/// Holds up the writer's thread after each checkpoint, like a slow disk.
struct SlowDisk {
    gate: Mutex<()>,
    events: RecordedEvents,
}

impl EventSink for SlowDisk {
    fn send(&self, generation: Generation, event: DeviceEvent) {
        if matches!(event, DeviceEvent::Checkpointed(_)) {
            drop(self.gate.lock().unwrap());
        }
        self.events.send(generation, event);
    }
}

#[test]
fn training_does_not_wait_for_a_disk_that_is_too_slow_for_every_checkpoint() {
    let folder = tempfile::tempdir().unwrap();
    let (sender, reports) = channel();
    let disk = Arc::new(SlowDisk {
        gate: Mutex::new(()),
        events: RecordedEvents(Mutex::new(sender)),
    });
    let mut writer = CheckpointWriter::start(Arc::clone(&disk) as Arc<dyn EventSink>);
    let membership = Arc::new(Membership::new(Generation(1)));
    let slow = disk.gate.lock().unwrap();
    for step in 7..=10 {
        let job = CheckpointJob {
            generation: Generation(1),
            output: folder.path().to_owned(),
            probe: None,
            frozen: frozen(step),
            stall: Duration::ZERO,
            metadata: metadata(),
            policy: WritePolicy::BestEffort,
        };
        writer.write(job, &membership).unwrap();
    }
    let (_, left_out) = reports.recv().unwrap();
    assert!(
        matches!(left_out, DeviceEvent::CheckpointLeftOut { .. }),
        "{left_out:?}"
    );
    drop(slow);
    writer.flush(&membership).unwrap();
    assert!(folder.path().join("checkpoints/step-000000007").exists());
    assert!(!folder.path().join("checkpoints/step-000000010").exists());
}

#[test]
fn nothing_is_written_to_the_folder_of_another_run_and_the_next_generation_ends_the_attempts() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join(".probe"), "of another run").unwrap();
    let (sender, reports) = channel();
    let mut writer = CheckpointWriter::start(Arc::new(RecordedEvents(Mutex::new(sender))));
    let job = CheckpointJob {
        generation: Generation(1),
        output: folder.path().to_owned(),
        probe: Some("of this run".to_owned()),
        frozen: frozen(7),
        stall: Duration::ZERO,
        metadata: metadata(),
        policy: WritePolicy::Required,
    };
    writer
        .write(job, &Arc::new(Membership::new(Generation(1))))
        .unwrap();
    let (_, event) = reports.recv().unwrap();
    assert!(
        format!("{event:?}").contains("another has taken its place"),
        "{event:?}"
    );
    writer.begin(Generation(2));
    writer.flush(&Arc::new(Membership::new(Generation(2)))).unwrap();
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
}
