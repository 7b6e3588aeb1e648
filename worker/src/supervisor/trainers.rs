//! How the supervisor handles trainers: it reconciles their device slots and forwards their events.

use std::net::IpAddr;

use m2t_common::protocol::machine::{DeviceInfo, FromMachine, Work};
use m2t_common::protocol::manifest::Origin;
use m2t_common::protocol::report::DeviceEvent;
use m2t_common::protocol::trainer::{FromTrainer, GenerationConfig, OutputKind, Prepare};
use m2t_common::{DeviceId, DeviceIndex, Generation};

use super::deliveries::Parcel;
use super::device_slot::STANDBY;
use super::process_state::Stage;
use super::{CoordinatorLink, Effect, Level, Lifecycle, Storage, Supervisor, TrainerEvent, TrainerKey};

impl Supervisor {
    /// Reconciles every slot with the assignment and the daemon's lifecycle. An ending daemon exits once all
    /// slots are empty.
    pub(super) fn reconcile(&mut self) {
        for device in Vec::from_iter(self.slots.keys().copied()) {
            if let Some(message) = self.reconcile_slot(device) {
                self.report(device, message);
            }
        }

        if let Lifecycle::Ending(ending) = &self.lifecycle
            && self.slots.values().all(|slot| slot.process.is_none())
        {
            self.out.push(Effect::Exit(ending.clone()));
        }
    }

    /// Returns an event to report, if there is one.
    fn reconcile_slot(&mut self, index: DeviceIndex) -> Option<FromTrainer> {
        let slot = self.slots.get_mut(&index)?;
        if self.work == Work::Idle || matches!(self.lifecycle, Lifecycle::Ending(_)) {
            slot.end(&mut self.out);
            return None;
        }

        let folders = &self.admission.as_ref()?.folders;
        if let Work::Train(group) = &self.work
            && self.places.has(index)
            && !slot.can_start(self.generation)
        {
            slot.follow(self.generation, group, self.timeouts.quiesce(), &mut self.out);
            return None;
        }

        let checked = self.checked.as_ref()?;
        let spool = self.spool().cloned();
        let versions = self.versions();
        let slot = self.slots.get_mut(&index)?;
        let mut recipe = (*folders.recipe).clone();
        let data = folders.data_at(checked.copy.as_ref()).to_owned();
        let (output, output_kind) = match spool {
            None => (folders.output.clone(), OutputKind::Shared),
            Some(spool) => {
                recipe.inputs.encoder = spool.encoder.unwrap_or(recipe.inputs.encoder);
                (spool.output, OutputKind::Spool)
            }
        };
        if self.identity.devices.iter().any(DeviceInfo::is_gpu) {
            recipe
                .run
                .fit_to_gpus(self.identity.devices.len(), self.identity.n_cores);
        }

        let bound = Some(checked.info.clone());
        let machine = self.identity.machine.clone();
        let device = DeviceId { machine, index };
        let within = match &self.work {
            Work::Train(group) if self.places.has(index) => {
                let start = GenerationConfig {
                    generation: self.generation,
                    device,
                    placement: group.placement.clone(),
                    recipe,
                    data,
                    bound,
                    n_samples: group.n_samples,
                    output,
                    output_kind,
                    probe: (output_kind == OutputKind::Shared).then(|| folders.probe.clone()),
                    versions,
                    origin: Some(Origin {
                        run: folders.probe.clone(),
                        generation: self.generation,
                        data: checked.info.fingerprint.clone(),
                        last_step: group.stretches.last().map(|stretch| stretch.last),
                    }),
                    start_from: group.start_from.clone(),
                    start_digest: group.start_digest.clone(),
                    is_start_evaluated: group.is_start_evaluated,
                    n_mismatches: group.n_mismatches,
                    is_left_alone: group.is_left_alone,
                    stretches: group.stretches.clone(),
                    stop_request: group.stop_request,
                    address: self.address.ip(),
                    ports: self.identity.ports,
                };
                slot.start(start, group, &mut self.out);
                return None;
            }
            Work::Quiesce { within } => *within,
            _ => self.timeouts.quiesce(),
        };

        // A machine that is leaving starts no new processes.
        let prepare = matches!(self.lifecycle, Lifecycle::Running).then_some(Prepare {
            recipe,
            data,
            bound,
            output,
            is_late: self.generation > Generation(0),
        });
        slot.stand_by(self.generation, prepare, within, &mut self.out)
    }

