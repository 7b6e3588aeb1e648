//! Connects the devices of a generation to a group.
//!
//! The first device creates the rendezvous, and the others receive it in a `Join` message. For Gloo it is the
//! address of a free port on the first device and a secret, for NCCL a new id in hexadecimal. A device's index in the
//! group follows from its lowest rank, not from the order of joining.
//!
//! Connecting by Gloo blocks and cannot be interrupted, so it runs on a detached thread. After quiescing,
//! that thread ends by its timeout. Connecting by NCCL can be aborted.

use std::error::Error;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use m2t_common::MachineName;
use m2t_common::protocol::machine::StateSource;
use m2t_common::protocol::report::{DeviceEvent, Rendezvous};
use m2t_common::protocol::trainer::{GenerationConfig, OutputKind};
use m2t_common::recipe::timeouts::RunTimeouts;
use m2t_encoder::hardware::Hardware;
use m2t_torch::collective::nccl::{CallFault, NcclBackend, NcclError, NcclTimeouts};
use m2t_torch::collective::{
    Collective, DeviceRelease, Gloo, GlooEndpoint, GlooTimeouts, Nccl, ReduceOp, RendezvousError,
    RendezvousStore, SingleDevice,
};
use m2t_torch::cuda::catch_failure;
use m2t_torch::{TorchError, memory};
use tch::{Device, Kind, Tensor};

use crate::link::membership::Membership;
use crate::training::context::GenerationContext;
use crate::training::group_exit::GroupExit;
use crate::training::reduction::buckets;

/// An abort that waits for no other process ends within this time. NCCL's proxy thread looks for it twice a second.
const PROMPT_ABORT: Duration = Duration::from_secs(1);

/// How device `index` of `size` meets the others.
pub struct Meeting<'a> {
    pub index: usize,
    pub size: usize,
    /// The machine of each device.
    pub machines: Vec<MachineName>,
    /// Where the others reach a CPU device.
    pub endpoint: GlooEndpoint,
    /// Gloo uses them too, but needs none for parting.
    pub timeouts: NcclTimeouts,
    /// Receives the first device's rendezvous.
    pub membership: Arc<Membership>,
    /// Sends an event to the daemon.
    pub send: &'a dyn Fn(DeviceEvent),
}

/// Joins the group of this device. Quiescing aborts it, from the thread that reads the daemon's messages.
pub fn join_group(
    context: &GenerationContext<'_>,
    hardware: &Hardware,
) -> Result<Arc<dyn Collective>, GroupExit> {
    let config = context.config;
    let GenerationConfig {
        device, generation, ..
    } = config;
    let unplaced = || format!("device {device} is not in the placement of generation {generation}");
    let devices = config.placement.devices.iter();
    let meeting = Meeting {
        index: config.placement.index_of(device).with_context(unplaced)?,
        size: config.placement.devices.len(),
        machines: devices.map(|placed| placed.device.machine.clone()).collect(),
        endpoint: GlooEndpoint {
            address: config.address,
            ports: config.ports,
            generation: *generation,
        },
        timeouts: timeouts(config, hardware),
        membership: Arc::clone(context.membership),
        send: &|event| context.send(event),
    };

    meeting.join(hardware, |text| {
        let rendezvous = Rendezvous(text.into_bytes());
        context.send(DeviceEvent::Rendezvous { rendezvous });
        if config.output_kind != OutputKind::Own && matches!(config.start_from, StateSource::Checkpoint(_)) {
            // The coordinator hands it round once all machines have fetched the checkpoint, and the time for connecting
            // must not run before. If the generation ends meanwhile, connecting ends at once.
            let _ = context.membership.rendezvous();
        }
    })
}

