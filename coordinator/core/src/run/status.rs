//! Builds the status: the core's state as plain data, with reasons as sentences.

use std::time::Duration;

use m2t_common::protocol::machine::DeviceInfo;
use m2t_common::protocol::status::{
    DeviceStatus, MachineActivity, MachineStatus, PhaseName, RunProgress, Status,
};
use m2t_common::quality::evaluation::Method;
use m2t_common::recipe::EncoderKind;
use m2t_common::recipe::TrainingPlan;
use m2t_common::{DeviceId, counted};

use crate::Core;
use crate::reason::{list, start_of};
use crate::run::commits::evaluations::EvaluationProgress;
use crate::run::group::{LiveGroup, Member, MemberStage};
use crate::run::machine::{Machine, MachineState};
use crate::run::phase::{GroupPhase, Phase};

const N_SHOWN_MISMATCHES: usize = 100;

impl Core {
    /// Returns the state after the last input.
    pub fn status(&self) -> Status {
        let training = &self.settings.recipe.training;
        let machines = self.members.machines();
        let folder = self.settings.output.file_name().unwrap_or_default();
        let evaluation = self.phase.group().and(self.evaluations.running);
        let judgement = self.judgement();
        let at = self.out.time_of_day(self.out.now);
        let pace = self.pacing.report(&self.view());
        let progress = self
            .progress
            .plan
            .as_ref()
            .map(|plan| self.run_progress(plan, pace.remaining));
        let remaining = progress.as_ref().and_then(|progress| progress.remaining);

        Status {
            experiment: self.settings.recipe.name.clone(),
            name: folder.to_string_lossy().into_owned(),
            at,
            phase: self.phase.name(),
            reason: self.reason(),
            paused_by: self.journal.paused_by,
            is_evaluating: evaluation.is_some(),
            evaluated_share: evaluation.map(EvaluationProgress::share),
            teacher_pass: self.phase.group().and(self.evaluations.teacher_pass),
            generation: self.journal.generation,
            world: training.world,
            batch_per_rank: training.batch_per_rank(),
            min_devices: u32::try_from(self.n_needed()).unwrap_or(u32::MAX),
            waits: self.timeouts(),
            machines: machines.map(|machine| self.machine_status(machine)).collect(),
            lost_machines: self.journal.roster.lost.values().cloned().collect(),
            speed_share: self.speed_share(),
            is_elastic: self.journal.is_elastic,
            elastic_gain: self.elastic_gain(pace.slowdowns),
            goodput: pace.goodput,
            deadline: self.journal.deadline.as_ref().map(|deadline| deadline.at),
            ends_at: remaining.map(|remaining| at.after(remaining)),
            progress,
            traffic: pace.traffic,
            checkpoint: self.journal.newest_checkpoint().cloned(),
            at_risk: self.work_at_risk(),
            mirror: None,
            verification: self.verification_status(),
            mismatches: self.mismatches(N_SHOWN_MISMATCHES),
            evaluations: self.evaluations.newest(),
            measures: self.evaluations.shown_measures(),
            verdicts: judgement.verdicts,
            comparison: judgement.comparison,
            online_evaluation: self.evaluations.newest_of(EncoderKind::Teacher, Method::Online),
            miou_evaluation: self
                .evaluations
                .newest_of(EncoderKind::Teacher, Method::Segmentation),
            miou_comparison: judgement.miou_comparison,
            closeness: judgement.closeness,
            events: self.out.events.clone().into(),
        }
    }

    pub fn phase(&self) -> PhaseName {
        self.phase.name()
    }

    /// Returns all timeouts. That of a step follows the steps measured so far.
    fn timeouts(&self) -> Vec<(String, Duration)> {
        let now = |(name, wait): (&str, Duration)| match name {
            "step" => (name.to_owned(), self.step_deadline()),
            _ => (name.to_owned(), wait),
        };
        self.settings.timeouts().ascending().map(now).into()
    }

    /// Returns why the run is in its phase. Adds the last failed checkpoint until a later one succeeds, and what
    /// waits for the disk.
    pub fn reason(&self) -> String {
        let mut reason = self.phase_reason();
        if let Some((machine, outage)) = self.outage_of_group() {
            let seconds = self.out.now.since(outage.since).as_secs();
            reason += &format!("; machine {machine} cannot read its data for {seconds} s now");
        }
        if let Some((step, why)) = &self.checkpoints.failed
            && matches!(self.phase.name(), PhaseName::Training | PhaseName::Draining)
        {
            reason += &format!("; the checkpoint of step {step} could not be written: {why}");
        }
        if let Some((since, backlog)) = &self.backlog {
            let since = self.out.now.since(*since).as_secs();
            let waiting = counted(backlog.n_waiting, "record");
            let why = &backlog.reason;
            reason += &format!("; {waiting} in memory, waits for the disk since {since} s: {why}");
        }

        reason
    }

