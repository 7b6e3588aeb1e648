//! Gathers devices and forms generations.

use m2t_common::protocol::machine::StateSource;
use m2t_common::protocol::placement::Planner;
use m2t_common::recipe::calendar::Calendar;
use m2t_common::{DeviceId, Generation, Placement, Step};

use crate::reason::list;
use crate::run::group::LiveGroup;
use crate::run::machine::{IdleTrainer, Machine, MachineState};
use crate::run::phase::Phase;
use crate::{Core, DrainReason, ExpectedCluster, JournalRecord, Notice};

/// Machines that the description of a wait names.
const N_OBSTACLES: usize = 8;

impl Core {
    /// Forms a generation once there are enough devices. If all wanted devices are available, it forms at
    /// once. If only the minimum is available, it forms after a grace period in which no device came or went
    /// and no machine was joining, or as soon as all expected machines are ready.
    pub(crate) fn settle_gathering(&mut self) {
        if let Some(failure) = self.refusal() {
            return self.fail(failure);
        }

        if self.is_all_on_disk() {
            self.bind_dataset();
            if let Some((step, digest)) = self.last_on_disk(self.progress.last_step())
                && !self.can_make_up_for_evaluation(step)
            {
                return self.finish(step, digest);
            }
        }

        let is_all_known = self.journal.is_ended() && self.checkpoints.verifying.is_empty();
        if is_all_known && self.journal.state_on_disk().is_none() {
            return self.replace_lost_state();
        }

        self.settle_restart();
        let n_devices = self.n_available();
        let now = self.out.now;
        let Phase::Gathering { n_available, since } = &mut self.phase else {
            return;
        };
        if *n_available != n_devices {
            *n_available = n_devices;
            *since = now;
        }

        let since = *since;
        let grace_over = now >= since.after(self.settings.grace());
        let patience_over = now >= since.after(self.settings.patience());
        let nobody_comes = (grace_over || self.has_all_machines()) && !self.is_anyone_joining();
        if nobody_comes && let Some(failure) = self.all_set_aside() {
            return self.fail(failure);
        }

        if patience_over && self.may_begin_with_fewer() {
            self.settings.start_devices = u32::try_from(n_devices).unwrap_or(u32::MAX);
            self.settings.min_devices = self.settings.min_devices.min(self.settings.start_devices);
        }

        let is_test = self.is_test_due();
        let enough = is_test
            || n_devices >= self.settings.n_wanted()
            || (n_devices >= self.n_needed() && (nobody_comes || patience_over));
        // The generation may have to start from a checkpoint that is still being delivered or verified.
        let has_newest =
            self.checkpoints.verifying.is_empty() && (patience_over || self.awaited_spool().is_none());
        if enough && has_newest && !self.must_wait() {
            let mut devices = self.available();
            if let Some((source, step)) = self.newest_kept_state() {
                if !devices.contains(&source) {
                    return self.save_state_of(&source, step, DrainReason::SaveState);
                }
                // If there are more devices than ranks, the source must take part.
                devices.sort_by_key(|device| *device != source);
                self.start_from_peer(source, step, &devices);
            } else if let Some(on_disk) = self.journal.state_on_disk() {
                self.evaluations.is_last_repeated = self.is_all_on_disk();
                self.form_generation(&devices, on_disk);
            } else {
                self.replace_lost_state();
            }

            if is_test {
                self.begin_drain(DrainReason::Test);
            }
        } else if !enough && nobody_comes {
            self.refuse_other_data();
            self.refuse_other_arithmetic();
        }
    }

    /// Whether a generation is to evaluate the `last` state, because that result was lost with a worker. A run that has its
    /// checkpoint gets one attempt, and waits for no machine that is not there.
    fn can_make_up_for_evaluation(&self, last: Step) -> bool {
        let lines = &self.evaluations.lines;
        let recipe = &self.settings.recipe;
        let is_due = self
            .progress
            .plan
            .as_ref()
            .is_some_and(|plan| Calendar::new(recipe, plan).evaluates(last));
        let can_succeed = !lines.is_empty() || recipe.training.linear.is_some();
        let is_lost = is_due && can_succeed && lines.iter().all(|line| line.step < last);

        is_lost
            && !self.evaluations.is_last_repeated
            && (self.n_available() >= self.n_needed() || self.is_anyone_joining())
    }

    /// Whether half of the expected devices or machines are available, so that the run begins if no others come.
    pub(crate) fn may_begin_with_fewer(&self) -> bool {
        let n_devices = self.n_available();
        let n_needed = self.n_needed();
        if self.settings.is_minimum_given || !self.is_beginning() || !(1..n_needed).contains(&n_devices) {
            return false;
        }

        let expected = ExpectedCluster {
            n_devices: u32::try_from(n_needed).ok(),
            n_machines: self.settings.n_machines,
        };
        expected.is_half_present(n_devices, self.members.with_data().count())
    }

