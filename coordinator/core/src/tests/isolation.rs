//! Large groups of GPUs whose RDMA network fails, although all probes succeed. The simulation has the small ones.

use m2t_common::protocol::status::PhaseName;

use super::*;

const N_GPUS: u32 = 2;

/// An endless run whose trainers answer at once. Machine `m03` has stream 3.
struct Cluster {
    story: Story,
    n_machines: u64,
    /// Machines with which no group of several machines forms.
    dead: BTreeSet<u64>,
    /// Milliseconds until such a group fails.
    hang: u64,
    notices: Vec<&'static str>,
    n_failures: u32,
}

impl Cluster {
    fn training(n_machines: u64, min_devices: u32) -> Self {
        let world = n_machines as u32 * N_GPUS;
        let toml = &format!(
            "world = {world}\nbatch = {}\nsteps = 9999999\nwarmup_epochs = 1",
            2 * world
        );
        let settings = CoreSettings {
            recipe: resolve(RecipeSource::Experiment { name: "test", toml }, &[], None).unwrap(),
            start_devices: world,
            ..settings(min_devices)
        };
        let mut cluster = Self {
            story: Story::resumed_at(1_000, settings, Vec::new(), DiskState::default()),
            n_machines,
            dead: BTreeSet::new(),
            hang: 0,
            notices: Vec::new(),
            n_failures: 0,
        };

        for stream in 0..n_machines {
            let mut hello = hello(&format!("m{stream:02}"), 7, N_GPUS);
            for device in &mut hello.devices {
                device.kind = "H100".to_owned();
            }
            let n_samples = 4_096;
            cluster.say(stream, FromMachine::Hello(hello));
            cluster.say(stream, FromMachine::Ready(DatasetInfo { n_samples, ..facts() }));
        }
        cluster.pass(10);
        assert_eq!(cluster.placed().len() as u64, n_machines);
        cluster
    }

    fn say(&mut self, stream: u64, message: FromMachine) {
        self.story.say(stream, message);
        self.answer();
    }

    /// Notes the last input's notices, and answers its probes and verifications.
    fn answer(&mut self) {
        self.notices.extend(self.story.notices());
        for effect in std::mem::take(&mut self.story.last) {
            match effect {
                Effect::Send {
                    stream,
                    message: ToMachine::Probe(probe),
                } => {
                    let number = probe.number;
                    let unreachable = Vec::new();
                    self.say(stream.0, FromMachine::Probed { number, unreachable });
                }
                Effect::VerifyCheckpoint(report) => {
                    self.story.input(Input::CheckpointVerified(report));
                    self.answer();
                }
                _ => {}
            }
        }
    }

    fn report(&mut self, devices: &[DeviceId], generation: Generation, event: &DeviceEvent) {
        for device in devices {
            let message = FromMachine::DeviceEvent {
                generation,
                device: device.index,
                event: event.clone(),
            };
            self.say(stream_of(device), message);
        }
    }

    fn placed(&self) -> BTreeSet<u64> {
        self.story.core.phase.members().map(stream_of).collect()
    }

    fn wait(&mut self, milliseconds: u64) {
        self.story.now += milliseconds;
        for stream in 0..self.n_machines {
            self.say(stream, FromMachine::Heartbeat);
        }
        self.story.input(Input::Tick);
        self.answer();
    }

    /// Starts the trainers that the core waits for, and lets the group take its next action.
    fn work(&mut self) {
        let core = &self.story.core;
        let starting = Vec::from_iter(core.members.machines().flat_map(|machine| core.starting(machine)));
        self.report(&starting, Generation(0), &DeviceEvent::Standby);

        let core = &self.story.core;
        let members = Vec::from_iter(core.phase.members().cloned());
        let generation = core.journal.generation;
        let step = core.progress.committed;
        let placed = self.placed();
        let quiesced = |broken| DeviceEvent::Quiesced { step, broken };

        let event = match core.phase() {
            PhaseName::Regrouping | PhaseName::Gathering | PhaseName::Failed => return,
            _ if placed.len() > 1 && !placed.is_disjoint(&self.dead) => {
                self.n_failures += 1;
                self.wait(self.hang);
                quiesced(Some("no route".to_owned()))
            }
            PhaseName::Forming => DeviceEvent::Ready { step },
            PhaseName::Training => {
                assert!(members.len() >= core.settings.min_devices as usize);
                DeviceEvent::Stepped(report(step.0 + 1))
            }
            _ if core.phase.drains_for(crate::DrainReason::Grow) => quiesced(None),
            _ if core.phase.drains_for(crate::DrainReason::Test) => quiesced(None),
            _ => {
                self.report(
                    &members[..1],
                    generation,
                    &DeviceEvent::Checkpointed(checkpoint(step.0)),
                );
                DeviceEvent::Stopped { step }
            }
        };
        self.report(&members, generation, &event);
    }

    fn pass(&mut self, seconds: u64) {
        let until = self.story.now + 1_000 * seconds;
        while self.story.now < until {
            self.work();
            self.wait(1_000);
        }
    }

    fn count(&self, kind: &str) -> usize {
        self.notices.iter().filter(|notice| **notice == kind).count()
    }

    fn pass_until(&mut self, kind: &str) {
        let limit = self.story.now_after(3_600_000);
        while self.count(kind) == 0 {
            assert!(self.story.now < limit.0, "{}", self.story.phase_and_reason());
            self.pass(1);
        }
    }

    fn pass_until_it_trains_without(&mut self, left_out: &[u64]) {
        let expected = BTreeSet::from_iter((0..self.n_machines).filter(|stream| !left_out.contains(stream)));
        let limit = self.story.now_after(4 * 3_600_000);
        while self.placed() != expected || self.story.core.phase() != PhaseName::Training {
            let is_in_time = self.story.now < limit.0 && self.story.core.phase() != PhaseName::Failed;
            assert!(is_in_time, "{left_out:?}: {}", self.story.phase_and_reason());
            self.pass(1);
        }
        self.assert_trains_without(left_out);
    }

