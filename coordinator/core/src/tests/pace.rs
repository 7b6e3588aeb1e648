//! Which devices are named as slow. Times are drawn, not measured.

use m2t_common::recipe::random::RandomStream;

use super::*;

/// A long run on the devices of machine a, with four ranks.
struct Race {
    story: Story,
    noise: RandomStream,
    /// Each step in which a device was named or cleared, with the kind of the notice.
    told: Vec<(u64, &'static str)>,
}

impl Race {
    fn new(n_devices: u32) -> Self {
        let toml = "world = 4\nbatch = 8\nsteps = 3000\nwarmup_epochs = 1";
        let settings = CoreSettings {
            recipe: resolve(RecipeSource::Experiment { name: "test", toml }, &[], None).unwrap(),
            ..settings(n_devices)
        };
        let mut story = Story::resumed_at(1_000, settings, Vec::new(), DiskState::default());
        story.hello(1, "a", n_devices);
        story.say(1, FromMachine::Ready(facts()));
        story.warm(1, n_devices);
        story.wait(3_000, &[1]);
        Self {
            story,
            noise: RandomStream::new("pace", &[0]),
            told: Vec::new(),
        }
    }

    /// A rank takes 100 ms times its device's factor, give or take 20 %. One step in 20 takes five times as long.
    fn run(&mut self, n_steps: u64, factors: &[f64]) {
        for _ in 0..n_steps {
            let status = self.story.core.status();
            let step = status.progress.unwrap().step.0 + 1;
            let mut own = Vec::new();
            for (device, factor) in status.machines[0].devices.iter().zip(factors) {
                let stall = if self.noise.below(20) == 0 { 5.0 } else { 1.0 };
                let per_rank = 0.1 * factor * stall * self.noise.uniform(0.8, 1.2);
                own.push(Duration::from_secs_f64(per_rank * device.ranks.len() as f64));
            }
            let duration = *own.iter().max().unwrap();
            for (device, own) in (0..).zip(own) {
                let report = StepReport {
                    duration,
                    peer_wait: duration.checked_sub(own),
                    ..report(step)
                };
                self.story.news(1, device, DeviceEvent::Stepped(report));
            }
            let kinds = self.story.notices().into_iter();
            let of_pace = kinds.filter(|kind| kind.starts_with("device_"));
            self.told.extend(of_pace.map(|kind| (step, kind)));
        }
    }

    fn slow(&self) -> Vec<u32> {
        let devices = self.story.core.status().machines.remove(0).devices;
        let slow = devices.iter().filter(|device| device.slowdown.is_some());
        slow.map(|device| device.index.0).collect()
    }
}

#[test]
fn one_of_four_at_half_speed_is_named_within_50_steps_and_cleared_when_it_recovers() {
    let mut race = Race::new(4);
    race.run(100, &[1.0; 4]);
    race.run(50, &[1.0, 1.0, 2.0, 1.0]);
    assert_eq!(race.slow(), [2]);
    let devices = race.story.core.status().machines.remove(0).devices;
    assert!((1.7..2.5).contains(&devices[2].slowdown.unwrap()));
    let [fast, slow] = [0, 2].map(|device| devices[device].times.unwrap());
    assert!(slow.compute > fast.compute && slow.peers < fast.peers);
    assert_eq!(slow.data.as_secs_f64().mul_add(1e3, 0.5) as u64, 10);
    race.run(50, &[1.0; 4]);
    assert_eq!(race.slow(), [0; 0]);
    let kinds: Vec<_> = race.told.iter().map(|(_, kind)| *kind).collect();
    assert_eq!(kinds, ["device_slow", "device_keeps_up"]);
}

#[test]
fn none_of_equal_devices_is_named_in_2000_steps_however_many_ranks_each_hosts() {
    for n_devices in 1..=4 {
        let mut race = Race::new(n_devices);
        race.run(2_000, &[1.0; 4]);
        assert_eq!(race.story.core.status().progress.unwrap().step, Step(2_000));
        assert_eq!(race.told, [], "{n_devices} devices");
    }
}

#[test]
fn half_of_the_devices_can_be_slow() {
    for (factors, slow) in [(&[2.0, 1.0][..], &[0][..]), (&[1.0, 2.0, 1.0, 2.0], &[1, 3])] {
        let mut race = Race::new(factors.len() as u32);
        race.run(50, factors);
        assert_eq!(race.slow(), slow);
    }
}
