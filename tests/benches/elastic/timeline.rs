//! Images per second while one machine of four is lost and returns. In all systems, the devices sleep instead of computing.

use std::path::Path;

use anyhow::Result;
use testbed::measurement::rounded;
use testbed::{Cluster, Steps, pretend_data};

use super::{BATCH_PER_RANK, RANK_DURATION, kept, simulated_settings};
use crate::plot::{self, Curve, Panel, Point};
use crate::{json_lines, numbers, script};

const N_MACHINES: u32 = 4;
/// The duration of each phase: before the loss, until the machine is started again, and after that.
const PHASE_SECONDS: u32 = 20;

struct Timeline {
    system: String,
    /// When each step ended, without steps that were repeated.
    seconds: Vec<f64>,
    /// The batch size of each of those steps.
    images: Vec<f64>,
}

pub(super) fn run(peers: &[String], file: Option<&Path>) -> Result<()> {
    // m2t's two runs need almost no CPU. The peers need it to start their processes, and so take turns.
    let timelines = std::thread::scope(|scope| {
        let fixed = scope.spawn(|| of_m2t("m2t_fixed", &[]));
        let elastic = scope.spawn(|| of_m2t("m2t_elastic", &["--elastic"]));
        let mut all: Vec<Timeline> = peers.iter().map(|peer| of_peer(peer)).collect::<Result<_>>()?;
        all.extend([fixed, elastic].map(|thread| thread.join().expect("the run continues")));
        anyhow::Ok(all)
    })?;

    for timeline in &timelines {
        let initial = timeline.speed(0, PHASE_SECONDS);
        let mean = timeline.speed(0, 3 * PHASE_SECONDS);
        let line = kept(&format!("timeline_{}", timeline.system), mean / initial)
            .with("initial_images_per_second", rounded(initial))
            .with("smallest_batch", timeline.images.iter().copied().reduce(f64::min));
        println!("{line}");
    }

    let panel = Panel {
        title: "One machine of four fails and returns (simulated devices)".to_owned(),
        x_label: "seconds",
        y_label: "images per second",
        curves: timelines.iter().map(Timeline::curve).collect(),
        levels: Vec::new(),
    };
    plot::write(file, &[panel])
}

fn of_m2t(system: &str, options: &[&str]) -> Timeline {
    let batch = N_MACHINES * BATCH_PER_RANK;
    let mut cluster = Cluster::new(simulated_settings(N_MACHINES));
    // A checkpoint every ten steps, as torchrun has.
    pretend_data(&cluster.path("data"), 10 * batch as usize);
    cluster.control.pace(RANK_DURATION);
    cluster.coordinator_options = options.iter().map(ToString::to_string).collect();
    cluster.start_coordinator();
    for number in 0..N_MACHINES {
        cluster.start_daemon(&format!("m{number}"), "cpu:1");
    }

    let mut steps = cluster.steps();
    let mut last = steps.wait_for("the first step", Steps::last);
    let start = last.at;
    let mut seconds = Vec::new();
    let mut follow_until = |end: u32| {
        while start.elapsed().as_secs() < u64::from(end) {
            let next = steps.wait_for("a step", |steps| {
                steps.last().filter(|seen| seen.step > last.step)
            });
            seconds.extend((last.step..next.step).map(|_| (next.at - start).as_secs_f64()));
            last = next;
        }
    };

    follow_until(PHASE_SECONDS);
    cluster.daemon("m3").kill();
    follow_until(2 * PHASE_SECONDS);
    cluster.start_daemon("m3", "cpu:1");
    follow_until(3 * PHASE_SECONDS);

    Timeline {
        system: system.to_owned(),
        images: vec![f64::from(batch); seconds.len()],
        seconds,
    }
}

fn of_peer(peer: &str) -> Result<Timeline> {
    let mut command = script("peers_timeline")?;
    command.arg(peer).arg(format!("--phase-seconds={PHASE_SECONDS}"));
    command.arg(format!("--step-seconds={}", RANK_DURATION.as_secs_f64()));
    let lines = json_lines(&mut command)?;

    let workers = numbers(&lines, "n_workers");
    Ok(Timeline {
        system: peer.to_owned(),
        seconds: numbers(&lines, "seconds"),
        images: workers.iter().map(|n| n * f64::from(BATCH_PER_RANK)).collect(),
    })
}

impl Timeline {
    /// Returns the images per second between two times.
    fn speed(&self, from: u32, to: u32) -> f64 {
        (self.images_until(to.into()) - self.images_until(from.into())) / f64::from(to - from)
    }

    /// The images of a step are spread evenly over the time since the step before.
    fn images_until(&self, time: f64) -> f64 {
        let mut total = 0.0;
        let mut start = 0.0;
        for (&end, images) in self.seconds.iter().zip(&self.images) {
            if end > time {
                return total + images * (time - start) / (end - start);
            }
            total += images;
            start = end;
        }
        total
    }

    fn curve(&self) -> Curve {
        let point = |second: u32| Point {
            x: f64::from(second) + 0.5,
            y: self.speed(second, second + 1),
            error: 0.0,
        };
        Curve {
            name: self.system.replace('_', ", "),
            points: (0..3 * PHASE_SECONDS).map(point).collect(),
        }
    }
}
