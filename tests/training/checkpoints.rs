//! What other commands make of a trainer's checkpoint: its evaluation, and the state of its loss in a new run.

use std::fs;
use std::path::Path;
use std::process::Command;

use m2t_common::quality::evaluation::Method;
use m2t_common::recipe::EncoderKind;
use safetensors::SafeTensors;
use serde_json::Value;
use testbed::{Binaries, Process};

use crate::alone::{Alone, trainer};
use crate::fixture::{Machine, SMALL, checkpoint, options};

#[test]
fn an_offline_evaluation_agrees_with_that_of_the_run() {
    let machine = Machine::with_images("--classes 6 --train-per-class 40 --val-per-class 31 --pixels 16");
    let run = Alone::train(&machine, None, &format!("{SMALL} steps=3 run.evaluate=full"));

    for (words, side, method) in [
        ("knn --features teacher", EncoderKind::Teacher, Method::Knn),
        ("probe --features student", EncoderKind::Student, Method::Probe),
    ] {
        let mut command = trainer(None, words);
        command
            .arg(checkpoint(run.output(), 3))
            .arg("--train")
            .arg(&machine.data);
        let output = command
            .arg("--val")
            .arg(machine.path("data/val"))
            .output()
            .unwrap();

        let offline: Value = serde_json::from_slice(&output.stdout).unwrap();
        let figure = (3, side, method, [186, offline["n_correct"].as_u64().unwrap()]);
        assert!(run.figures().contains(&figure), "{offline} {:?}", run.figures());
    }
}

#[test]
fn a_continued_run_keeps_the_state_of_its_loss_and_pretrained_weights_get_a_new_one() {
    let machine = Machine::new();
    let dino = "loss_function=dino loss_options.n_prototypes=32 parameter_momentum=1 views.small=0 hidden_dim=32 low_dim=16";
    let first = Alone::train(
        &machine,
        None,
        &format!("{SMALL} {dino} optimizer=adamw lr256=0.02 steps=2"),
    );
    let source = checkpoint(first.output(), 2);
    let trained = state_of_dino(&source);

    // Without a learning rate, and with a fixed centre, a step changes none of it.
    let after_a_step = |name: &str, suffix: &str, keys: &str| {
        let mut train = Command::new(Binaries::get().path("m2t"));
        train
            .args(["train", "--listen=127.0.0.1:0", "-d=cpu:1"])
            .env("M2T_TOKENS", machine.path("tokens"));
        train.args(options(&format!(
            "{keys} steps=1 pixels=16 lr256=0 run.evaluate=off loss_options.centre_momentum=1"
        )));
        train
            .arg(format!("--init={}{suffix}", source.display()))
            .arg("--data")
            .arg(&machine.data);
        Process::start("m2t train", train.arg("-o").arg(machine.path(name))).expect_exit(0);
        state_of_dino(&checkpoint(&machine.path(name), 1))
    };
    assert!(after_a_step("continued", "#continue", "") == trained);

    let [student, teacher, _] = after_a_step("fresh", "", dino);
    assert!(student == teacher && student != trained[0] && student.iter().any(|byte| *byte != 0));
}

fn state_of_dino(checkpoint: &Path) -> [Vec<u8>; 3] {
    let bytes = fs::read(checkpoint.join("state.safetensors")).unwrap();
    let tensors = SafeTensors::deserialize(&bytes).unwrap();
    ["prototypes", "teacher_prototypes", "centre"].map(|name| {
        tensors
            .tensor(&format!("student.loss.dino.{name}"))
            .unwrap()
            .data()
            .to_vec()
    })
}