    fn phase_reason(&self) -> String {
        match &self.phase {
            Phase::Gathering { .. } => self.gather_progress(),
            Phase::Generation(group, phase) => self.generation_reason(group, phase),
            Phase::Paused => {
                let ready = self.members.machines().filter(|machine| self.may_train(machine));
                let n = ready.flat_map(Machine::devices).count();
                let at = self.journal.start_step();
                let why = self.journal.no_majority.map_or_else(String::new, |step| {
                    format!(
                        "; at step {step} the states of the devices differed without a majority, \
                         so the steps after {at} will be repeated"
                    )
                });
                let disputed = match self.journal.checks.rulings.last() {
                    Some(ruling) if self.journal.checks.is_disputed => {
                        format!(
                            "; at step {} two devices computed different results, and none could decide",
                            ruling.report.step
                        )
                    }
                    _ => String::new(),
                };

                format!(
                    "paused at step {at}, with {n} devices ready{why}{disputed}; {}{}",
                    self.ways_to_resume(),
                    self.end_of_pause()
                )
            }
            Phase::Finished { step } => format!("all {step} steps are done"),
            Phase::Stopped { resume_from } => {
                format!("stopped by hand; the same command continues from step {resume_from}")
            }
            Phase::Failed(failure) => failure.to_string(),
        }
    }

    fn generation_reason(&self, group: &LiveGroup, phase: &GroupPhase) -> String {
        let generation = group.generation;
        let n = group.members.len();
        let start = start_of(generation, &group.start_from);

        match phase {
            _ if !self.journal.durability.has_generation() => {
                format!("{start} begins once the journal has it")
            }
            GroupPhase::Forming { .. }
                if let fetching @ [_, ..] = &Vec::from_iter(self.fetching(group))[..] =>
            {
                format!("{start}: sending the checkpoint to {}", list(fetching))
            }
            GroupPhase::Forming { .. } => {
                let behind = group.members_before(MemberStage::Running);
                let n_ready = n - behind.len();
                let behind = list(&behind);
                format!("{start}: {n_ready} of {n} devices ready; waiting for {behind}")
            }
            GroupPhase::Recovering { .. } => {
                let behind = list(&group.members_before(MemberStage::Running));
                format!("generation {generation} may still be training; waiting for {behind}")
            }
            GroupPhase::Regrouping(survivors) => {
                let asked = survivors.steps.iter().filter(|(_, step)| step.is_none());
                let asked: Vec<DeviceId> = asked.map(|(device, _)| device.clone()).collect();
                if asked.is_empty() {
                    format!("generation {generation} is over; {}", self.gather_progress())
                } else {
                    let asked = list(&asked);
                    format!("generation {generation} is over; waiting for {asked} to quiesce")
                }
            }
            GroupPhase::Training { .. } => {
                let mut reason = format!("{start} on {}", counted(n as u64, "device"));
                if let Some(EvaluationProgress { step, done, of }) = self.evaluations.running {
                    reason += &format!("; evaluating the state of step {step}: {done} of {of} rounds done");
                }
                if let Some(pass) = self.evaluations.teacher_pass {
                    reason += &format!("; the teacher has seen {} of {} images", pass.done, pass.of);
                }
                reason
            }
            GroupPhase::Draining { why, .. } => {
                let behind = group.members_before(MemberStage::Quiesced);
                let n_stopped = n - behind.len();
                let rest = if behind.is_empty() {
                    "the checkpoint".to_owned()
                } else {
                    list(&behind)
                };
                format!("{why}; {n_stopped} of {n} devices stopped; waiting for {rest}")
            }
        }
    }

    fn run_progress(&self, plan: &TrainingPlan, remaining: Option<Duration>) -> RunProgress {
        let next = self.progress.committed;
        let rates = plan.schedule.at(next);
        let latest = self.progress.latest.as_ref();

        // A run that waits has no speed, whatever it was before.
        let moving = latest.filter(|_| self.phase.group().is_some());

        RunProgress {
            step: next,
            total_steps: plan.schedule.total_steps,
            epoch: plan.sampler.epoch(next),
            step_in_epoch: plan.sampler.step_in_epoch(next),
            steps_per_epoch: plan.sampler.steps_per_epoch(),
            loss: latest.map(|latest| latest.report.loss),
            learning_rate: rates.learning_rate,
            parameter_momentum: rates.parameter_momentum,
            statistics_momentum: rates.statistics_momentum,
            images_per_second: moving.map_or(0.0, |latest| latest.images_per_second),
            data_wait: moving.map_or(0.0, |latest| latest.data_wait),
            bottleneck: moving.and_then(|latest| latest.bottleneck),
            remaining,
            replaced: self.journal.damaged.len() as u64,
        }
    }