/// Forms a group of one GPU. A failure here is this device's own, while in a larger group it could be a peer's.
///
/// Keep it while the process forms other groups. NCCL 2.28 initialises its network plugin again after the last communicator has
/// ended. aws-ofi-nccl fails at that, and NCCL then silently uses TCP.
pub fn connect_alone(gpu: &NcclBackend, timeouts: RunTimeouts) -> anyhow::Result<Nccl> {
    let timeouts = NcclTimeouts {
        connecting: timeouts.gpu_connect(),
        operation: timeouts.gpu_connect(),
        parting: timeouts.gpu_abort(),
    };

    let connect = || {
        let group = Nccl::start_connecting(gpu, gpu.library.fresh_id()?, (0, 1), timeouts)?;
        group.wait_connected()?;
        group.barrier()?.wait().map(|()| group)
    };
    connect().context("NCCL cannot form a group even of this GPU alone; it needs all GPUs of a machine to work, so look at nvidia-smi, and at NCCL's log with NCCL_DEBUG=INFO")
}

/// Does `work` in the group. If it fails, aborts the group, which informs the peers and ends all pending
/// operations.
pub fn run_in<T>(
    context: &GenerationContext<'_>,
    hardware: &Hardware,
    group: &dyn Collective,
    work: impl FnOnce() -> Result<T, GroupExit>,
) -> Result<T, GroupExit> {
    let end = catch_failure(work).unwrap_or_else(|error| Err(GroupExit::Failed(error.into())));
    let timeouts = timeouts(context.config, hardware);
    end.map_err(|exit| abort(group, exit, timeouts, &|event| context.send(event)))
}

/// Aborts the group after `exit`, and waits until it has released the hardware. Returns `exit`, or a failure if the process must end.
///
/// Without `SYS_NICE`, or below driver 560, `ncclCommAbort` waits until the machine's other members have aborted or died
/// (`ncclProxyService` in NCCL 2.28). A slow abort is therefore reported. The coordinator then ends the generation, and the daemon
/// kills the trainers that stay silent before it kills this one.
pub fn abort(
    group: &dyn Collective,
    exit: GroupExit,
    timeouts: NcclTimeouts,
    send: &dyn Fn(DeviceEvent),
) -> GroupExit {
    group.abort();
    if matches!(exit, GroupExit::Failed(_)) {
        // A device that has failed reports the cause, whatever becomes of its group.
        let _ = group.wait_released(timeouts.parting);
        return exit;
    }
    if group.wait_released(PROMPT_ABORT) == DeviceRelease::Released {
        return exit;
    }

    // If this GPU is the one that hangs, its trainer stays silent.
    if let Some(Device::Cuda(ordinal)) = group.tensor_device()
        && let Err(error) = catch_failure(|| tch::Cuda::synchronize(ordinal as i64))
    {
        return GroupExit::Failed(error.into());
    }
    let reason = exit.to_string();
    send(DeviceEvent::Aborting { reason });

    match group.wait_released(timeouts.operation) {
        DeviceRelease::Released => exit,
        DeviceRelease::Stuck => GroupExit::Failed(anyhow!(
            "{exit}; the group did not release the GPU after its abort, so this process exits to free it"
        )),
    }
}

fn timeouts(config: &GenerationConfig, hardware: &Hardware) -> NcclTimeouts {
    let timeouts = RunTimeouts::of(config.recipe.run.heartbeat_timeout);
    NcclTimeouts {
        connecting: match hardware {
            Hardware::Cpu => timeouts.group_connect(),
            Hardware::Gpu(_) => timeouts.gpu_connect(),
        },
        operation: timeouts.collective(),
        parting: timeouts.gpu_abort(),
    }
}

