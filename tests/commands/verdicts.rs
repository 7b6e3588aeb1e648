//! A verdict follows from a state and its history, however the run reached them, and ordinary data fails no healthy run.

use std::fs;
use std::path::PathBuf;

use m2t_common::quality::verdict::MeasureHistory;
use m2t_run_files::measure_log;
use rustix::process::Signal;
use testbed::Process;

use crate::fixture::{CommandFixture, TINY, listening_on};
use crate::spools::newest;

const HERE: &str = "-d cpu:1 --listen 127.0.0.1:0";
/// No collapse ends a run during its warm-up, so every run reaches its last step.
const RUN: &str = "-f tiny.toml --data set --set steps=18 --set warmup_epochs=5 \
                   --set run.evaluate=light --set run.evaluate_every=99 --set run.keep_every=1";
const FIRST_CHECKPOINT: &str = "checkpoint step-000000003 is complete";

/// All that a user learns of a run.
#[derive(Debug, PartialEq)]
struct Outcome {
    exit_code: Option<i32>,
    export_code: Option<i32>,
    digest: String,
    history: MeasureHistory,
    /// By each encoder and method, in the end.
    n_correct: Vec<u64>,
}

struct Ways {
    fixture: CommandFixture,
    options: String,
}

impl Ways {
    fn straight(&self, run: &str) -> Process {
        self.fixture
            .start(&format!("m2t train {} {HERE} -o {run}", self.options))
    }

    fn resumed(&self, run: &str) -> Process {
        let mut first = self.straight(run);
        first.wait_for_text(FIRST_CHECKPOINT);
        first.signal(Signal::INT);
        first.wait();
        self.fixture.start(&format!("m2t train {HERE} -o {run}"))
    }

    fn branched(&self, run: &str) -> Process {
        let parent = "straight/checkpoints/step-000000006";
        self.fixture
            .start(&format!("m2t train --init {parent}#branch {HERE} -o {run}"))
    }

    /// The worker trains to the end without a coordinator, and its reports are lost with it.
    fn spooled(&self, run: &str) -> Process {
        let mut coordinator = self.coordinator(run);
        let mut worker = self.worker(&coordinator, "--spool spool");
        coordinator.wait_for_text(FIRST_CHECKPOINT);
        coordinator.kill();

        let below = |folder: PathBuf| {
            fs::read_dir(folder)
                .into_iter()
                .flatten()
                .flatten()
                .map(|entry| entry.path())
        };
        testbed::wait_for("the last checkpoint", || {
            let spools = below(self.fixture.path("spool")).flat_map(below);
            let mut folders = spools.chain([self.fixture.path(run)]);
            folders.find(|folder| folder.join("checkpoints/step-000000018/manifest.json").exists())
        });
        worker.signal(Signal::TERM);
        worker.wait();

        let coordinator = self.coordinator(run);
        self.worker(&coordinator, "--spool spool").wait();
        coordinator
    }

    fn killed(&self, run: &str) -> Process {
        let coordinator = self.coordinator(run);
        let mut worker = self.worker(&coordinator, "");
        coordinator.wait_for_text(FIRST_CHECKPOINT);
        worker.kill();
        self.worker(&coordinator, "").wait();
        coordinator
    }

    fn coordinator(&self, run: &str) -> Process {
        let place = "--listen 127.0.0.1:0 --http off --start-devices 1";
        self.fixture
            .start(&format!("m2t-coordinator {} {place} -o {run}", self.options))
    }

    fn worker(&self, coordinator: &Process, more: &str) -> Process {
        let address = listening_on(coordinator);
        self.fixture.start(&format!(
            "m2t-worker --coordinator {address} --name a -d cpu:1 {more}"
        ))
    }

    fn outcome(&self, run: &str, way: fn(&Self, &str) -> Process) -> Outcome {
        let fixture = &self.fixture;
        let exit_code = way(self, run).wait();
        let manifest = newest(fixture, run);
        assert_eq!(manifest.step.0, 18, "{run}");

        let lines = fixture.json(&format!("{run}/evaluations.jsonl"));
        let last = lines.iter().filter(|line| line["step"] == 18);
        Outcome {
            exit_code,
            export_code: fixture.start(&format!("m2t export {run} --to {run}.pth")).wait(),
            history: measure_log::history(&fixture.path(run), &manifest.recipe).unwrap(),
            digest: manifest.state_digest,
            n_correct: last.map(|line| line["n_correct"].as_u64().unwrap()).collect(),
        }
    }
}

/// Returns the one outcome of all five ways.
fn in_five_ways(more: &str) -> Outcome {
    let ways = Ways {
        fixture: CommandFixture::new(),
        options: format!("{RUN} {more}"),
    };
    ways.fixture.few_photographs();
    ways.fixture
        .write("tiny.toml", &TINY.replace("channels = 8", "channels = 4"));

    let straight = ways.outcome("straight", Ways::straight);
    assert_eq!(straight.history.later.len(), 6);
    assert!(!straight.n_correct.is_empty());
    assert_eq!(ways.outcome("resumed", Ways::resumed), straight);
    assert_eq!(ways.outcome("branched", Ways::branched), straight);
    assert_eq!(ways.outcome("spooled", Ways::spooled), straight);
    assert_eq!(ways.outcome("killed", Ways::killed), straight);
    straight
}

#[test]
fn a_collapsing_run_fails_however_it_reaches_its_last_step() {
    let outcome = in_five_ways("--lr 30 --set weight_decay=0.2 --set parameter_momentum=0.5");
    assert_eq!([outcome.exit_code, outcome.export_code], [Some(3), Some(2)]);
}

#[test]
fn a_healthy_run_finishes_however_it_reaches_its_last_step() {
    let outcome = in_five_ways("--set parameter_momentum=0.9");
    assert_eq!([outcome.exit_code, outcome.export_code], [Some(0), Some(0)]);
}

#[test]
fn shots_of_a_fixed_camera_in_folders_of_dates_fail_no_run_and_choose_no_checkpoint() {
    let fixture = CommandFixture::new();
    for shot in 0..48_u32 {
        let noise = |place: u32| (place + 577 * shot).wrapping_mul(2_654_435_761) >> 30;
        let pixels =
            (0..24 * 24 * 3).map(|place| (20 + place % 72 * 2 + place / 72 * 3 + noise(place)) as u8);
        let file = Vec::from_iter(b"P6 24 24 255\n".iter().copied().chain(pixels));
        let folder = fixture.path(&format!("line/2024-05-0{}", 1 + shot % 2));
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join(format!("{shot}.ppm")), file).unwrap();
    }

    let train = format!("m2t train -f tiny.toml --data line {HERE} --set run.evaluate=light");
    for (run, start) in [("random", ""), ("adapted", "--init random.safetensors")] {
        let said = fixture.run(&format!("{train} {start} -o {run}"), 0);
        assert!(
            !said.contains("collapsed") && !said.contains("normalisation;"),
            "{said}"
        );
        assert!(said.contains("the folders may not be classes"), "{said}");
        fixture.run(&format!("m2t export {run} --to {run}.safetensors"), 0);
    }
    fixture.expect(
        "m2t export adapted --best --to best.pth",
        2,
        "that its verdict doubts",
    );
}
