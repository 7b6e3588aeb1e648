//! The attached machines and their streams.

use std::collections::BTreeMap;
use std::time::Duration;

use m2t_common::machine_protocol::Hello;
use m2t_common::{DeviceId, MachineName, Timestamp};

use crate::input::StreamId;
use crate::machine::{Connection, DataOutage, IdleTrainer, Machine, MachineState};

#[derive(Debug, Default)]
pub(crate) struct Members {
    machines: BTreeMap<MachineName, Machine>,
    /// Recent failures of each device's trainers, counted against the restart budget.
    failures: BTreeMap<DeviceId, Vec<Timestamp>>,
    /// Devices that cannot read their data.
    pub(crate) outages: BTreeMap<DeviceId, DataOutage>,
}

impl Members {
    pub(crate) fn get(&self, name: &MachineName) -> Option<&Machine> {
        self.machines.get(name)
    }

    pub(crate) fn get_mut(&mut self, name: &MachineName) -> Option<&mut Machine> {
        self.machines.get_mut(name)
    }

    pub(crate) fn is_connected(&self, name: &MachineName) -> bool {
        self.get(name).is_some_and(|machine| machine.stream().is_some())
    }

    /// Returns all machines, ordered by name.
    pub(crate) fn machines(&self) -> impl Iterator<Item = &Machine> {
        self.machines.values()
    }

    /// Returns the machines that are connected and have found a data set.
    pub(crate) fn with_data(&self) -> impl Iterator<Item = &Machine> {
        self.machines().filter(|machine| machine.data().is_some())
    }

    pub(crate) fn streams(&self) -> impl Iterator<Item = StreamId> {
        self.machines().filter_map(Machine::stream)
    }

    pub(crate) fn names(&self) -> Vec<MachineName> {
        self.machines.keys().cloned().collect()
    }

    /// Returns the machine at the other end of a stream.
    pub(crate) fn of_stream(&mut self, stream: StreamId) -> Option<&mut Machine> {
        let mut machines = self.machines.values_mut();
        machines.find(|machine| machine.stream() == Some(stream))
    }

    pub(crate) fn attach(&mut self, stream: StreamId, hello: Hello, now: Timestamp) {
        let name = hello.machine.clone();
        let machine = Machine {
            hello,
            connection: Connection::Up(stream),
            state: MachineState::Checking,
            last_heard: now,
            compared_with: None,
            versions: Vec::new(),
            idle: BTreeMap::new(),
            quarantined: BTreeMap::new(),
            fetched: None,
        };
        self.machines.insert(name, machine);
    }

    pub(crate) fn remove(&mut self, name: &MachineName) -> Option<Machine> {
        self.outages.retain(|device, _| device.machine != *name);
        self.machines.remove(name)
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

    /// Records what an idle trainer does. Returns whether that changed.
    pub(crate) fn set_idle(&mut self, device: &DeviceId, idle: IdleTrainer) -> bool {
        let machine = self.machines.get_mut(&device.machine);
        machine.is_some_and(|machine| machine.idle.insert(device.index, idle) != Some(idle))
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

    /// Counts a failure of a device's trainer. Returns the number of failures within `window`.
    pub(crate) fn count_failure(&mut self, device: &DeviceId, window: Duration, now: Timestamp) -> usize {
        let failures = self.failures.entry(device.clone()).or_default();
        failures.retain(|at| at.after(window) > now);
        failures.push(now);
        failures.len()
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
