//! Receives messages and admits machines.
//!
//! Each machine has one running daemon. Another daemon process of the same name is admitted only after the
//! stream of the first has ended. The trainers of the first are gone by then, too.

use m2t_common::MachineName;
use m2t_common::protocol::gpu::GpuNetwork;
use m2t_common::protocol::machine::{DatasetInfo, FromMachine, Hello, ToMachine, Welcome};

use crate::input::StreamId;
use crate::machine::{Connection, Machine};
use crate::{Core, Effect, JoinRefusal, LossCause, Notice};

impl Core {
    /// Handles a message. A stream without a machine is closed unless it begins with `Hello`: late messages
    /// of lost machines are dropped this way.
    pub(crate) fn message(&mut self, stream: StreamId, message: FromMachine) {
        if let FromMachine::Hello(hello) = message {
            return self.hello(stream, hello);
        }
        let Some(machine) = self.members.hear(stream, self.out.now) else {
            return self.out.push(Effect::Close { stream });
        };

        let name = machine.name().clone();
        match message {
            // A survey may have ended without this answer.
            FromMachine::Hello(_) | FromMachine::Surveyed(_) => {}
            FromMachine::Ready(info) => self.ready(&name, info),
            FromMachine::DatasetMismatch { info, difference } => {
                self.dataset_mismatch(&name, info, difference);
            }
            FromMachine::CannotTrain { reason } => self.machine_cannot_train(&name, reason),
            FromMachine::Heartbeat => self.assign(&name),
            FromMachine::DeviceEvent {
                generation,
                device,
                event,
            } => {
                let device = machine.device(device);
                self.device_event(&device, generation, event);
            }
            FromMachine::Leaving => self.leaving(&name),
            FromMachine::Spooling { fetched } => self.machine_spools(&name, fetched),
            FromMachine::Listed { versions } => {
                self.members.update(&name, |machine| machine.versions = versions);
            }
            FromMachine::LocalData { path } => self.notify(Notice::LocalData {
                machine: name,
                path,
                of_run: self.settings.data.display().to_string(),
            }),
            FromMachine::Moved { address } => self.machine_moved(&name, address),
            FromMachine::Probed { number, unreachable } => self.links_probed(&name, number, unreachable),
        }
    }

    fn hello(&mut self, stream: StreamId, mut hello: Hello) {
        if let Some(outcome) = self.outcome() {
            return self.out.send_final(stream, ToMachine::Dismiss(outcome));
        }
        let name = hello.machine.clone();
        if let Err(refusal) = self.admit(stream, &hello) {
            return self.turn_away(name, Some(stream), refusal);
        }

        // The daemon ends the trainers of another run when it is welcomed.
        if hello.run.as_ref().is_some_and(|run| *run != self.run_id) {
            hello.trainers.clear();
        }

        let trainers = hello.trainers.clone();
        let machine = name.clone();
        let n_devices = hello.devices.len();
        let known = self.members.get(&name);
        if let Some(known) = known.filter(|known| known.hello.instance == hello.instance) {
            // The daemon reconnects on a new stream, or repeats its `Hello`.
            let before = known.connection;
            self.members.set_connection(&name, Connection::Up(stream));
            self.members.hear(stream, self.out.now);
            self.machine_moved(&name, hello.address);
            match before {
                Connection::Up(old) if old == stream => {}
                Connection::Up(old) => self.out.push(Effect::Close { stream: old }),
                Connection::Down { .. } => self.notify(Notice::Reconnected { machine }),
            }
        } else {
            self.lose_machine(&name, LossCause::Restart);
            let warning = hello.network.as_ref().and_then(GpuNetwork::warning);
            self.members
                .attach(stream, hello, self.journal.generation, self.out.now);
            self.enrol(&name, n_devices);
            self.quarantine_faulty(&name);
            self.expect_no_more_devices();
            self.notify(Notice::Attached { machine, n_devices });
            if let Some(warning) = warning {
                let machine = name.clone();
                self.notify(Notice::SlowNetwork { machine, warning });
            }
        }

        self.share_address();
        self.return_to_generation(&name, &trainers);
        let bound = self.bound().cloned();
        self.welcome(&name, bound);
        self.check_trainers(&name, &trainers);
        self.assign(&name);
    }

    /// Checks whether a machine may take part, as far as its `Hello` shows.
    fn admit(&mut self, stream: StreamId, hello: &Hello) -> Result<(), JoinRefusal> {
        let name = &hello.machine;
        JoinRefusal::check(hello, &self.settings.version)?;

        let owner = self.members.of_stream(stream);
        if let Some(owner) = owner.filter(|owner| *owner != name) {
            return Err(JoinRefusal::StreamTaken { name: owner.clone() });
        }
        let living =
            |machine: &&Machine| machine.stream().is_some() && machine.hello.instance != hello.instance;
        if self.members.get(name).filter(living).is_some() {
            return Err(JoinRefusal::NameTaken { name: name.clone() });
        }

        Ok(())
    }

    /// Sends a machine the recipe and the folders to check. The machine answers with what it found, and how that
    /// differs from `data`.
    pub(crate) fn welcome(&mut self, name: &MachineName, data: Option<DatasetInfo>) {
        self.members
            .update(name, |machine| machine.compared_with = data.clone());
        if let Some(stream) = self.members.get(name).and_then(Machine::stream) {
            let message = ToMachine::Welcome(Box::new(Welcome {
                recipe: self.settings.recipe.clone(),
                data: self.settings.data.clone(),
                output: self.settings.output.clone(),
                bound: data,
                probe: self.settings.probe.clone(),
                heartbeat_timeout: self.settings.heartbeat_timeout(),
            }));
            self.out.push(Effect::Send { stream, message });
        }
    }
}
