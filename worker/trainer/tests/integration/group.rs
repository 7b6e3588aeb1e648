//! Groups of GPUs as trainers form them: the exchange of the id, quiescing at each stage, and aborts that
//! hang. The GPUs and NCCL are the fakes of m2t-torch's tests; devices are threads.

use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use m2t_common::Generation;
use m2t_common::protocol::placement::{Placement, PreferredRanks};
use m2t_common::protocol::report::{DeviceEvent, Rendezvous};
use m2t_common::protocol::trainer::GenerationConfig;
use m2t_common::recipe::resolve;
use m2t_common::recipe::resolve::RecipeSource;
use m2t_data::Index;
use m2t_encoder::hardware::Hardware;
use m2t_torch::TorchError;
use m2t_torch::collective::nccl::NcclTimeouts;
use m2t_torch::collective::{Collective, ReduceOp};
use m2t_training::link::EventSink;
use m2t_training::link::membership::Membership;
use m2t_training::process::group;
use m2t_training::training::context::GenerationContext;
use m2t_training::training::group_exit::GroupExit;
use tch::Tensor;

use crate::daemon::{config, id};
use crate::fake::Fake;

/// The shortest timeout that recipes allow, so that waits end quickly.
const EXPERIMENT: &str = "world = 4\nbatch = 8\n[run]\nheartbeat_timeout = \"100ms\"\n";

/// Acts as daemons and coordinator of one generation: passes on the first device's rendezvous.
struct Devices {
    starts: Vec<GenerationConfig>,
    memberships: Vec<Arc<Membership>>,
    hardware: Hardware,
    index: Arc<Index>,
    heard: Mutex<Vec<Rendezvous>>,
}

impl EventSink for Devices {
    fn send(&self, generation: Generation, event: DeviceEvent) {
        let rendezvous = match event {
            DeviceEvent::Rendezvous { rendezvous } => rendezvous,
            // On a busy machine, any abort may be slow.
            DeviceEvent::Aborting { .. } => return,
            other => panic!("{other:?}"),
        };
        assert_eq!(generation, self.starts[0].generation);
        self.heard.lock().unwrap().push(rendezvous.clone());
        for membership in &self.memberships[1..] {
            membership.set_rendezvous(rendezvous.clone());
        }
    }
}

impl Devices {
    fn new(hardware: &Hardware, size: u32) -> Self {
        let devices = Vec::from_iter((0..size).map(id));
        let source = RecipeSource::Experiment {
            name: "group",
            toml: EXPERIMENT,
        };
        let recipe = resolve(source, &[], None).unwrap();
        let placement = Placement::place(4, &devices, &PreferredRanks::new()).unwrap();
        Self {
            starts: Vec::from_iter((0..size).map(|device| config(&recipe, 7, &placement, device))),
            memberships: Vec::from_iter((0..size).map(|_| Arc::new(Membership::new(Generation(7))))),
            hardware: hardware.clone(),
            index: index_of_one_file(),
            heard: Mutex::default(),
        }
    }

    fn join(&self, device: usize) -> Result<Arc<dyn Collective>, GroupExit> {
        let (config, membership) = (&self.starts[device], &self.memberships[device]);
        let context = GenerationContext::new(config, Arc::clone(&self.index), membership, self)?;
        group::join_group(&context, &self.hardware)
    }

    fn on_all<T: Send>(&self, body: impl Fn(usize) -> T + Sync) -> Vec<T> {
        let body = &body;
        thread::scope(|scope| {
            let devices: Vec<_> = (0..self.starts.len())
                .map(|device| scope.spawn(move || body(device)))
                .collect();
            devices.into_iter().map(|device| device.join().unwrap()).collect()
        })
    }
}

fn index_of_one_file() -> Arc<Index> {
    let folder = tempfile::tempdir().unwrap();
    std::fs::create_dir(folder.path().join("class")).unwrap();
    std::fs::write(folder.path().join("class/image.png"), "not read").unwrap();
    Arc::new(Index::read(folder.path()).unwrap())
}

fn sum(group: &dyn Collective, value: i64) -> Result<i64, TorchError> {
    let tensor = Tensor::from_slice(&[value]);
    group.all_reduce(&tensor, ReduceOp::Sum)?.wait()?;
    Ok(tensor.int64_value(&[0]))
}

fn timeouts(all: Duration) -> NcclTimeouts {
    NcclTimeouts {
        connecting: all,
        operation: all,
        parting: all,
    }
}

