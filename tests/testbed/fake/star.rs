//! Synchronizes the fake trainers of a generation, over TCP connections from all devices to the first one.
//!
//! At each step boundary every device sends its stop request, and the first device answers with the
//! strongest. A dead peer breaks the group, as in a real collective. A waiting device checks the daemon's
//! messages often, so that it can leave the group at once.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::Context;
use m2t_common::Step;
use m2t_common::protocol::machine::StopRequest;
use m2t_common::protocol::report::Rendezvous;
use m2t_common::protocol::trainer::GenerationConfig;

use super::State;
use super::leave::GroupExit;

/// How often a device that waits for a peer checks the daemon's messages.
const LOOK_UP: Duration = Duration::from_millis(10);

/// Checks the daemon's messages. Fails if the device must leave its group.
pub(super) type LookUp<'a> = &'a mut dyn FnMut() -> Result<(), GroupExit>;

pub(super) enum StarNode {
    /// Connections to all other devices, in the order of their indices.
    Hub(Vec<TcpStream>),
    Spoke(TcpStream),
}

/// The first device's listener, to which all others connect.
pub(super) struct Meeting {
    listener: TcpListener,
    pub(super) rendezvous: Rendezvous,
}

impl Meeting {
    pub(super) fn new(config: &GenerationConfig) -> anyhow::Result<Self> {
        let listener = TcpListener::bind(SocketAddr::new(config.address, 0))?;
        listener.set_nonblocking(true)?;
        let rendezvous = Rendezvous(listener.local_addr()?.to_string().into_bytes());
        Ok(Self { listener, rendezvous })
    }

    /// Waits for all other devices. Closes connections of other generations.
    pub(super) fn gather(
        self,
        config: &GenerationConfig,
        look_up: LookUp<'_>,
    ) -> Result<StarNode, GroupExit> {
        let n_others = config.placement.devices.len() - 1;
        let mut others: Vec<Option<TcpStream>> = (0..n_others).map(|_| None).collect();
        while others.iter().any(Option::is_none) {
            look_up()?;
            let mut other = match self.listener.accept() {
                Ok((other, _)) => other,
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    std::thread::sleep(LOOK_UP / 10);
                    continue;
                }
                Err(error) => return Err(GroupExit::broken("cannot accept a peer", &error)),
            };
            prepare(&other)?;
            let mut introduction = [0; 16];
            hear(&mut other, &mut introduction, look_up)?;
            let (generation, index) = introduction.split_at(8);
            let index = usize::from_le_bytes(index.try_into().expect("half of sixteen bytes is eight"));
            if generation == config.generation.0.to_le_bytes() && (1..=n_others).contains(&index) {
                others[index - 1] = Some(other);
            }
        }
        Ok(StarNode::Hub(others.into_iter().flatten().collect()))
    }
}

impl StarNode {
    pub(super) fn join(
        config: &GenerationConfig,
        index: usize,
        rendezvous: &Rendezvous,
    ) -> Result<Self, GroupExit> {
        let address: SocketAddr = std::str::from_utf8(&rendezvous.0)
            .ok()
            .and_then(|text| text.parse().ok())
            .context("the rendezvous is not an address")?;
        let broken = |error| GroupExit::broken("cannot connect to the first device", &error);
        let mut hub = TcpStream::connect(address).map_err(broken)?;
        prepare(&hub)?;
        let introduction = [config.generation.0.to_le_bytes(), (index as u64).to_le_bytes()].concat();
        hub.write_all(&introduction).map_err(broken)?;
        Ok(Self::Spoke(hub))
    }

    /// Returns the strongest stop request of the group.
    pub(super) fn agree(
        &mut self,
        stop_request: StopRequest,
        look_up: LookUp<'_>,
    ) -> Result<StopRequest, GroupExit> {
        match self {
            Self::Hub(others) => {
                let mut strongest = stop_request;
                for other in others.iter_mut() {
                    strongest = strongest.max(hear_wish(other, look_up)?);
                }
                for other in others {
                    say(other, &[strongest as u8])?;
                }
                Ok(strongest)
            }
            Self::Spoke(hub) => {
                say(hub, &[stop_request as u8])?;
                hear_wish(hub, look_up)
            }
        }
    }

    /// Sends the state of the device with index `source` to all others, through the first device. `kept` is
    /// `None` except on the source.
    pub(super) fn give_round(
        &mut self,
        source: usize,
        kept: Option<(Step, State)>,
        look_up: LookUp<'_>,
    ) -> Result<(Step, State), GroupExit> {
        let mut parcel = kept.map_or([0; 40], pack);
        match self {
            Self::Hub(others) => {
                if source > 0 {
                    hear(&mut others[source - 1], &mut parcel, look_up)?;
                }
                for other in others {
                    say(other, &parcel)?;
                }
            }
            Self::Spoke(hub) => {
                if kept.is_some() {
                    say(hub, &parcel)?;
                }
                hear(hub, &mut parcel, look_up)?;
            }
        }
        Ok(unpack(parcel))
    }
}

/// A step in 8 bytes and a state in 32 bytes.
type Parcel = [u8; 40];

fn pack((step, state): (Step, State)) -> Parcel {
    let mut parcel = [0; 40];
    parcel[..8].copy_from_slice(&step.0.to_le_bytes());
    parcel[8..].copy_from_slice(&state.0);
    parcel
}

fn unpack(parcel: Parcel) -> (Step, State) {
    let (step, state) = parcel.split_first_chunk().expect("a parcel begins with a step");
    let state = state.try_into().expect("a parcel ends with a state");
    (Step(u64::from_le_bytes(*step)), State(state))
}

/// Sets a read timeout, so that a device that waits for a silent peer still checks the daemon's messages.
fn prepare(peer: &TcpStream) -> Result<(), GroupExit> {
    let set = || {
        peer.set_nonblocking(false)?;
        peer.set_nodelay(true)?;
        peer.set_read_timeout(Some(LOOK_UP))
    };
    set().map_err(|error| GroupExit::broken("lost the connection to a peer", &error))
}

fn say(peer: &mut TcpStream, bytes: &[u8]) -> Result<(), GroupExit> {
    peer.write_all(bytes)
        .map_err(|error| GroupExit::broken("lost the connection to a peer", &error))
}

fn hear(peer: &mut TcpStream, buffer: &mut [u8], look_up: LookUp<'_>) -> Result<(), GroupExit> {
    let mut n_heard = 0;
    while n_heard < buffer.len() {
        match peer.read(&mut buffer[n_heard..]) {
            Ok(0) => return Err(GroupExit::Broken("lost the connection to a peer".to_owned())),
            Ok(n) => n_heard += n,
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                look_up()?;
            }
            Err(error) => return Err(GroupExit::broken("lost the connection to a peer", &error)),
        }
    }
    Ok(())
}

fn hear_wish(peer: &mut TcpStream, look_up: LookUp<'_>) -> Result<StopRequest, GroupExit> {
    let mut byte = [0];
    hear(peer, &mut byte, look_up)?;
    let wishes = [StopRequest::Continue, StopRequest::Quiesce, StopRequest::Stop];
    let stop_request = wishes
        .into_iter()
        .find(|stop_request| *stop_request as u8 == byte[0]);
    stop_request.ok_or_else(|| GroupExit::Broken(format!("a peer sent the unknown stop request {}", byte[0])))
}
