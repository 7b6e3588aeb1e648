//! The published command lines, word for word.

use std::fs;
use std::path::Path;
use std::process::Command;

use testbed::fake::CONTROL_VARIABLE;
use testbed::{Binaries, Process, photographs, pretend_data};

use super::Case;
use crate::fixture::CommandFixture;

const TRAIN: &str = "python3 momentum_teacher/tools/train.py -b 256 -d 0-7 --experiment-name your_exp -f momentum_teacher/exps/arxiv/exp_8_v100/momentum2_teacher_100e_exp.py";
const EVAL: &str = "python3 momentum_teacher/tools/eval.py -b 256 --experiment-name your_exp -f momentum_teacher/exps/arxiv/linear_eval_exp_byol.py";
const FOUR_MACHINES: [&str; 4] = [
    "export MACHINE=0; export MACHINE_TOTAL=4; python3 momentum_teacher/tools/train.py -b 4096 -f xxx",
    "export MACHINE=1; export MACHINE_TOTAL=4; python3 momentum_teacher/tools/train.py -b 4096 -f xxx",
    "export MACHINE=2; export MACHINE_TOTAL=4; python3 momentum_teacher/tools/train.py -b 4096 -f xxx",
    "export MACHINE=3; export MACHINE_TOTAL=4; python3 momentum_teacher/tools/train.py -b 4096 -f xxx",
];
const FILE_OF_TWO_TABLES: &str =
    "momentum_teacher/exps/arxiv/exp_128_2080ti/momentum2_teacher_100e_4096batch_16mm_exp.py";

/// Ends a run within seconds, but keeps its world and optimizer.
const SMALL: &str = "--set arch=resnet18 --set channels=8 --set stem=small --set hidden_dim=16 --set low_dim=8 \
                     --set pixels=16 --set steps=2 --set warmup_epochs=0 --set run.heartbeat_timeout=500ms";

/// Replaces the published programs by those of m2t.
fn line(published: &str, file: &str) -> String {
    published
        .replace("export ", "")
        .replace(';', "")
        .replace("python3 momentum_teacher/tools/train.py", "m2t train")
        .replace("python3 momentum_teacher/tools/eval.py", "m2t eval")
        .replace("xxx", file)
}

#[test]
fn one_machine_trains_and_evaluates_and_a_finished_run_says_so() {
    let data = photographs();
    let fixture = CommandFixture::new();
    fs::remove_dir_all(fixture.path("data")).unwrap();
    fs::create_dir(fixture.path("data")).unwrap();
    let held_out = data.with_file_name("val");
    for (folder, images) in [("data/imagenet_train", &data), ("data/imagenet_val", &held_out)] {
        std::os::unix::fs::symlink(images, fixture.path(folder)).unwrap();
    }
    // As in the published program, the last of two equal options counts.
    let train = format!("{} -d cpu:2 {SMALL}", line(TRAIN, ""));
    let mut trained = fixture.start(&train);
    trained.expect_exit(0);
    let said = trained.output();
    assert!(said.contains("world 8 ranks, batch 256 images"), "{said}");
    let digest = |said: &str| {
        let (_, digest) = said.split_once("the state's digest is ").expect(said);
        digest.split_whitespace().next().unwrap().to_owned()
    };
    let mut again = fixture.start(&train);
    again.expect_exit(0);
    let said_again = again.output();
    assert_eq!(digest(&said_again), digest(&said));
    assert!(
        said_again.contains("finished at step 2") && !said_again.contains("waiting for"),
        "{said_again}"
    );

    let mut extended = fixture.start(&format!("{train} --extend --set steps=3"));
    extended.expect_exit(0);
    assert!(
        extended.output().contains("finished at step 3"),
        "{}",
        extended.output()
    );
    let ledger = fs::read_to_string(fixture.path("outputs/your_exp/ledger.json")).unwrap();
    assert!(ledger.contains("\"extended\":[2]"), "{ledger}");

    let mut evaluated = fixture.start(&format!(
        "{} -d cpu:2 --set steps=2 --set run.heartbeat_timeout=500ms",
        line(EVAL, "")
    ));
    evaluated.expect_exit(0);
    let said = evaluated.output();
    assert!(said.contains("held-out images, after epoch 0"), "{said}");
    assert!(fixture.path("outputs/your_exp-linear_byol-teacher").is_dir());
}

