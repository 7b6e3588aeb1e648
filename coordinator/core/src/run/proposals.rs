//! Shows the run to `pacing`, and carries out its proposals.

use m2t_common::protocol::placement::{Planner, Slowdowns};
use m2t_common::protocol::status::PhaseName;
use m2t_common::{DeviceId, DeviceIndex, Placement};

use crate::Core;
use crate::pacing::{Cluster, Pacing, Proposal, RunView};

impl Core {
    pub(crate) fn view(&self) -> RunView<'_> {
        RunView {
            now: self.out.now,
            time_of_day: self.out.time_of_day(self.out.now),
            recipe: &self.settings.recipe,
            journal: &self.journal,
            plan: self.progress.plan.as_ref(),
            committed: self.progress.committed,
            evaluations: &self.evaluations.lines,
            job_stop: self.settings.job_stop,
            marks: &self.out.marks,
            cluster: self,
        }
    }

    /// The pacing is taken out meanwhile, so [`Cluster`] must not read it.
    pub(crate) fn pace<T>(&mut self, ask: impl FnOnce(&mut Pacing, &RunView<'_>) -> T) -> T {
        let mut pacing = std::mem::take(&mut self.pacing);
        let answer = ask(&mut pacing, &self.view());
        self.pacing = pacing;
        answer
    }

    /// Returns whether the group is to drain for another last step.
    pub(crate) fn follow_proposals(&mut self) -> bool {
        loop {
            match self.pace(Pacing::propose) {
                Proposal::Keep => return false,
                Proposal::Retime => return true,
                Proposal::Accept => self.accept_deadline(),
                Proposal::Refuse { needed } => self.refuse_deadline(needed),
                Proposal::Rebalance { slowdowns, notice } => {
                    if let Some(notice) = notice {
                        self.notify(*notice);
                    }
                    self.set_speeds(slowdowns);
                }
            }
        }
    }
}

impl Cluster for Core {
    fn placement_for(&self, slowdowns: &Slowdowns) -> Option<Placement> {
        self.replan(Planner {
            slowdowns,
            ..self.planner()
        })
    }

    fn all_devices(&self) -> Vec<DeviceId> {
        let mut all = Vec::new();
        for machine in self.members.machines() {
            all.extend(
                machine
                    .hello
                    .devices
                    .iter()
                    .map(|device| machine.device(device.index)),
            );
        }
        for lost in self.journal.roster.lost.values() {
            all.extend((0..lost.n_devices).map(|index| DeviceId {
                machine: lost.name.clone(),
                index: DeviceIndex(index),
            }));
        }
        all
    }

    fn has_gpus(&self) -> bool {
        self.members.machines().any(|machine| machine.hello.has_gpus())
    }

    fn has_group(&self) -> bool {
        self.phase.group().is_some()
    }

    fn is_paused(&self) -> bool {
        self.phase.name() == PhaseName::Paused
    }

    fn is_halting(&self) -> bool {
        self.regroup.stopping || self.journal.halts_training()
    }

    fn is_stepping(&self) -> bool {
        self.phase.name() == PhaseName::Training && self.evaluations.running.is_none()
    }

    fn lacks_data(&self) -> bool {
        self.outage_of_group().is_some()
    }
}
