//! Connects the devices of a generation to a group.
//!
//! The first device creates the rendezvous, and the others receive it in a `Join` message. For Gloo it is the
//! address of a free port on the first device, for NCCL a new id in hexadecimal. A device's index in the
//! group follows from its lowest rank, not from the order of joining.
//!
//! Connecting by Gloo blocks and cannot be interrupted, so it runs on a detached thread. After quiescing,
//! that thread ends by its timeout. Connecting by NCCL can be aborted.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context, anyhow};
use m2t_common::report::{DeviceEvent, Rendezvous};
use m2t_common::timeouts::RunTimeouts;
use m2t_common::trainer_protocol::GenerationConfig;
use m2t_torch::TorchError;
use m2t_torch::collective::nccl::{NcclBackend, NcclError, NcclTimeouts, UniqueId};
use m2t_torch::collective::{
    Collective, DeviceRelease, Gloo, GlooTimeouts, Nccl, RendezvousStore, SingleDevice,
};
use m2t_torch::cuda::catch_failure;

use crate::generation_context::GenerationContext;
use crate::group_exit::GroupExit;
use crate::hardware::Hardware;

/// Joins the group of this device. Quiescing aborts it, from the thread that reads the daemon's messages.
pub fn join_group(
    context: &GenerationContext<'_>,
    hardware: &Hardware,
) -> Result<Arc<dyn Collective>, GroupExit> {
    let config = context.config;
    let size = config.placement.devices.len();
    let index = config.placement.index_of(&config.device).with_context(|| {
        format!(
            "device {} is not in the placement of generation {}",
            config.device, config.generation
        )
    })?;
    let group: Arc<dyn Collective> = match (size, hardware) {
        (1, _) => Arc::new(SingleDevice::default()),
        (_, Hardware::Cpu) => Arc::new(connect(context, index, size)?),
        (_, Hardware::Gpu(backend)) => connect_gpus(context, backend, index, size)?,
    };
    let of_hold = Arc::clone(&group);
    context.membership.on_quiesce(move || of_hold.abort())?;
    Ok(group)
}

/// Does `work` in the group. If it fails, aborts the group, which informs the peers and ends all pending
/// operations.
pub fn run_in<T>(
    config: &GenerationConfig,
    group: &dyn Collective,
    work: impl FnOnce() -> Result<T, GroupExit>,
) -> Result<T, GroupExit> {
    let end = catch_failure(work).unwrap_or_else(|error| Err(GroupExit::Failed(error.into())));
    if let Err(exit) = &end {
        group.abort();
        let released = wait_until_released(config, group);
        // A device that has failed reports the cause, whatever became of its group.
        if !matches!(exit, GroupExit::Failed(_)) {
            released?;
        }
    }
    end
}

/// Waits until an aborted group has released the hardware. After a timeout, this process must end.
pub fn wait_until_released(config: &GenerationConfig, group: &dyn Collective) -> Result<(), GroupExit> {
    let within = timeouts(config).gpu_abort();
    match group.wait_released(within) {
        DeviceRelease::Released => Ok(()),
        DeviceRelease::Stuck => Err(GroupExit::Failed(anyhow!(
            "the group of generation {} did not release the GPU within {within:?} after its abort; this process exits to free it",
            config.generation
        ))),
    }
}

fn timeouts(config: &GenerationConfig) -> RunTimeouts {
    RunTimeouts::of(config.recipe.run.heartbeat_timeout)
}

fn connect(context: &GenerationContext<'_>, index: usize, size: usize) -> Result<Gloo, GroupExit> {
    let GenerationContext {
        config, membership, ..
    } = context;
    let timeout = timeouts(config).group_connect();
    let timeouts = GlooTimeouts {
        connecting: timeout,
        operation: timeouts(config).collective(),
    };
    let address = config.address;
    let store = if index == 0 {
        let store = membership
            .run_detached(move || RendezvousStore::open(address, timeout))?
            .with_context(|| format!("cannot open the group's rendezvous at {address}"))?;
        let rendezvous = Rendezvous(store.address().to_string().into_bytes());
        context.send(DeviceEvent::Rendezvous { rendezvous });
        store
    } else {
        let Rendezvous(bytes) = membership.rendezvous()?;
        let text = String::from_utf8_lossy(&bytes).into_owned();
        let point: SocketAddr = text
            .parse()
            .with_context(|| format!("{text:?} is not a rendezvous address"))?;
        membership
            .run_detached(move || RendezvousStore::join(point, timeout))?
            .map_err(|error| {
                GroupExit::Broken(format!("cannot reach the group's rendezvous {point}: {error}"))
            })?
    };
    membership
        .run_detached(move || Gloo::connect(store, address, (index, size), timeouts))?
        .map_err(|error| {
            GroupExit::Broken(format!(
                "device {index} of {size} cannot connect with the others: {error}"
            ))
        })
}

fn connect_gpus(
    context: &GenerationContext<'_>,
    backend: &NcclBackend,
    index: usize,
    size: usize,
) -> Result<Arc<Nccl>, GroupExit> {
    let GenerationContext {
        config, membership, ..
    } = context;
    let deadlines = NcclTimeouts {
        connecting: timeouts(config).gpu_connect(),
        operation: timeouts(config).collective(),
        parting: timeouts(config).gpu_abort(),
    };
    let id = if index == 0 {
        let id = UniqueId::fresh(&backend.library).context("cannot create the group's id")?;
        let rendezvous = Rendezvous(id.to_string().into_bytes());
        context.send(DeviceEvent::Rendezvous { rendezvous });
        id
    } else {
        let Rendezvous(bytes) = membership.rendezvous()?;
        let text = String::from_utf8_lossy(&bytes);
        text.parse()
            .with_context(|| format!("{text:?} is not the id of a group of GPUs"))?
    };
    let group = Arc::new(Nccl::start_connecting(backend, id, (index, size), deadlines)?);
    let of_hold = Arc::clone(&group);
    membership.on_quiesce(move || of_hold.abort())?;
    match group.wait_connected() {
        Ok(()) => Ok(group),
        Err(own @ TorchError::Cuda(_)) => Err(own.into()),
        Err(TorchError::Aborted) => Err(GroupExit::Quiesced),
        Err(TorchError::Nccl(stuck @ NcclError::Stuck { .. })) => Err(GroupExit::Failed(stuck.into())),
        Err(error) => Err(GroupExit::Broken(format!(
            "device {index} of {size} cannot connect with the others: {error}"
        ))),
    }
}
