//! One long outage of something that machines share, in place of many short faults.
//!
//! Drawn faults end within five seconds, before most timeouts of a run expire. An outage can outlast them all.

use std::process::Command;
use std::time::{Duration, Instant};

use m2t_common::Step;
use rustix::process::Signal;
use testbed::{DiskFault, Process, signal};

use super::faults::{ChaosRun, name};

/// The machine that suffers alone. All trainers connect to machine 0.
const VICTIM: usize = 1;
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, clap::ValueEnum)]
pub(super) enum Outage {
    /// The output disk is full, and a trainer is killed
    FullDisk,
    /// The output disk answers EIO, and a trainer is killed
    FailingDisk,
    /// The output disk is read-only, and a trainer is killed
    ReadOnlyDisk,
    /// Each fsync takes 4 s
    SlowDisk,
    /// Each fsync takes 10 s
    VerySlowDisk,
    /// No machine sees the images
    Data,
    /// One machine does not see the images
    DataOfOne,
    /// One machine reaches only the coordinator
    Link,
    /// Each packet takes 1 s
    Delay,
    /// 30 % of all packets vanish
    Loss,
    /// Packets above 600 bytes vanish
    BlackHole,
}

impl ChaosRun {
    /// Prints each change of the status during the outage. Returns when all devices train again.
    pub(super) fn endure(&mut self, outage: Outage, time: Duration) {
        let n_devices = self
            .n_devices()
            .min(self.cluster.recipe().training.world as usize);
        self.stall_timeout += time;
        self.cluster.wait_for_devices(n_devices);
        self.train_on();
        self.begin_outage(outage);
        let (start, mut committed, mut printed) = (Instant::now(), Step(0), None);
        while start.elapsed() < time {
            self.look();
            let status = self.cluster.status().expect("the coordinator answers");
            // The metrics do not show the steps that are committed while the disk fails.
            let step = status.progress.unwrap().step;
            assert!(
                step >= committed,
                "step {committed} was undone: {}",
                status.reason
            );
            committed = step;
            let gist = Some((status.generation, status.reason.replace(char::is_numeric, "")));
            if gist != printed {
                eprintln!("{:.0?}, step {step}: {}", start.elapsed(), status.reason);
                printed = gist;
            }
            std::thread::sleep(STATUS_INTERVAL);
        }
        eprintln!("{:.0?}, step {committed}: the outage ends", start.elapsed());
        self.end_outage(outage);
        self.train_on();
        self.cluster.wait_for_devices(n_devices);
        eprintln!("{:.0?}, step {}: all devices train", start.elapsed(), self.look());
    }

    fn begin_outage(&mut self, outage: Outage) {
        match outage {
            Outage::FullDisk => self.kill_trainer_with(DiskFault::Full),
            Outage::FailingDisk => self.kill_trainer_with(DiskFault::Failing),
            Outage::ReadOnlyDisk => self.kill_trainer_with(DiskFault::ReadOnly),
            Outage::SlowDisk => self.disk.fail(DiskFault::Slow(4_000)),
            Outage::VerySlowDisk => self.disk.fail(DiskFault::Slow(10_000)),
            Outage::Data => self.take_data_away(),
            Outage::DataOfOne => self.change_victims_data("mount -t tmpfs empty"),
            Outage::Link => self.cluster.network().cut_from_peers(VICTIM),
            Outage::Delay => self.cluster.network().delay(Duration::from_secs(1)),
            Outage::Loss => self.cluster.network().loss(30.0),
            Outage::BlackHole => self.cluster.network().largest_packet(600),
        }
    }

    fn end_outage(&mut self, outage: Outage) {
        match outage {
            Outage::FullDisk
            | Outage::FailingDisk
            | Outage::ReadOnlyDisk
            | Outage::SlowDisk
            | Outage::VerySlowDisk => self.disk.repair(),
            Outage::Data => self.bring_data_back(),
            Outage::DataOfOne => self.change_victims_data("umount --lazy"),
            Outage::Link => self.cluster.network().heal(VICTIM),
            Outage::Delay => self.cluster.network().delay(Duration::ZERO),
            Outage::Loss => self.cluster.network().loss(0.0),
            Outage::BlackHole => self.cluster.network().largest_packet(usize::MAX),
        }
    }

    /// Lets the trainers do some steps that the disk knows nothing of, and then kills one.
    fn kill_trainer_with(&mut self, fault: DiskFault) {
        self.disk.fail(fault);
        let step = self.look();
        self.cluster.wait_for_step(step + 12);
        signal(self.cluster.daemon(&name(VICTIM)).children()[0], Signal::KILL);
    }

    /// Runs a command on the data folder, in the mount namespace that `ip netns exec` gave the victim's daemon.
    fn change_victims_data(&mut self, command: &str) {
        let daemon = self.cluster.daemon(&name(VICTIM)).pid().to_string();
        let mut nsenter = Command::new("nsenter");
        nsenter
            .args(["--mount", "--target", &daemon])
            .args(command.split(' '));
        Process::start(command, nsenter.arg(&self.data)).expect_exit(0);
    }
}
