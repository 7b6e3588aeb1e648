//! Events from devices. They count for the current generation and, during a regroup, for the
//! one that just ended.

use m2t_common::protocol::report::{DeviceEvent, Rendezvous};
use m2t_common::protocol::status::{PauseCause, PhaseName};
use m2t_common::recipe::OnNotFinite;
use m2t_common::{DeviceId, Generation, Step};

use crate::run::commits::evaluations::EvaluationProgress;
use crate::run::group::{LiveGroup, MemberStage};
use crate::run::idle::Idle;
use crate::run::machine::IdleTrainer;
use crate::run::phase::{GroupPhase, Phase};
use crate::{Core, DrainReason, EndCause, JournalRecord, Notice};

impl Core {
    pub(crate) fn device_event(&mut self, device: &DeviceId, generation: Generation, event: DeviceEvent) {
        if matches!(
            event,
            DeviceEvent::Ready { .. } | DeviceEvent::Stepped(_) | DeviceEvent::Quiesced { .. }
        ) {
            self.checkpoints.loading.end(device, generation);
        }

        match event {
            DeviceEvent::Standby => self.device_without_state(device, generation),
            DeviceEvent::Quiesced { step, broken } => {
                self.device_quiesced(device, generation, step, broken);
            }
            DeviceEvent::NotConnected { reason } => self.device_not_connected(device, generation, &reason),
            DeviceEvent::OutOfMemory { n_images } => self.device_out_of_memory(device, generation, n_images),
            DeviceEvent::Failed { reason } => self.device_failed(device, generation, reason),
            DeviceEvent::Refused { reason } => self.device_refused(device, generation, reason),
            DeviceEvent::Mismatch(mismatch) => self.devices_mismatched(generation, &mismatch),
            DeviceEvent::InputsDiffer(difference) => self.inputs_differed(generation, &difference),
            DeviceEvent::Checkpointed(report) if !self.is_current(device, generation) => {
                self.late_checkpoint(device, generation, report);
            }
            event if self.is_current(device, generation) => self.member_event(device, event),
            _ => {}
        }
    }

    fn is_current(&self, device: &DeviceId, generation: Generation) -> bool {
        let group = self.phase.reporting_group();
        group.is_some_and(|group| group.generation == generation && group.members.contains_key(device))
    }

    /// Whether this is the first device of the group, that of rank 0.
    pub(crate) fn is_first(&self, device: &DeviceId) -> bool {
        let group = self.phase.reporting_group();
        group.is_some_and(|group| group.placement.first() == Some(device))
    }

    fn member_event(&mut self, device: &DeviceId, event: DeviceEvent) {
        match event {
            DeviceEvent::Rendezvous { rendezvous } => self.rendezvous_ready(device, rendezvous),
            DeviceEvent::Ready { step } => self.device_ready(device, step),
            DeviceEvent::Stepped(mut report) => {
                let digest = report.state_digest.take().map(|digest| (report.step, digest));
                if let Some(check) = report.check.take() {
                    self.check_passed(report.step, check);
                }

                self.data_away(device, None);
                self.samples.add(report.step, std::mem::take(&mut report.samples));
                if let Some(mut steps) = self.step_handler() {
                    steps.report(device, report);
                }
                self.train_when_ready();

                if let Some((step, digest)) = digest {
                    self.digest_reported(device, step, digest);
                }
            }
            DeviceEvent::Checkpointed(report) => self.checkpointed(device, report),
            DeviceEvent::CheckpointFailed { step, reason } => {
                self.checkpoint_failed(step, reason);
                self.writer_failed(device);
            }
            DeviceEvent::CheckpointLeftOut { step } => self.checkpoint_left_out(step),
            DeviceEvent::SlowFiles { files } => self.slow_files(device, files),
            DeviceEvent::DataAway { reason } => {
                self.data_away(device, reason);
                self.postpone_deadline();
            }
            DeviceEvent::NotFinite {
                step,
                reason,
                is_skipped,
            } => self.not_finite(device, step, reason, is_skipped),
            // The first device reports evaluations for all.
            DeviceEvent::Evaluating { .. }
            | DeviceEvent::Teaching(_)
            | DeviceEvent::Evaluated { .. }
            | DeviceEvent::EvaluationFailed { .. }
                if !self.is_first(device) => {}
            DeviceEvent::Evaluating { step, done, of } => {
                self.evaluations.running = (done < of).then_some(EvaluationProgress { step, done, of });
                self.postpone_deadline();
            }
            DeviceEvent::Teaching(pass) => {
                self.evaluations.teacher_pass = (pass.done < pass.of).then_some(pass);
                // The features are cached, so the next generation does not repeat this work.
                self.regroup.idle = Idle::default();
                self.postpone_deadline();
            }
            DeviceEvent::Evaluated { line } => self.evaluated(*line),
            DeviceEvent::EvaluationFailed { step, reason } => {
                self.evaluations.running = None;
                self.notify(Notice::EvaluationFailed { step, reason });
            }
            DeviceEvent::NoOnlineProbe { reason } => self.lacks_online_probe(reason),
            DeviceEvent::Stopped { step } => {
                self.member_reached(device, MemberStage::Stopped, step);
                self.train_when_ready();
            }
            DeviceEvent::Finished { step, state_digest } => {
                self.device_finished(device, step, state_digest);
            }
            DeviceEvent::Aborting { reason } => self.device_aborting(device, reason),
            DeviceEvent::ArithmeticDiffers(difference) => self.arithmetic_differed(&difference),
            DeviceEvent::Progress => self.postpone_deadline(),
            DeviceEvent::Standby
            | DeviceEvent::Quiesced { .. }
            | DeviceEvent::NotConnected { .. }
            | DeviceEvent::OutOfMemory { .. }
            | DeviceEvent::Mismatch(_)
            | DeviceEvent::InputsDiffer(_)
            | DeviceEvent::Failed { .. }
            | DeviceEvent::Refused { .. } => {}
        }
    }