fn until(condition: impl Fn() -> bool) {
    while !condition() {
        thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn gpus_meet_by_an_id_in_hexadecimal_and_shares_of_the_cpu_by_an_address() {
    let fake = Fake::new();
    let gpu = Hardware::Gpu(fake.backend());
    for hardware in [&gpu, &Hardware::Cpu] {
        let devices = Devices::new(hardware, 3);
        let sums = devices.on_all(|device| {
            let group = devices.join(device).unwrap();
            assert_eq!((group.index(), group.size()), (device, 3));
            let total = sum(&*group, 1 << device).unwrap();
            group.barrier().unwrap().wait().unwrap();
            devices.memberships[device].leave().unwrap();
            total
        });
        assert_eq!(sums, [7; 3]);
        let heard = devices.heard.into_inner().unwrap();
        let [Rendezvous(bytes)] = &heard[..] else {
            panic!("{heard:?}");
        };
        let is_hex = bytes.len() == 256 && bytes.iter().all(u8::is_ascii_hexdigit);
        assert_eq!(is_hex, matches!(hardware, Hardware::Gpu(_)), "{heard:?}");
    }
    assert_eq!(fake.calls_of("ncclCommInitRankConfig").len(), 3);
    assert_eq!(fake.calls_of("ncclCommFinalize").len(), 3);
}

#[test]
fn a_gpu_alone_needs_no_nccl() {
    let fake = Fake::new();
    let devices = Devices::new(&Hardware::Gpu(fake.backend()), 1);
    let group = devices.join(0).unwrap();
    assert_eq!(sum(&*group, 5).unwrap(), 5);
    assert!(fake.calls().is_empty(), "{:?}", fake.calls());
}

#[test]
fn a_hold_ends_the_wait_for_gpus_that_do_not_come() {
    let fake = Fake::new();
    let devices = Devices::new(&Hardware::Gpu(fake.backend()), 2);
    thread::scope(|scope| {
        let first = scope.spawn(|| devices.join(0).map(drop));
        until(|| fake.calls_of("ncclCommInitRankConfig").len() == 1);
        devices.memberships[0].quiesce();
        assert!(matches!(first.join().unwrap(), Err(GroupExit::Quiesced)));
    });
    assert_eq!(fake.calls_of("ncclCommAbort").len(), 1);
}

#[test]
fn a_hold_ends_an_operation_and_the_same_processes_meet_anew() {
    let fake = Fake::new();
    let hardware = Hardware::Gpu(fake.backend());
    let devices = Devices::new(&hardware, 3);
    let groups = devices.on_all(|device| devices.join(device).unwrap());
    let n_of_connecting = fake.calls_of("ncclAllReduce").len();
    // The third device never starts the operation.
    thread::scope(|scope| {
        let waiters: Vec<_> = groups[..2]
            .iter()
            .map(|group| scope.spawn(|| sum(&**group, 1)))
            .collect();
        until(|| fake.calls_of("ncclAllReduce").len() == n_of_connecting + 2);
        for membership in &devices.memberships {
            membership.quiesce();
        }
        for waiter in waiters {
            assert!(matches!(waiter.join().unwrap(), Err(TorchError::Aborted)));
        }
    });
    for group in &groups {
        let exit = group::abort(&**group, GroupExit::Quiesced, timeouts(Duration::MAX), &drop);
        assert!(matches!(exit, GroupExit::Quiesced), "{exit:?}");
    }
    assert_eq!(fake.calls_of("ncclCommAbort").len(), 3);
    let fewer = Devices::new(&hardware, 2);
    let sums = fewer.on_all(|device| sum(&*fewer.join(device).unwrap(), 1).unwrap());
    assert_eq!(sums, [2, 2]);
}

#[test]
fn a_gpu_that_is_not_let_go_ends_its_process_and_a_peer_that_does_not_come_does_not() {
    let fake = Fake::new();
    let hardware = Hardware::Gpu(fake.backend());
    let devices = Devices::new(&hardware, 2);
    let groups = devices.on_all(|device| devices.join(device).unwrap());
    fake.tell(&["ncclCommAbort 0 hang"]);
    devices.memberships[0].quiesce();
    let heard = Mutex::new(Vec::new());
    let hear = |event| heard.lock().unwrap().push(event);
    let broken = GroupExit::Broken("no peer".to_owned());
    let end = group::abort(&*groups[0], broken, timeouts(Duration::from_secs(2)), &hear);
    let GroupExit::Failed(error) = end else {
        panic!("{end:?}");
    };
    assert!(
        error
            .to_string()
            .starts_with("no peer; the group did not release the GPU"),
        "{error}"
    );
    let reason = "no peer".to_owned();
    assert_eq!(*heard.lock().unwrap(), [DeviceEvent::Aborting { reason }]);

    fake.tell(&["ncclCommInitRankConfig 0 fail 2"]);
    let own = Devices::new(&hardware, 2).join(0).map(drop);
    assert!(matches!(own, Err(GroupExit::NotConnected(_))), "{own:?}");
    fake.tell(&["ncclCommInitRankConfig 0 fail 6"]);
    let broken = Devices::new(&hardware, 2).join(0).map(drop);
    let Err(GroupExit::Broken(reason)) = broken else {
        panic!("{broken:?}");
    };
    assert!(
        reason.starts_with("device 0 of 2 cannot connect with the others: NCCL: "),
        "{reason}"
    );
}

#[test]
fn an_id_that_is_none_fails_in_words() {
    let fake = Fake::new();
    let devices = Devices::new(&Hardware::Gpu(fake.backend()), 2);
    devices.memberships[1].set_rendezvous(Rendezvous(b"10.0.0.1:4711".to_vec()));
    let end = devices.join(1).map(drop);
    let Err(GroupExit::Failed(error)) = end else {
        panic!("{end:?}");
    };
    let text = format!("{error:#}");
    assert!(
        text.contains("13 characters") && text.contains("256 hexadecimal digits"),
        "{text}"
    );
}
