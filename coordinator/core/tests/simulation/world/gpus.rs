//! Faults of GPU machines that no probe sees. A run must survive each with the mildest remedy that helps.

use m2t_common::protocol::machine::RunOutcome;

use super::World;
use crate::action::GpuFault;
use crate::machine::Machine;
use crate::rdma::Rdma;

/// Milliseconds within which a run must step again.
const RECOVERY: u64 = 600_000;
/// The same for a whole run, whichever machines are dead.
const COMPLETION: u64 = 3_600_000;
const OUTAGE: u64 = 60_000;

impl World {
    pub(super) fn inject(&mut self, fault: GpuFault) {
        let n = self.machines.len();
        match fault {
            GpuFault::DeadPort(index) => self.machines[usize::from(index) % n].lose_port(),
            GpuFault::NoRdma(bits) => {
                let dead = (0..n).filter(|index| (bits >> index) & 1 == 1);
                self.cluster.rdma.dead = dead.map(|index| self.machines[index].name.clone()).collect();
            }
            GpuFault::Outage => self.cluster.rdma.down_until = self.cluster.now + OUTAGE,
            GpuFault::Freeze(index) => self.machines[usize::from(index) % n].freeze(usize::from(index) / n),
        }
    }

    pub(super) fn wait(&mut self, seconds: u64) {
        let until = self.cluster.now + 1_000 * seconds;
        while self.cluster.now < until && !self.shell.is_down() {
            self.leap();
        }
    }

    pub(super) fn survive(&mut self, fault: GpuFault) {
        let before = self.shell.seen;
        self.inject(fault);

        // Enough steps for a machine that was left out to get its first trial.
        let deadline = self.cluster.now + RECOVERY;
        while self.shell.seen.steps < before.steps + 8 && !self.shell.is_down() && self.cluster.now < deadline
        {
            self.leap();
        }

        let after = self.shell.seen;
        let status = self.shell.status();
        if self.cluster.now >= deadline || after.idle_ended > 0 {
            let what = format!("after {fault:?}: {:?}: {}", status.phase, status.reason);
            self.shell.fail("gpu_fault_survived", what);
        }

        let has_restarted = after.restarted > before.restarted;
        let has_searched = after.searched > before.searched;
        let is_too_much = match fault {
            GpuFault::NoRdma(_) => false,
            GpuFault::DeadPort(_) => has_searched,
            GpuFault::Outage | GpuFault::Freeze(_) => has_restarted || has_searched,
        };
        if is_too_much || after.set_aside > 0 {
            self.shell
                .fail("mildest_remedy", format!("after {fault:?}: {after:?}"));
        }

        // A spare's fault would show only during the next one.
        self.repair_rdma();
    }

    pub(super) fn finish_without(&mut self, dead: u8) {
        self.inject(GpuFault::NoRdma(dead));
        let deadline = self.cluster.now + COMPLETION;
        while !self.shell.is_down() && self.cluster.now < deadline {
            self.leap();
        }

        let dead = &self.cluster.rdma.dead;
        if self.shell.ended != Some(RunOutcome::Finished) {
            let status = self.shell.status();
            let what = format!("without {dead:?}: {:?}: {}", status.phase, status.reason);
            self.shell.fail("gpu_fault_survived", what);
        }
        if !self.shell.blamed.is_subset(dead) || (dead.is_empty() && self.shell.seen.searched > 0) {
            let what = format!("{:?} are left out, but {dead:?} are dead", self.shell.blamed);
            self.shell.fail("mildest_remedy", what);
        }
    }

    pub(super) fn repair_rdma(&mut self) {
        self.cluster.rdma = Rdma::default();
        self.machines.iter_mut().for_each(Machine::repair_port);
    }
}