    fn assert_trains_without(&self, left_out: &[u64]) {
        let expected = (0..self.n_machines).filter(|stream| !left_out.contains(stream));
        assert_eq!(
            self.placed(),
            expected.collect(),
            "{}",
            self.story.phase_and_reason()
        );
        assert_eq!(self.story.core.phase(), PhaseName::Training);
        assert_eq!(self.count("steps_lost"), 0);
    }
}

fn stream_of(device: &DeviceId) -> u64 {
    device.machine.to_string()[1..].parse().unwrap()
}

/// Every failure takes nearly the whole time for forming a group, and the default pause limit must suffice.
#[test]
fn the_search_finds_any_dead_machine_in_few_attempts() {
    for (n_machines, dead) in [(3, 0), (3, 1), (3, 2), (5, 4), (16, 0), (16, 7), (16, 13)] {
        let mut cluster = Cluster::training(n_machines, 1);
        cluster.dead.insert(dead);
        cluster.hang = 119_000;

        cluster.pass_until("machine_left_out");
        cluster.pass(30);
        cluster.assert_trains_without(&[dead]);
        assert_eq!(cluster.count("trainers_restarted"), 1);
        assert!(cluster.n_failures <= 12, "{} failures", cluster.n_failures);
    }
}

/// Each row has the machines, those that the run needs, and the dead ones.
#[test]
fn the_search_finds_the_healthy_machines_whichever_others_are_dead() {
    for (n_machines, n_needed, dead) in [
        (4, 1, &[0, 2][..]),
        (4, 2, &[1, 2]),
        (8, 1, &[0, 1, 2, 4, 5, 7]),
        (8, 7, &[2]),
        (8, 5, &[0, 3, 6]),
        (16, 12, &[1, 2, 9, 15]),
        // The first round ends before it comes to the only healthy pair.
        (10, 1, &[0, 1, 3, 4, 5, 6, 7, 8]),
    ] {
        let mut cluster = Cluster::training(n_machines, n_needed * N_GPUS);
        cluster.dead.extend(dead);
        cluster.hang = 119_000;

        cluster.pass_until_it_trains_without(dead);
        assert_eq!(cluster.count("trainers_restarted"), 1);
    }
}

#[test]
fn a_machine_that_is_left_out_does_not_spoil_the_search_for_a_second_one() {
    let mut cluster = Cluster::training(5, 2 * N_GPUS);
    cluster.dead.insert(1);
    cluster.pass_until_it_trains_without(&[1]);

    cluster.dead.insert(3);
    cluster.pass_until_it_trains_without(&[1, 3]);
}

#[test]
fn a_machine_trains_alone_if_no_two_reach_each_other_and_gives_way_to_a_repaired_pair() {
    let mut cluster = Cluster::training(4, 1);
    cluster.dead = (0..4).collect();
    cluster.pass_until_it_trains_without(&[1, 2, 3]);

    cluster.dead = BTreeSet::from([0, 2]);
    cluster.pass_until_it_trains_without(&[0, 2]);
}

#[test]
fn a_dead_machine_gets_ever_fewer_trials_and_returns_once_it_is_repaired() {
    let mut cluster = Cluster::training(3, 1);
    cluster.dead.insert(1);
    cluster.pass_until("machine_left_out");

    // After one, three and seven minutes.
    cluster.pass(600);
    assert_eq!(cluster.count("machine_left_out"), 4);
    cluster.dead.clear();
    cluster.pass(360);
    cluster.assert_trains_without(&[]);
}

#[test]
fn an_outage_of_the_whole_network_costs_no_machine_and_a_short_one_no_trainer() {
    for n_machines in [2, 3, 16] {
        for (seconds, hang, n_restarts) in [(60, 0, 0), (60, 59_000, 0), (300, 0, 1)] {
            let mut cluster = Cluster::training(n_machines, 1);
            cluster.dead = (0..n_machines).collect();
            cluster.hang = hang;
            cluster.pass(seconds);
            cluster.dead.clear();
            cluster.pass(seconds + 10);

            cluster.assert_trains_without(&[]);
            assert_eq!(cluster.count("trainers_restarted"), n_restarts);
            assert_eq!(cluster.count("machines_suspected").min(1), n_restarts);
        }
    }
}

#[test]
fn a_network_that_leaves_too_few_machines_ends_the_run_after_one_restart() {
    for (n_machines, n_needed, n_dead, most_failures) in [(4, 2, 4, 20), (8, 6, 3, 35), (12, 2, 12, 50)] {
        let mut cluster = Cluster::training(n_machines, n_needed * N_GPUS);
        cluster.dead = (0..n_dead).collect();
        cluster.hang = 119_000;

        let limit = cluster.story.now + most_failures * cluster.hang;
        while cluster.story.core.phase() != PhaseName::Failed {
            assert!(cluster.story.now < limit, "{n_machines} machines");
            cluster.pass(1);
        }
        assert_eq!(
            [cluster.count("trainers_restarted"), cluster.count("steps_lost")],
            [1, 0]
        );
    }
}

#[test]
fn a_machine_that_is_left_out_takes_over_when_the_other_is_lost() {
    let mut cluster = Cluster::training(2, 1);
    cluster.dead.insert(0);
    cluster.pass_until("machine_left_out");
    cluster.pass(5);
    cluster.assert_trains_without(&[1]);

    cluster.say(0, FromMachine::Leaving);
    cluster.pass(10);
    cluster.assert_trains_without(&[0]);
}
