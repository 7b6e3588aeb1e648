//! The network between machines and coordinator. As in the real shell, an ended stream delivers nothing.

use m2t_common::protocol::machine::{FromMachine, ToMachine, Work};
use m2t_common::protocol::report::DeviceEvent;
use m2t_coordinator_core::StreamId;

#[derive(Clone, Debug)]
pub(crate) enum Packet {
    Up(StreamId, FromMachine),
    Down(StreamId, ToMachine),
    /// The coordinator will notice that a stream ended.
    UpEnded(StreamId),
    /// The machine will notice that a stream ended.
    DownEnded(StreamId),
}

impl Packet {
    fn stream(&self) -> StreamId {
        match self {
            Self::Up(stream, _) | Self::Down(stream, _) | Self::UpEnded(stream) | Self::DownEnded(stream) => {
                *stream
            }
        }
    }

    /// A `Hello` opens its stream and an end closes it, so no packet may overtake either.
    fn is_edge(&self) -> bool {
        matches!(
            self,
            Self::Up(_, FromMachine::Hello(_)) | Self::UpEnded(_) | Self::DownEnded(_)
        )
    }

    /// Whether a packet is neither lost nor repeated while its stream lives, because no timeout makes up for
    /// it: the handshake, the report that a trainer failed, found a mismatch, quiesced or is on standby, and the
    /// assignment to end all trainers.
    /// A real stream loses packets only by ending; everything is then sent again.
    fn is_fixed(&self) -> bool {
        let failed = |message: &FromMachine| match message {
            FromMachine::DeviceEvent { event, .. } => {
                matches!(
                    event,
                    DeviceEvent::Failed { .. }
                        | DeviceEvent::Quiesced { .. }
                        | DeviceEvent::Standby
                        | DeviceEvent::Mismatch(_)
                )
            }
            _ => false,
        };
        match self {
            Self::Up(_, message) => {
                self.is_edge()
                    || matches!(message, FromMachine::Listed { .. } | FromMachine::Ready(_))
                    || failed(message)
            }
            Self::Down(_, ToMachine::Assign(assignment)) => assignment.work == Work::Idle,
            Self::Down(_, message) => matches!(message, ToMachine::Welcome(_)),
            Self::UpEnded(_) | Self::DownEnded(_) => true,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Network {
    packets: Vec<Packet>,
}

impl Network {
    pub(crate) fn send(&mut self, packet: Packet) {
        self.packets.push(packet);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.packets.is_empty()
    }

    /// Takes any packet. Nothing overtakes a `Hello`, and packets that must not be lost stay in order.
    pub(crate) fn take(&mut self, index: usize) -> Option<Packet> {
        let n = self.packets.len();
        let at = index.checked_rem(n)?;
        let (stream, is_fixed) = (self.packets[at].stream(), self.packets[at].is_fixed());
        let earlier = self.packets[..at].iter().position(|packet| {
            packet.stream() == stream && (packet.is_edge() || (is_fixed && packet.is_fixed()))
        });
        Some(self.packets.remove(earlier.unwrap_or(at)))
    }

    pub(crate) fn take_first(&mut self) -> Option<Packet> {
        (!self.packets.is_empty()).then(|| self.packets.remove(0))
    }

    pub(crate) fn repeat(&mut self, index: usize) {
        let copy = index
            .checked_rem(self.packets.len())
            .map(|at| self.packets[at].clone());
        self.packets.extend(copy.filter(|packet| !packet.is_fixed()));
    }

    pub(crate) fn lose(&mut self, index: usize) {
        if let Some(at) = index.checked_rem(self.packets.len())
            && !self.packets[at].is_fixed()
        {
            self.packets.remove(at);
        }
    }

    /// Breaks a stream. Its packets are lost, and both sides will notice the end.
    pub(crate) fn break_stream(&mut self, stream: StreamId) {
        self.packets.retain(|packet| packet.stream() != stream);
        self.packets.push(Packet::UpEnded(stream));
        self.packets.push(Packet::DownEnded(stream));
    }

    /// Drops all packets. Every machine will notice that its stream ended.
    pub(crate) fn coordinator_crashed(&mut self, streams: impl Iterator<Item = StreamId>) {
        self.packets.clear();
        self.packets.extend(streams.map(Packet::DownEnded));
    }
}