impl Meeting<'_> {
    /// The first of several devices calls `announce` with the rendezvous for the others.
    pub fn join(
        &self,
        hardware: &Hardware,
        announce: impl FnOnce(String),
    ) -> Result<Arc<dyn Collective>, GroupExit> {
        Ok(match (self.size, hardware) {
            (1, _) => self.until_quiesced(SingleDevice::default())?,
            (_, Hardware::Cpu) => self.until_quiesced(self.by_gloo(announce)?)?,
            (_, Hardware::Gpu(backend)) => self.by_nccl(backend, announce)?,
        })
    }

    pub fn by_nccl(&self, gpu: &NcclBackend, announce: impl FnOnce(String)) -> Result<Arc<Nccl>, GroupExit> {
        let id = if self.index == 0 {
            let id = gpu.library.fresh_id().context("cannot create the group's id")?;
            announce(id.to_string());
            id
        } else {
            self.rendezvous("the id of a group of GPUs")?
        };

        // NCCL allocates from the driver, which has nothing left if libtorch's cache fills the card. A bucket from the cache
        // would keep its whole segment.
        memory::empty_cache(gpu.tensors)?;
        let bucket = Tensor::zeros([buckets::CAPACITY], (Kind::Float, gpu.tensors));

        let group = Nccl::start_connecting(gpu, id, (self.index, self.size), self.timeouts)?;
        let group = self.until_quiesced(group)?;

        // NCCL chooses an algorithm by the size of an operation, and allocates its connections at its first use. On many
        // machines both sums take the tree, while a broadcast always takes the ring.
        let warm_up = || {
            group.all_reduce(&bucket, ReduceOp::Sum)?.wait()?;
            group.broadcast(&bucket.narrow(0, 0, 1), 0)?.wait()?;
            group.barrier()?.wait()
        };
        let exit = match group.until_connected().and_then(|()| warm_up()) {
            Ok(()) if self.membership.check().is_ok() => return Ok(group),
            // Quiescing may have begun as the group connected.
            Ok(()) | Err(TorchError::Aborted) => GroupExit::Quiesced,
            Err(own @ TorchError::Cuda(_)) => own.into(),
            Err(error) => self.unconnected(&error),
        };
        Err(abort(&*group, exit, self.timeouts, self.send))
    }

    fn by_gloo(&self, announce: impl FnOnce(String)) -> Result<Gloo, GroupExit> {
        let endpoint = self.endpoint;
        let membership = &self.membership;
        let timeouts = GlooTimeouts {
            connecting: self.timeouts.connecting,
            operation: self.timeouts.operation,
        };

        let store = if self.index == 0 {
            let opened =
                membership.run_detached(move || RendezvousStore::open(endpoint, timeouts.connecting))?;
            let store = opened.map_err(|error| self.unconnected(&error.into()))?;
            announce(store.invitation().to_string());
            store
        } else {
            let point = self.rendezvous("an invitation")?;
            let joined =
                membership.run_detached(move || RendezvousStore::join(point, timeouts.connecting))?;
            joined.map_err(|error| self.unconnected(&error.into()))?
        };

        let place = (self.index, self.size);
        let connected = membership.run_detached(move || Gloo::connect(store, endpoint, place, timeouts))?;
        let arranged = connected.and_then(|group| group.on_machines(&self.machines));
        arranged.map_err(|error| self.unconnected(&error))
    }

    /// Waits for the first device's rendezvous, which must be `what`.
    fn rendezvous<T: FromStr<Err: Error + Send + Sync + 'static>>(&self, what: &str) -> Result<T, GroupExit> {
        let Rendezvous(bytes) = self.membership.rendezvous()?;
        let parsed = String::from_utf8_lossy(&bytes).parse();
        Ok(parsed.with_context(|| format!("the rendezvous is not {what}"))?)
    }

    /// Lets quiescing abort the group.
    fn until_quiesced<G: Collective + 'static>(&self, group: G) -> Result<Arc<G>, GroupExit> {
        let group = Arc::new(group);
        let to_abort = Arc::clone(&group);
        self.membership.on_quiesce(move || to_abort.abort())?;
        Ok(group)
    }

    fn unconnected(&self, error: &TorchError) -> GroupExit {
        let device = format!("device {} of {}", self.index, self.size);
        let reason = format!("{device} cannot connect with the others: {error}");

        match error {
            TorchError::Nccl(NcclError::Call { fault, .. }) => match fault {
                // A trainer sees only its own GPU, so NCCL cannot ask CUDA whether it reaches the memory of others.
                CallFault::Cuda if self.size > 1 => GroupExit::NotConnected(format!(
                    "{reason}; if the GPUs of this machine have no peer access, start its worker with NCCL_P2P_DISABLE=1"
                )),
                CallFault::Cuda | CallFault::Other => GroupExit::NotConnected(reason),
                CallFault::Remote => GroupExit::Broken(reason),
            },
            TorchError::Rendezvous(RendezvousError::Listen { .. }) => GroupExit::NotConnected(reason),
            _ => GroupExit::Broken(reason),
        }
    }
}
