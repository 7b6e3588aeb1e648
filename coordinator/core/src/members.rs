//! The attached machines and their streams. Only this file changes what the core knows about a machine.

use std::collections::BTreeMap;
use std::collections::btree_map::Values;
use std::time::Duration;

use m2t_common::machine_protocol::{DatasetInfo, Hello, ToMachine};
use m2t_common::{DeviceId, MachineName, Timestamp};

use crate::Effect;
use crate::input::StreamId;
use crate::machine::{Connection, DataOutage, IdleTrainer, Machine, MachineState};
use crate::output::Output;

#[derive(Debug, Default)]
pub(crate) struct Members {
    machines: BTreeMap<MachineName, Machine>,
    streams: BTreeMap<StreamId, MachineName>,
    /// Recent failures of each device's trainers, counted against the restart budget.
    failures: BTreeMap<DeviceId, Vec<Timestamp>>,
    /// Devices that cannot read their data.
    outages: BTreeMap<DeviceId, DataOutage>,
}

impl Members {
    pub(crate) fn get(&self, name: &MachineName) -> Option<&Machine> {
        self.machines.get(name)
    }

    pub(crate) fn is_connected(&self, name: &MachineName) -> bool {
        self.get(name).is_some_and(|machine| machine.stream().is_some())
    }

