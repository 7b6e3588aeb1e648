//! Converts `machine.proto` to and from `m2t_common::protocol::machine`.

use m2t_common::protocol::machine::{
    Assignment, DatasetInfo, DeviceInfo, FromMachine, GroupSpec, Hello, ListingProgress, ObjectVersions,
    Peer, Probe, RunOutcome, StopRequest, ToMachine, UnreachablePeer, Welcome, Work,
};
use m2t_common::protocol::sockets::ConnectionFailure;
use m2t_common::recipe::schedule::Stretch;
use m2t_common::{DeviceIndex, Generation};

use super::{Field, enumeration, message, name, one_of, value, wrapper};
use crate::{WireError, wire};

wrapper!(FromMachine = FromMachine.message);

one_of!(FromMachine = from_machine::Message {
    Hello(hello) = Hello,
    Ready(info) = Ready,
    DatasetMismatch { info, difference } = OtherData: OtherData,
    CannotTrain { reason } = Unable: Unable,
    Heartbeat {} = Heartbeat: Heartbeat,
    DeviceEvent { generation, device, event } = Device: DeviceNews,
    Probed { number, unreachable } = Probed: Probed,
    Leaving {} = Leaving: Leaving,
    Spooling { fetched } = Spooling: Spooling,
    Listed { versions } = Listed: Listed,
    LocalData { path, is_compared } = LocalData: LocalData,
    Surveyed(answer) = Surveyed,
    Moved[address] = Moved,
    Listing(progress) = Listing,
});

message!(ListingProgress = ListingProgress { n_found, n_examined });

message!(
    Hello = Hello {
        machine,
        version,
        instance,
        instruction_set,
        libtorch,
        devices,
        network,
        address,
        is_address_chosen,
        probe_port,
        trainers,
        run
    }
);

value!((DeviceIndex, Generation) => wire::LivingTrainer;
    |(DeviceIndex(device), Generation(generation))| wire::LivingTrainer { device, generation },
    |wire, _| Ok((DeviceIndex(wire.device), Generation(wire.generation)))
);

value!(Peer => wire::Peer;
    |Peer { machine, address }| UnreachablePeer { machine, address, failure: ConnectionFailure::Unknown }.into(),
    |wire, _| {
        let UnreachablePeer { machine, address, .. } = wire.try_into()?;
        Ok(Peer { machine, address })
    }
);
message!(
    UnreachablePeer = Peer {
        machine,
        address,
        failure
    }
);
enumeration!(ConnectionFailure = ConnectionFailure { Refused, Silent, NoRoute, Stalled, OtherMachine } else Unknown);

message!(
    DeviceInfo = DeviceFacts {
        index,
        kind,
        uuid,
        memory
    }
);
message!(
    DatasetInfo = DataFacts {
        n_samples,
        fingerprint
    }
);

message!(
    ObjectVersions = ObjectVersions {
        address,
        objects,
        etags
    }
);

wrapper!(ToMachine = ToMachine.message);

one_of!(ToMachine = to_machine::Message {
    Survey { topic, run } = Survey: Survey,
    Welcome(welcome) = Welcome,
    Assign(assignment) = Assign,
    Probe(probe) = Probe,
    ReachedAt[address] = ReachedAt,
    Recorded[upto] = Recorded,
    Refuse { reason } = Refuse: Refuse,
    Dismiss(outcome) = Dismiss,
});

message!(Welcome = Welcome { data, output, bound, probe, heartbeat_timeout; recipe = recipe_json });
message!(Probe = Probe { number, peers });

wrapper!(RunOutcome = Dismiss.outcome);
enumeration!(
    RunOutcome = Outcome {
        Finished,
        Stopped,
        Interrupted,
        Drained,
        Refused,
        Failed,
        Halted
    }
);

message!(Assignment = Assignment { generation, work });

one_of!(Work = assignment::Work {
    Idle {} = Idle: Idle,
    StandBy {} = StandBy: StandBy,
    Quiesce { within } = Hold: Hold,
    Train(group) = Train,
});

message!(
    GroupSpec = Group {
        placement,
        n_samples,
        rendezvous,
        stop_request,
        start_digest,
        is_start_evaluated,
        n_mismatches,
        is_left_alone,
        stretches,
        start_from
    }
);
message!(
    Stretch = Stretch {
        from,
        last,
        reopens,
        planned
    }
);
enumeration!(StopRequest = Boundary { Stop; Continue = GoOn, Quiesce = Hold });