    fn machine_status(&self, machine: &Machine) -> MachineStatus {
        let device = |facts: &DeviceInfo| DeviceStatus {
            is_quarantined: machine.quarantined.contains_key(&facts.index),
            ..self.device_status(&machine.device(facts.index), &facts.kind)
        };
        let (activity, mut state) = self.machine_state(machine);
        let noun = if machine.hello.has_gpus() { "GPU" } else { "device" };
        for (index, reason) in &machine.quarantined {
            state += &format!("; {noun} {index} is in quarantine: {reason}");
        }

        let contact = self.connections.contact(machine.name());
        MachineStatus {
            name: machine.name().clone(),
            address: machine.hello.address.to_string(),
            state,
            activity,
            silent_for: contact.map_or(Duration::ZERO, |contact| self.out.now.since(contact.last_heard)),
            network: machine.hello.network.clone(),
            devices: machine.hello.devices.iter().map(device).collect(),
        }
    }

    /// Returns what a machine is doing, for programs and for people.
    fn machine_state(&self, machine: &Machine) -> (MachineActivity, String) {
        let name = machine.name();
        let now = self.out.now;
        let is_member = self.phase.has_machine(name);
        let outage = self.members.outage_of(name);

        // The arms are in order of precedence: what keeps a machine out comes before the phase of the run.
        match (&machine.state, self.phase.name()) {
            _ if !machine.is_connected
                && let Some(contact) = self.connections.contact(name) =>
            {
                let left = contact.lost_at.since(now).as_secs_f64();
                (
                    MachineActivity::ConnectionLost,
                    format!("connection lost; {left:.1} s left to reconnect"),
                )
            }
            (MachineState::Checking, _) => (
                MachineActivity::CheckingData,
                machine.listing.after("checking data"),
            ),
            (MachineState::Unable { reason }, _) => {
                (MachineActivity::CannotTrain, format!("cannot train: {reason}"))
            }
            (MachineState::Leaving, _) => (MachineActivity::Leaving, "leaving".to_owned()),
            _ if let Some(reason) = self.journal.set_aside.get(name) => {
                (MachineActivity::SetAside, format!("excluded: {reason}"))
            }
            _ if !is_member && let Some(link) = self.links.failed_link(name) => {
                (MachineActivity::CutOff, format!("cut off: {link}"))
            }
            _ if !is_member && self.regroup.isolation.leaves_out(name) => (
                MachineActivity::CutOff,
                "left out until its next trial: groups with it failed".to_owned(),
            ),
            _ if let Some(why) = self.other_arithmetic(machine) => (
                MachineActivity::CannotTakePart,
                format!("cannot take part: {why}"),
            ),
            (_, PhaseName::Gathering | PhaseName::Regrouping | PhaseName::Paused) => {
                (MachineActivity::Ready, "ready".to_owned())
            }
            _ if !is_member => (MachineActivity::Spare, "spare".to_owned()),
            (_, PhaseName::Forming) => (MachineActivity::Starting, "starting".to_owned()),
            (_, PhaseName::Draining) => (MachineActivity::Draining, "draining".to_owned()),
            (_, PhaseName::Training) if let Some(outage) = outage => {
                let seconds = now.since(outage.since).as_secs();
                (
                    MachineActivity::WaitingForData,
                    format!("waiting for its data for {seconds} s: {}", outage.reason),
                )
            }
            _ => (MachineActivity::Training, "training".to_owned()),
        }
    }

    fn device_status(&self, device: &DeviceId, kind: &str) -> DeviceStatus {
        let group = self.phase.group();
        let member = group.and_then(|group| group.members.get(device));
        let kept = self.survivor_step(device);
        let placed = group.and_then(|group| group.placement.devices.get(member?.position));
        let ranks = placed.map(|placed| placed.ranks.clone()).unwrap_or_default();

        DeviceStatus {
            index: device.index,
            kind: kind.to_owned(),
            shard: member.map_or(0..0, |member| member.shard.clone()),
            ranks,
            step: member.map(Member::step).or(kept).unwrap_or_default(),
            data_wait: member.map_or(0.0, |member| member.data_wait),
            bottleneck: member.and_then(|member| member.bottleneck),
            slow_files: member.map(|member| member.slow_files.clone()).unwrap_or_default(),
            times: member.and_then(|member| self.pacing.history().times(member.position)),
            slowdown: member.and_then(|member| self.pacing.history().slowdown(member.position)),
            ..DeviceStatus::default()
        }
    }
}
