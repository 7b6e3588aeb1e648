//! The published command lines, word for word.

use testbed::pretend_data;

use crate::fixture::{CommandFixture, assert_says};

const TRAIN: &str = "python3 momentum_teacher/tools/train.py -b 256 -d 0-7 --experiment-name your_exp -f momentum_teacher/exps/arxiv/exp_8_v100/momentum2_teacher_100e_exp.py";
const EVAL: &str = "python3 momentum_teacher/tools/eval.py -b 256 --experiment-name your_exp -f momentum_teacher/exps/arxiv/linear_eval_exp_byol.py";
const ONE_OF_FOUR: &str =
    "export MACHINE=0; export MACHINE_TOTAL=4; python3 momentum_teacher/tools/train.py -b 4096 -f xxx";
const FILE_OF_TWO_TABLES: &str =
    "momentum_teacher/exps/arxiv/exp_128_2080ti/momentum2_teacher_100e_4096batch_16mm_exp.py";

/// Ends a run within seconds, but keeps its world and optimizer.
const SMALL: &str = "--set arch=resnet18 --set channels=4 --set hidden_dim=16 --set low_dim=8 --set pixels=16 --set steps=2 \
                     --set warmup_epochs=0 --listen 127.0.0.1:0";

/// Replaces the published programs by those of m2t.
fn line(published: &str) -> String {
    published
        .replace("export ", "")
        .replace(';', "")
        .replace("python3 momentum_teacher/tools/train.py", "m2t train")
        .replace("python3 momentum_teacher/tools/eval.py", "m2t eval")
        .replace("xxx", FILE_OF_TWO_TABLES)
}

#[test]
fn one_machine_trains_and_evaluates() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    for line in [
        "rm -r data",
        "mv set data",
        "mv data/train data/imagenet_train",
        "mv data/val data/imagenet_val",
    ] {
        fixture.run(line, 0);
    }

    // As in the published program, the last of two equal options counts.
    let [train, eval] = [TRAIN, EVAL].map(line);
    fixture.assert_answers(&format!(
        "0 | {train} -d cpu:1 -b 16 {SMALL} | world 8 ranks, batch 16 images & finished at step 2
         0 | {eval} -d cpu:1 -b 16 --set steps=2 --listen 127.0.0.1:0 | held-out images, after epoch 0"
    ));
    assert!(fixture.path("outputs/your_exp-linear_byol-teacher").is_dir());
}

#[test]
fn four_machines_with_eight_devices_each_train_32_ranks() {
    let fixture = CommandFixture::new();
    pretend_data(&fixture.path("data/imagenet_train"), 4096);
    fixture.fake_trainers();
    let mut machines = [0, 1, 2, 3].map(|machine| {
        let line = line(ONE_OF_FOUR).replace("MACHINE=0", &format!("MACHINE={machine}"));
        fixture.start(&format!(
            "{line} -d cpu:8 {SMALL} --set run.heartbeat_timeout=10s"
        ))
    });
    for machine in &mut machines {
        machine.expect_exit(0);
    }

    // There is no progress bar, because the output is not a terminal.
    assert_says(&machines[0].output(), "on 32 devices & !█ & !\u{1b}");
    assert_eq!(fixture.json("outputs/32x_v100_100e/recipe.json")[0]["world"], 32);
}

#[test]
fn the_published_files_and_the_machines_choose_the_recipe() {
    let recipe = format!("m2t recipe {FILE_OF_TWO_TABLES} -d cpu:8");
    CommandFixture::new().assert_answers(&format!(
        "0 | MACHINE_TOTAL=4 {recipe} | world = 32
         0 | MACHINE_TOTAL=16 {recipe} | world = 128
         2 | MACHINE_TOTAL=2 {recipe} | 32x_v100_100e & 128x_2080ti_100e & 16 devices
         0 | m2t recipe momentum2_teacher_exp.py | epochs = 40 & world = 8
         2 | m2t eval -d cpu:1 -f exps/arxiv/linear_eval_exp.py --experiment-name x | outputs/x holds no checkpoint"
    ));
}