    /// Whether all expected machines are ready, none is replacing a trainer that failed, and none has yet to return
    /// to a restarted coordinator.
    fn has_all_machines(&self) -> bool {
        let is_whole = |machine: &&Machine| {
            machine.data().is_some() && machine.idle.values().all(|idle| *idle != IdleTrainer::Failed)
        };
        let n_expected = self.settings.n_machines;
        let mut known = self.journal.roster.attached.keys();

        n_expected.is_some_and(|n| self.members.machines().filter(is_whole).count() >= n as usize)
            && known.all(|name| self.members.get(name).is_some())
    }

    /// Lowers the number of devices with which the run begins, if all expected machines have joined with fewer.
    pub(crate) fn expect_no_more_devices(&mut self) {
        let settings = &mut self.settings;
        if settings
            .n_machines
            .is_some_and(|n| self.members.machines().count() >= n as usize)
        {
            let n_devices: usize = self.members.machines().map(Machine::n_devices).sum();
            let n_devices = u32::try_from(n_devices).unwrap_or(u32::MAX);
            settings.start_devices = settings.start_devices.min(n_devices).max(settings.min_devices);
        }
    }

    /// Returns the newest state that an available device keeps of an earlier generation, if it is newer than every
    /// checkpoint. All members of later generations are lost then.
    pub(crate) fn newest_kept_state(&self) -> Option<(DeviceId, Step)> {
        let on_disk = self.journal.start_step();
        let written = self.progress.published;
        let has_any = self.keeps_state_in_memory() && !self.journal.is_ended();
        self.members
            .machines()
            .filter(|machine| has_any && self.may_train(machine))
            .flat_map(Machine::kept_states)
            .filter(|(device, step)| !self.journal.distrusts(device) && *step > on_disk && *step <= written)
            .max_by_key(|(_, step)| *step)
    }

    /// Forms a group that writes the state of one device to disk, before the run stops. Returns whether there is
    /// such a state.
    pub(crate) fn save_kept_state(&mut self) -> bool {
        let newest = self.newest_kept_state();
        if let Some((source, step)) = &newest {
            self.start_from_peer(source.clone(), *step, &self.devices_to_save(source));
        }
        newest.is_some()
    }

    /// Whether a machine is checking its data, starting its trainers or expected to reconnect. Each of these
    /// ends: the machine answers, fails or is lost.
    pub(crate) fn is_anyone_joining(&self) -> bool {
        self.members.machines().any(|machine| match machine.state {
            MachineState::Checking => true,
            MachineState::Ready(_) => {
                let starts = self.may_train(machine) && self.starting(machine).next().is_some();
                starts || !machine.is_connected
            }
            MachineState::Unable { .. } | MachineState::Leaving => false,
        })
    }

    pub(crate) fn starting<'a>(&'a self, machine: &'a Machine) -> impl Iterator<Item = DeviceId> + 'a {
        machine
            .devices()
            .filter(|device| !machine.idle.contains_key(&device.index) && !self.phase.has_member(device))
    }

    /// Describes what the next generation waits for.
    pub(crate) fn gather_progress(&self) -> String {
        let have = self.n_available();
        let needed = self.n_needed();
        let wanted = self.settings.n_wanted();
        let next = match wanted.saturating_sub(have) {
            0 => "about to form a generation".to_owned(),
            missing if have >= needed => format!("enough to begin, waiting a moment for {missing} more"),
            _ if needed < wanted => format!("waiting for at least {} more", needed - have),
            missing => format!("waiting for {missing}"),
        };

        let machines = self.members.machines();
        let mut obstacles = machines.filter_map(|machine| self.obstacle(machine));
        let mut pending: Vec<String> = obstacles.by_ref().take(N_OBSTACLES).collect();
        if let n_more @ 1.. = obstacles.count() {
            pending.push(format!("and {n_more} more"));
        }
        pending.extend(self.unsuitable.as_ref().map(|data| data.problem.clone()));
        let verifying = self.checkpoints.verifying.iter();
        pending.extend(verifying.map(|name| format!("verifying checkpoint {name}")));

        let pause = self.regroup.not_before.since(self.out.now);
        if !pause.is_zero() {
            let n = self.regroup.n_fruitless;
            let seconds = pause.as_secs() + 1;
            pending.push(format!(
                "{n} generations ended before a step was done, so the next begins in {seconds} s"
            ));
        }

        if let Some((name, until)) = self.awaited() {
            let step = self.progress.published;
            let seconds = until.since(self.out.now).as_secs();
            pending.push(format!(
                "{name} may still have step {step}, and has {seconds} s to return"
            ));
        }

        if let Some(name) = self.awaited_spool() {
            pending.push(format!("{name} may have a newer checkpoint in its spool"));
        }
        if self.may_begin_with_fewer() {
            let quiet = m2t_common::span(self.settings.patience());
            pending.push(format!(
                "the run begins with these if no other comes for {quiet}, or after m2t begin"
            ));
        }

        if pending.is_empty() && self.is_beginning() && have < needed && needed > 1 {
            let results = if self.journal.is_elastic {
                ""
            } else {
                ", with equal results"
            };
            pending.push(format!("m2t begin starts the run with fewer{results}"));
        }

        if pending.is_empty() {
            return format!("{have} of {wanted} devices; {next}");
        }
        format!("{have} of {wanted} devices; {next} ({})", pending.join("; "))
    }