    pub(super) fn trainer(&mut self, key: TrainerKey, event: TrainerEvent) {
        let device = key.device;
        let assigned = self.generation;
        let is_spooled = self.spool().is_some();
        let Some(slot) = self.slots.get_mut(&device) else {
            return;
        };
        let Some(process) = slot.process.as_mut().filter(|process| process.key == key) else {
            return;
        };

        let heard = match event {
            TrainerEvent::LinkClosed => return process.link_closed(self.out.now),
            TrainerEvent::ProtocolError { reason } => return self.reject_trainer(device, reason),
            TrainerEvent::Exited { how, kind } => slot.exited(how, kind, assigned, &mut self.out),
            TrainerEvent::Message(said) => match said.event {
                DeviceEvent::Failed { .. } | DeviceEvent::Refused { .. }
                    if let Some(cause) = self.fetches.failure_in(said.generation) =>
                {
                    let reason = cause.clone();
                    slot.fail(DeviceEvent::Failed { reason }, assigned)
                }
                DeviceEvent::Failed { .. } | DeviceEvent::Refused { .. } => slot.fail(said.event, assigned),
                DeviceEvent::Checkpointed(report) if is_spooled && said.generation <= process.generation => {
                    if !process.stage.is_ending() {
                        let generation = said.generation;
                        self.spooled(Parcel {
                            device,
                            generation,
                            report,
                        });
                    }
                    return;
                }
                _ if said.generation <= process.generation => {
                    if matches!(said.event, DeviceEvent::Aborting { .. }) {
                        process.abort_time = self.timeouts.gpu_abort();
                    }
                    slot.receive(self.places.to_keep(device, said), &mut self.out)
                }
                _ => {
                    let reason = format!(
                        "the trainer of device {device} broke the protocol: it reported an event of generation {}, in which it was never started",
                        said.generation
                    );
                    return self.reject_trainer(device, reason);
                }
            },
        };

        if let Some(message) = heard {
            self.report(device, message);
        }
        self.reconcile();
    }

    /// Takes another address for the next generations. Replaces the `outdated` trainers, unless that would lose a state.
    pub(super) fn moved(&mut self, address: IpAddr, outdated: &[TrainerKey]) {
        self.address.set_ip(address);
        self.out.send(FromMachine::Moved { address });
        let text = format!("the other machines reach this one at {address}");
        self.out.log(Level::Info, text);

        let mut is_any_kept = false;
        for slot in self.slots.values_mut() {
            match &mut slot.process {
                Some(process) if outdated.contains(&process.key) => match process.stage {
                    Stage::Preparing | Stage::Standby => process.end(&mut self.out),
                    _ => is_any_kept |= slot.keeps_state(),
                },
                _ => {}
            }
        }
        if is_any_kept {
            let text = format!(
                "NCCL already uses another interface than that of {address}; if the other machines cannot join, restart this worker with --address {address}"
            );
            self.out.log(Level::Warning, text);
        }
    }

    /// Records a protocol error as the trainer's failure, and ends the trainer.
    fn reject_trainer(&mut self, device: DeviceIndex, reason: String) {
        if let Some(slot) = self.slots.get_mut(&device)
            && let Some(failure) = slot.fail(DeviceEvent::Failed { reason }, self.generation)
        {
            self.report(device, failure);
            self.slots
                .entry(device)
                .and_modify(|slot| slot.end(&mut self.out));
        }
        self.reconcile();
    }

    /// Logs failures and quiesces, and forwards the event if the coordinator is connected.
    pub(super) fn report(&mut self, device: DeviceIndex, said: FromTrainer) {
        let generation = said.generation;
        match &said.event {
            DeviceEvent::Progress => self.postpone_leave(),
            DeviceEvent::Stepped(report) if report.check.is_some() => self.verified = report.step,
            DeviceEvent::Failed { reason } | DeviceEvent::Refused { reason } => {
                self.out
                    .log(Level::Reported, format!("generation {generation}: {reason}"));
            }
            DeviceEvent::Quiesced { step, broken } => {
                let why = broken.as_ref().map_or(String::new(), |why| format!(": {why}"));
                let text = format!(
                    "device {device} left generation {generation} and keeps the state of step {step} in memory{why}"
                );
                self.out.log(Level::Info, text);
            }
            _ => {}
        }

        if self.link == CoordinatorLink::Admitted {
            self.out
                .send(forwarded(device, self.places.to_send(device, said)));
        } else if let DeviceEvent::Checkpointed(newest) = &said.event
            && self.storage == Storage::Shared
            && !self.keeps_epoch_at(newest.step)
            && let Some(admission) = &self.admission
            && let Some(slot) = self.slots.get_mut(&device)
        {
            // Checkpoints that the coordinator does not know would fill the disk while it is away.
            for name in slot.log.add_unreported(&newest.name, self.verified) {
                self.out.push(Effect::DeleteUnreported {
                    output: admission.folders.output.clone(),
                    probe: admission.folders.probe.clone(),
                    name,
                });
            }
        }
    }

    /// Repeats all events of the current generation, and reports which trainers are on standby.
    pub(super) fn repeat_events(&mut self) {
        let generation = self.generation;
        let effects = &mut self.out.effects;
        for (&device, slot) in &mut self.slots {
            let send = |event| Effect::Send(forwarded(device, FromTrainer { generation, event }));
            if slot.log.generation == generation {
                let [before, after] = slot.log.parts();
                effects.extend(before.into_iter().cloned().map(send));
                effects.extend(slot.log.has_any_on_disk().then_some(Effect::SendKept(device)));
                effects.extend(after.into_iter().cloned().map(send));
            }
            if slot.stage() == Some(Stage::Standby) {
                effects.push(Effect::Send(forwarded(device, STANDBY)));
            }
            slot.log.reported();
        }
    }
}

/// Returns a trainer's message as the coordinator receives it.
pub(crate) fn forwarded(device: DeviceIndex, said: FromTrainer) -> FromMachine {
    FromMachine::DeviceEvent {
        generation: said.generation,
        device,
        event: said.event,
    }
}