    /// Handles a step that all devices dropped, because it was not finite.
    fn not_finite(&mut self, device: &DeviceId, step: Step, reason: Option<String>, is_skipped: bool) {
        let stops = self.settings.recipe.run.on_not_finite == OnNotFinite::Stop;
        // Daemons repeat events when they reconnect.
        let (is_new, is_told) = self.progress.drop_step(step, reason.is_some());
        if is_new {
            if is_skipped {
                self.persist(JournalRecord::Skipped { step });
            } else if stops {
                self.regroup.stopping = true;
            } else if !self.journal.paused {
                let cause = PauseCause::NotFinite;
                self.persist(JournalRecord::PausedBy { cause });
            }
        }
        if is_new && !is_skipped {
            self.evaluations.unadvised = Some(Step(step.0.saturating_sub(1)));
        }

        if let Some(reason) = reason.filter(|_| is_told) {
            let device = device.clone();
            let then = match (is_skipped, stops) {
                (true, _) => "training continues without them",
                (false, true) => "the run stops",
                (false, false) => {
                    "the run pauses; hint: --set run.on_not_finite=stop ends such a run at once"
                }
            };
            self.notify(Notice::NotFinite {
                device,
                step,
                reason,
                then,
            });
        }
    }

    /// Passes the rendezvous that the first device opened to every member.
    fn rendezvous_ready(&mut self, device: &DeviceId, rendezvous: Rendezvous) {
        let Some(group) = self.phase.reporting_group_mut() else {
            return;
        };
        if group.rendezvous.is_none() && group.placement.first() == Some(device) {
            group.rendezvous = Some(rendezvous);
            if let Some(timer) = &mut self.regroup.timer {
                timer.met = self.out.now;
            }
            self.assign_all();
        }
    }

    fn device_ready(&mut self, device: &DeviceId, step: Step) {
        let start = self.phase.group().map_or(Step(0), LiveGroup::start);
        if step < start {
            let reason = format!("its state is at step {step}, but the generation starts at step {start}");
            let generation = self.journal.generation;
            return self.device_failed(device, generation, reason);
        }

        if let Some(group) = self.phase.reporting_group_mut() {
            group.reach_stage(device, MemberStage::Running);
        }
        if self.journal.placement.devices.len() > 1 {
            self.regroup.connect_failures.connected(device);
        }

        self.train_when_ready();
    }

    fn device_finished(&mut self, device: &DeviceId, step: Step, digest: String) {
        if let Some(group) = self.phase.reporting_group_mut() {
            group.final_digest.get_or_insert(digest);
        }
        self.member_reached(device, MemberStage::Finished, step);
        self.train_when_ready();
        self.begin_drain(DrainReason::LastStep);
    }