    /// Describes why devices of a machine are not available.
    fn obstacle(&self, machine: &Machine) -> Option<String> {
        let name = machine.name();
        let starting = Vec::from_iter(self.starting(machine));

        // The arms are in order of precedence: only the first obstacle is named.
        Some(match &machine.state {
            MachineState::Leaving => return None,
            _ if !machine.is_connected => format!("{name} lost its connection"),
            MachineState::Checking => format!("{name} is checking its data"),
            MachineState::Unable { .. } => format!("{name} cannot train"),
            MachineState::Ready(info) if Some(info) != self.data() => format!(
                "the data set of {name} ({} images) differs from that of most devices",
                info.n_samples
            ),
            _ if self.journal.set_aside.contains_key(name) => format!("{name} is excluded"),
            _ if let Some(link) = self.links.failed_link(name) => {
                format!("{name} is cut off: {link}: {}", link.cause)
            }
            _ if self.regroup.isolation.leaves_out(name) => format!("{name} is left out"),
            _ if starting.is_empty() && machine.quarantined.is_empty() => return None,
            _ if starting.is_empty() => format!("{name} has a device in quarantine"),
            _ => format!("starting the trainers of {}", list(&starting)),
        })
    }

    pub(crate) fn form_generation(&mut self, devices: &[DeviceId], start_from: StateSource) {
        self.bind_dataset();

        let devices = &self.usable_together(devices);
        let source = match &start_from {
            StateSource::Peer { device, .. } => Some(device),
            StateSource::Initial | StateSource::Checkpoint(_) => None,
        };
        let placement = self.place(
            &Planner {
                source,
                ..self.planner()
            },
            devices,
        );
        let Some(placement) = placement.filter(|_| self.progress.plan.is_some()) else {
            return;
        };

        let generation = self.journal.generation.next();
        let start = start_from.step();
        let n_devices = placement.devices.len();
        self.advise_on_speed(&placement);
        self.record_arithmetic(&placement);
        self.refuse_other_arithmetic();

        let stretch = self.retime(&placement, start);
        let is_spooled = placement
            .first()
            .is_some_and(|first| self.has_spool(&first.machine));
        self.persist(JournalRecord::Generation {
            generation,
            placement,
            start_from: start_from.clone(),
            last_step: stretch.map(|stretch| stretch.last),
            reopens: stretch.is_some_and(|stretch| stretch.reopens),
        });
        if is_spooled {
            self.persist(JournalRecord::Spooled);
        }

        self.give_up_reports(start);
        self.report_unsaved_steps(start);
        self.rewind(start);
        self.regroup.lost.clear();
        if let Some(timer) = &mut self.regroup.timer {
            timer.placed = self.out.now;
        }

        let group = LiveGroup::of(&self.journal, self.evaluations.has_start(&self.settings.recipe))
            .expect("a run with a plan has data, and now a generation");
        self.checkpoints.damaged = None;
        self.checkpoints.loading.begin(&group);
        let until = self.out.now.after(self.settings.patience());
        self.phase.form(group, until);

        self.notify(Notice::Formed {
            generation,
            n_devices,
            start_from,
        });
        self.assign_all();
    }

    /// Names faster options before the first generation of a run on GPUs.
    fn advise_on_speed(&mut self, placement: &Placement) {
        let devices = placement.devices.iter();
        let mut machines = devices.filter_map(|placed| self.members.get(&placed.device.machine));
        let has_gpus = machines.any(|machine| machine.hello.has_gpus());
        if self.journal.generation == Generation(0)
            && has_gpus
            && let Some(options) = self.settings.recipe.faster_on_gpus()
        {
            self.notify(Notice::CouldBeFaster { options });
        }
    }

    /// Whether the newest checkpoint is that of the last step, given the data set that the run
    /// has or would have.
    fn is_all_on_disk(&self) -> bool {
        let n_samples = self.data().map(|info| info.n_samples);
        let plan = n_samples.and_then(|n_samples| self.settings.recipe.plan(n_samples).ok());
        let last = plan.map(|plan| Step(plan.stretched(&self.journal.stretches).schedule.total_steps));
        self.last_on_disk(last).is_some()
    }

    /// Returns the last step and its digest if the checkpoint of that step is verified. Nothing
    /// is left to do then.
    pub(crate) fn last_on_disk(&self, last: Option<Step>) -> Option<(Step, String)> {
        let newest = self.journal.newest_checkpoint()?;
        (newest.step >= last?).then(|| (newest.step, newest.state_digest.clone()))
    }
}