#[test]
fn four_machines_with_eight_devices_each_train_32_ranks() {
    let fixture = CommandFixture::new();
    pretend_data(&fixture.path("data/imagenet_train"), 4096);
    fs::create_dir_all(fixture.path("control")).unwrap();
    let programs = fixture.path("programs");
    fs::create_dir(&programs).unwrap();
    for (program, name) in [
        ("m2t", "m2t"),
        ("m2t-coordinator", "m2t-coordinator"),
        ("m2t-worker", "m2t-worker"),
        ("m2t-fake-trainer", "m2t-trainer"),
    ] {
        fs::copy(Binaries::get().path(program), programs.join(name)).unwrap();
    }
    let machines = FOUR_MACHINES.map(|published| {
        let line = format!("{} -d cpu:8 {SMALL}", line(published, FILE_OF_TWO_TABLES));
        start_with_fake_trainers(&fixture, &programs, &line)
    });
    for mut machine in machines {
        machine.expect_exit(0);
    }
    let recipe = fs::read_to_string(fixture.path("outputs/32x_v100_100e/recipe.json")).unwrap();
    assert!(recipe.contains("\"world\": 32"), "{recipe}");
}

fn start_with_fake_trainers(fixture: &CommandFixture, programs: &Path, line: &str) -> Process {
    let mut command = Command::new("/usr/bin/env");
    command
        .args(line.split_whitespace())
        .env("PATH", programs)
        .env(CONTROL_VARIABLE, fixture.path("control"))
        .env("TMPDIR", fixture.folder.path())
        .env("M2T_TOKENS", fixture.path("tokens"))
        .current_dir(fixture.folder.path());
    Process::start(line, &mut command)
}

#[test]
fn machines_and_devices_choose_the_recipe() {
    let fixture = CommandFixture::new();
    let recipe = |variables: &str, more: &str| format!("{variables} m2t recipe {FILE_OF_TWO_TABLES} {more}");
    for (command, exit_code, says) in [
        (recipe("MACHINE_TOTAL=4", "-d cpu:8"), 0, &["world = 32 "][..]),
        (recipe("MACHINE_TOTAL=16", "-d cpu:8"), 0, &["world = 128 "]),
        (
            recipe("MACHINE_TOTAL=2", "-d cpu:8"),
            2,
            &["32x_v100_100e", "128x_2080ti_100e", "16 devices"],
        ),
    ] {
        let case = Case {
            command: command.leak(),
            exit_code,
            says,
            omits: &[],
        };
        case.check(&fixture);
    }
}

const CASES: &[Case] = &[
    // Without -f, the published program trains momentum2_teacher_exp.py.
    Case {
        command: "m2t recipe momentum2_teacher_exp.py",
        exit_code: 0,
        says: &["epochs = 40 ", "world = 8 "],
        omits: &[],
    },
    Case {
        command: "m2t train --data data --set run.evaluate=full --set run.evaluate_on=../val",
        exit_code: 2,
        says: &["held-out images", "val does not exist"],
        omits: &[],
    },
    Case {
        command: "m2t eval --experiment-name your_exp",
        exit_code: 2,
        says: &["outputs/your_exp holds no checkpoint"],
        omits: &[],
    },
    Case {
        command: "m2t train -f tiny.toml --data data --weight-decay 1e-4",
        exit_code: 2,
        says: &["use --set weight_decay=…"],
        omits: &["a similar argument"],
    },
    Case {
        command: "m2t-coordinator --experiment tiny.toml --hue=0.2",
        exit_code: 2,
        says: &["use --set augment.hue=…"],
        omits: &[],
    },
    Case {
        command: "m2t train -f tiny.toml --data data --set steps=5 --epochs 1",
        exit_code: 2,
        says: &["steps = 5 and epochs = 1", "one of the two"],
        omits: &[],
    },
];

#[test]
fn refusals_and_defaults() {
    let fixture = CommandFixture::new();
    for case in CASES {
        case.check(&fixture);
    }
    assert!(!fixture.path("outputs").exists());
}