    /// Handles a trainer that left its group with its state in memory: on request, or because a
    /// collective failed.
    fn device_quiesced(
        &mut self,
        device: &DeviceId,
        generation: Generation,
        step: Step,
        broken: Option<String>,
    ) {
        // A device reports its state again in each generation, and a member of the newest one may have lost it since.
        let is_placed = self.phase.has_member(device) && self.journal.durability.has_generation();
        if generation < self.journal.generation && is_placed {
            return;
        }

        self.distrust_repeated(device, step);
        self.members
            .set_idle(device, IdleTrainer::Standby { state: Some(step) });
        self.survivor_quiesced(device, step);

        if !self.is_current(device, generation) || self.phase.group().is_none() {
            return;
        }

        self.member_reached(device, MemberStage::Quiesced, step);
        let drains = self.phase.name() == PhaseName::Draining;
        if broken.is_some() || !drains {
            let device = device.clone();
            let reason = broken.unwrap_or_else(|| "it reported no error".to_owned());
            self.end_generation(EndCause::CollectiveFailed { device, reason });
        }
    }

    /// Handles a trainer whose abort waits for its neighbours. They abort too once the generation ends, or are killed.
    fn device_aborting(&mut self, device: &DeviceId, reason: String) {
        let device = device.clone();
        self.end_generation(EndCause::CollectiveFailed { device, reason });

        let timeouts = self.settings.timeouts();
        let after_kill = timeouts.gpu_abort() + timeouts.machine_loss();
        if let Phase::Generation(_, GroupPhase::Regrouping(survivors)) = &mut self.phase {
            let until = self.out.now.after(survivors.within + after_kill);
            survivors.until = survivors.until.max(until);
        }
    }

    /// Handles a trainer on standby. If it names the current generation, it has left that before it had received the
    /// state. Its peers may not notice, and it does not answer again.
    fn device_without_state(&mut self, device: &DeviceId, generation: Generation) {
        if self.is_current(device, generation) {
            self.end_generation(EndCause::CollectiveFailed {
                device: device.clone(),
                reason: "the group broke before it had received the state".to_owned(),
            });
        }
        self.trainer_on_standby(device);
    }

    /// Handles a trainer that failed. If it had finished its work, the failure has no effect.
    fn device_failed(&mut self, device: &DeviceId, generation: Generation, reason: String) {
        let is_affected =
            |group: &&LiveGroup| group.generation == generation || group.needs_state_of(device, generation);
        let group = self.phase.group().filter(is_affected);
        match group.and_then(|group| group.members.get(device)) {
            Some(member) if member.stage() >= MemberStage::Stopped => {}
            Some(_) => {
                self.members.set_idle(device, IdleTrainer::Failed);
                self.judge_failure(device, generation, &reason);
                let device = device.clone();
                self.end_generation(EndCause::TrainerFailed { device, reason });
            }
            None => self.idle_trainer_failed(device, generation, reason),
        }
    }

    /// Handles a trainer that cannot use its input. Before the first step, its machine cannot train this run.
    /// Later, what a trainer needs has changed and may change back, so this is a failure like any other.
    fn device_refused(&mut self, device: &DeviceId, generation: Generation, reason: String) {
        let group = self.phase.reporting_group();
        let is_member = group.is_some_and(|group| group.has_machine(&device.machine));
        let has_trained = self.progress.has_trained || self.progress.committed > self.journal.start_step();
        let took_part = is_member || self.journal.has_placed(&device.machine);
        if took_part && has_trained {
            return self.device_failed(device, generation, reason);
        }

        self.machine_cannot_train(&device.machine, reason);
        if is_member {
            let device = device.clone();
            self.end_generation(EndCause::InputRefused { device });
        }
    }

    fn member_reached(&mut self, device: &DeviceId, stage: MemberStage, step: Step) {
        if let Some(mut steps) = self.step_handler() {
            steps.reach(device, stage, step);
        }
    }

    fn train_when_ready(&mut self) {
        if let Some(generation) = self.phase.train_when_ready(self.out.now) {
            if let Some(timer) = &mut self.regroup.timer {
                timer.ready = self.out.now;
            }
            self.members_have_state();
            self.notify(Notice::Training { generation });
            self.assign_all();
        }
    }
}