    /// Returns all machines, ordered by name.
    pub(crate) fn machines(&self) -> Values<'_, MachineName, Machine> {
        self.machines.values()
    }

    pub(crate) fn names(&self) -> Vec<MachineName> {
        self.machines.keys().cloned().collect()
    }

    /// Returns the machine at the other end of a stream.
    pub(crate) fn of_stream(&self, stream: StreamId) -> Option<&MachineName> {
        self.streams.get(&stream)
    }

    pub(crate) fn attach(&mut self, stream: StreamId, hello: Hello, now: Timestamp) {
        let name = hello.machine.clone();
        self.streams.insert(stream, name.clone());
        let machine = Machine {
            hello,
            connection: Connection::Up(stream),
            state: MachineState::Checking,
            last_heard: now,
            compared_with: None,
            idle: BTreeMap::new(),
            quarantined: BTreeMap::new(),
        };
        self.machines.insert(name, machine);
    }

    /// Connects a known machine to a stream. Returns its previous connection.
    pub(crate) fn reattach(
        &mut self,
        stream: StreamId,
        name: &MachineName,
        now: Timestamp,
    ) -> Option<Connection> {
        let machine = self.machines.get_mut(name)?;
        machine.last_heard = now;
        let before = std::mem::replace(&mut machine.connection, Connection::Up(stream));
        if let Connection::Up(old) = before {
            self.streams.remove(&old);
        }
        self.streams.insert(stream, name.clone());
        Some(before)
    }

    /// Marks the machine of a stream that ended as disconnected. Returns its name.
    pub(crate) fn disconnect(&mut self, stream: StreamId, until: Timestamp) -> Option<MachineName> {
        let name = self.streams.remove(&stream)?;
        self.machines.get_mut(&name)?.connection = Connection::Down { until };
        Some(name)
    }

    pub(crate) fn remove(&mut self, name: &MachineName) -> Option<Machine> {
        let machine = self.machines.remove(name)?;
        self.outages.retain(|device, _| device.machine != *name);
        if let Some(stream) = machine.stream() {
            self.streams.remove(&stream);
        }
        Some(machine)
    }

    /// Removes all machines. Returns the streams of those that are connected.
    pub(crate) fn remove_all(&mut self) -> Vec<StreamId> {
        self.streams.clear();
        let machines = std::mem::take(&mut self.machines);
        machines.values().filter_map(Machine::stream).collect()
    }

    /// Sends a message to every connected machine.
    pub(crate) fn tell_all(&self, message: &ToMachine, out: &mut Output) {
        for stream in self.machines().filter_map(Machine::stream) {
            let message = message.clone();
            out.push(Effect::Send { stream, message });
        }
    }

    pub(crate) fn heard_from(&mut self, name: &MachineName, now: Timestamp) {
        if let Some(machine) = self.machines.get_mut(name) {
            machine.last_heard = now;
        }
    }

    /// Returns whether the state changed.
    pub(crate) fn set_state(&mut self, name: &MachineName, state: MachineState) -> bool {
        let machine = self.machines.get_mut(name);
        let Some(machine) = machine.filter(|machine| machine.state != state) else {
            return false;
        };
        machine.state = state;
        true
    }

    /// Records the data set with which a machine compares its own.
    pub(crate) fn set_compared_with(&mut self, name: &MachineName, data: Option<DatasetInfo>) {
        if let Some(machine) = self.machines.get_mut(name) {
            machine.compared_with = data;
        }
    }

    /// Records what an idle trainer does. Returns whether that changed.
    pub(crate) fn set_idle(&mut self, device: &DeviceId, idle: IdleTrainer) -> bool {
        let machine = self.machines.get_mut(&device.machine);
        machine.is_some_and(|machine| machine.idle.insert(device.index, idle) != Some(idle))
    }

    /// Records that the trainer of a device takes part in a group.
    pub(crate) fn set_placed(&mut self, device: &DeviceId) {
        if let Some(machine) = self.machines.get_mut(&device.machine) {
            machine.idle.remove(&device.index);
        }
    }

    /// Records that a machine ends its trainers.
    pub(crate) fn end_trainers(&mut self, name: &MachineName) {
        if let Some(machine) = self.machines.get_mut(name) {
            machine.idle.clear();
        }
    }

    /// Records why a device cannot read its data; `None` if it can.
    pub(crate) fn set_outage(&mut self, device: &DeviceId, reason: Option<String>, now: Timestamp) {
        match reason {
            Some(reason) => {
                let since = self.outages.get(device).map_or(now, |outage| outage.since);
                self.outages.insert(device.clone(), DataOutage { since, reason });
            }
            None => drop(self.outages.remove(device)),
        }
    }

    /// Returns the longest outage among the devices that `is_asked` selects.
    pub(crate) fn outage(&self, is_asked: impl Fn(&DeviceId) -> bool) -> Option<(&MachineName, &DataOutage)> {
        let asked = self.outages.iter().filter(|(device, _)| is_asked(device));
        let longest = asked.min_by_key(|(_, outage)| outage.since)?;
        Some((&longest.0.machine, longest.1))
    }

    /// Gives devices that cannot read their data the whole time again.
    pub(crate) fn forget_outages(&mut self) {
        self.outages.clear();
    }

    /// Counts a failure of a device's trainer. Returns the number of failures within `window`.
    pub(crate) fn count_failure(&mut self, device: &DeviceId, window: Duration, now: Timestamp) -> usize {
        let failures = self.failures.entry(device.clone()).or_default();
        failures.retain(|at| at.after(window) > now);
        failures.push(now);
        failures.len()
    }

    /// Excludes a GPU, unless it is the last one of its machine. Returns whether it did.
    pub(crate) fn quarantine(&mut self, device: &DeviceId, reason: &str) -> bool {
        let machine = self.machines.get_mut(&device.machine);
        let machine = machine.filter(|machine| machine.hello.has_gpus() && machine.devices().count() > 1);
        machine.is_some_and(|machine| {
            machine
                .quarantined
                .insert(device.index, reason.to_owned())
                .is_none()
        })
    }

    pub(crate) fn is_quarantined(&self, device: &DeviceId) -> bool {
        self.get(&device.machine)
            .is_some_and(|machine| machine.quarantined.contains_key(&device.index))
    }

    pub(crate) fn has_quarantined(&self, machine: &MachineName) -> bool {
        self.get(machine)
            .is_some_and(|machine| !machine.quarantined.is_empty())
    }

    pub(crate) fn forget_failures(&mut self, machine: &MachineName) {
        if let Some(machine) = self.machines.get_mut(machine) {
            machine.quarantined.clear();
        }
        self.failures.retain(|device, _| device.machine != *machine);
    }
}
