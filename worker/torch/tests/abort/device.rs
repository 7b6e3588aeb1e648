//! A device as a process: it reads commands from its standard input and prints its answers.
//!
//! ```text
//! open             at ADDRESS               serves a rendezvous store
//! join ADDRESS     joined
//! connect I N      connected                as device I of N
//! sum VALUE        sum RESULT | failed WHY  WHY is `aborted` or `lost`
//! loop N           started                  all-reduces N elements in a loop; the first operation is pending
//!                  looping                  the first operation is done
//!                  broke WHY COUNT          an operation failed after COUNT others
//! enough                                    ends all loops after the same operation: broke never COUNT
//! abort_in MICROS  aborted                  on two threads at once
//! rest             resting                  waits for the end of the loop, if any
//! drop             dropped
//! count            THREADS DESCRIPTORS      of this process
//! settle T D       THREADS DESCRIPTORS      when they are T and D, or after half a minute
//! ```

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use m2t_torch::TorchError;
use m2t_torch::collective::{Collective, Gloo, GlooTimeouts, Handle, ReduceOp, RendezvousStore};
use tch::{Device, Kind, Tensor};

const HERE: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
/// The trainer's timeout. No case may come near it.
const TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Default)]
struct State {
    store: Option<RendezvousStore>,
    group: Option<Arc<Gloo>>,
    looping: Option<JoinHandle<()>>,
    enough: Arc<AtomicBool>,
}

pub(crate) fn obey() -> ! {
    m2t_torch::set_threads(1);
    println!("ready");
    let mut state = State::default();
    for line in std::io::stdin().lines() {
        let line = line.unwrap();
        let words: Vec<&str> = line.split(' ').collect();
        if let Some(answer) = state.answer(&words) {
            println!("{answer}");
        }
    }
    std::process::exit(0)
}

impl State {
    fn answer(&mut self, words: &[&str]) -> Option<String> {
        Some(match *words {
            ["open"] => {
                let store = RendezvousStore::open(HERE, TIMEOUT).unwrap();
                let address = store.invitation();
                self.store = Some(store);
                format!("at {address}")
            }
            ["join", address] => {
                self.store = Some(RendezvousStore::join(address.parse().unwrap(), TIMEOUT).unwrap());
                "joined".to_owned()
            }
            ["connect", index, size] => {
                let place = (index.parse().unwrap(), size.parse().unwrap());
                let store = self.store.take().unwrap();
                let timeouts = GlooTimeouts {
                    connecting: TIMEOUT,
                    operation: TIMEOUT,
                };
                self.group = Some(Arc::new(Gloo::connect(store, HERE, place, timeouts).unwrap()));
                "connected".to_owned()
            }
            ["sum", value] => self.sum(value.parse().unwrap()),
            ["loop", n_elements] => {
                let group = Arc::clone(self.group.as_ref().unwrap());
                self.enough.store(false, Ordering::SeqCst);
                let (n, enough) = (n_elements.parse().unwrap(), Arc::clone(&self.enough));
                self.looping = Some(thread::spawn(move || reduce_on_and_on(&*group, n, &enough)));
                return None;
            }
            ["enough"] => {
                self.enough.store(true, Ordering::SeqCst);
                return None;
            }
            ["abort_in", micros] => self.abort(Duration::from_micros(micros.parse().unwrap())),
            ["rest"] => {
                self.rest();
                "resting".to_owned()
            }
            ["drop"] => {
                self.rest();
                self.group = None;
                "dropped".to_owned()
            }
            ["count"] => count(),
            ["settle", n_threads, n_descriptors] => settle(&format!("{n_threads} {n_descriptors}")),
            _ => panic!("unknown command: {words:?}"),
        })
    }

    fn sum(&self, value: i64) -> String {
        let tensor = Tensor::from_slice(&[value]);
        let group = self.group.as_ref().unwrap();
        match group.all_reduce(&tensor, ReduceOp::Sum).and_then(Handle::wait) {
            Ok(()) => format!("sum {}", tensor.int64_value(&[0])),
            Err(error) => format!("failed {}", reason(&error)),
        }
    }

    /// Spins, because the abort is to happen at an exact moment.
    fn abort(&self, moment: Duration) -> String {
        let group = self.group.as_ref().unwrap();
        let received = Instant::now();
        while received.elapsed() < moment {
            std::hint::spin_loop();
        }
        thread::scope(|scope| {
            scope.spawn(|| group.abort());
            group.abort();
        });
        "aborted".to_owned()
    }

    fn rest(&mut self) {
        if let Some(looping) = self.looping.take() {
            looping.join().unwrap();
        }
    }
}

fn reduce_on_and_on(group: &dyn Collective, n_elements: i64, enough: &AtomicBool) {
    // The last element counts the devices that have had enough, so that all end after the same operation.
    let mut n_done = 0;
    let ended = loop {
        let tensor = Tensor::zeros([n_elements], (Kind::Float, Device::Cpu));
        let _ = tensor
            .narrow(0, n_elements - 1, 1)
            .fill_(f64::from(u8::from(enough.load(Ordering::SeqCst))));
        let result = group.all_reduce(&tensor, ReduceOp::Sum).and_then(|handle| {
            if n_done == 0 {
                println!("started");
            }
            handle.wait()
        });
        if let Err(error) = result {
            break reason(&error);
        }
        n_done += 1;
        if n_done == 1 {
            println!("looping");
        }
        if tensor.double_value(&[n_elements - 1]) > 0.0 {
            break "never";
        }
    };
    println!("broke {ended} {n_done}");
}

fn reason(error: &TorchError) -> &'static str {
    match error {
        TorchError::Aborted => "aborted",
        _ => "lost",
    }
}

/// The descriptor that reads the folder is always included.
fn count() -> String {
    let entries = |folder: &str| std::fs::read_dir(folder).unwrap().count();
    format!("{} {}", entries("/proc/self/task"), entries("/proc/self/fd"))
}

/// A joined thread stays in /proc for a moment.
fn settle(wanted: &str) -> String {
    let begun = Instant::now();
    loop {
        let now = count();
        if now == wanted || begun.elapsed() > Duration::from_secs(30) {
            return now;
        }
        thread::yield_now();
    }
}
