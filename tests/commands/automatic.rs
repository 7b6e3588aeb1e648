//! `m2t train DATA` without a recipe. The tests of `m2t-common` and `m2t-decision` have the choices themselves.

use serde_json::Value;

use crate::fixture::{CommandFixture, NARROW, Parent, TRAIN_HERE, assert_says, listening_on, succeed};

#[test]
fn the_recipe_is_previewed_recorded_and_kept_on_other_hardware() {
    let fixture = CommandFixture::with_parent(Parent::Automatic, "run");
    let options = Parent::Automatic.options();
    let printed = fixture.run(&format!("m2t recipe {options} -d cpu:1"), 0);
    assert_says(
        &printed,
        "# for the data and the devices & # --set channels=8 & # length    2 epochs, 6 steps: about",
    );
    fixture.write("printed.toml", &printed);
    assert!(!fixture.path("outputs").exists());

    // On two devices a new run would get two ranks, and with three epochs it would warm up for one.
    fixture.assert_answers(&format!(
        "0 | m2t recipe diff printed.toml run | !key
         0 | m2t recipe diff printed.toml run/automatic.toml | !key
         2 | m2t recipe set -d cpu:1 -o run | began with channels = 8
         0 | {TRAIN_HERE} {options} -o run -d cpu:2 --epochs 3 --extend | finished at step 9
         2 | {TRAIN_HERE} {options} -o run --epochs 3 --seed 5 | seed (now 5, was 0)"
    ));
    let recipe = &fixture.json("run/recipe.json")[0];
    assert_eq!([&recipe["world"], &recipe["warmup_epochs"]], [1.0, 0.2]);
}

#[test]
fn a_machine_without_gpus_previews_the_recipe_for_them() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    fixture.fake_trainers();
    let [json, _] = succeed(&mut fixture.command("m2t recipe set -d gpu:8 --epochs 1 -b 16 --json"));
    let json: Value = json.parse().unwrap();

    assert_eq!(json["keys"]["dtype"]["value"], "bfloat16");
    assert_eq!(
        json["keys"]["pixels"]["origin"]["chosen"],
        "the size of the images, as far as the devices can afford it"
    );
    assert_eq!(json["steps"], 3);
}

#[test]
fn only_a_run_of_more_than_twenty_steps_is_timed_before_it_begins() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    fixture.fake_trainers();
    fixture.assert_answers(&format!(
        "0 | {TRAIN_HERE} set {NARROW} --set steps=20 -o short | epochs, 20 steps & !steps: about
         0 | {TRAIN_HERE} set {NARROW} --set steps=21 -o long | epochs, 21 steps: about"
    ));

    let options = format!("-f automatic --data set {NARROW} --set steps=21 --machines 1 -o cluster");
    let coordinator = fixture.start(&format!("m2t-coordinator {options} --listen 127.0.0.1:0"));
    let address = listening_on(&coordinator);
    let _worker = fixture.start(&format!("m2t-worker --coordinator {address}"));
    coordinator.wait_for_text("generation 1 trains");
    assert_says(&coordinator.tail(), "epochs, 21 steps: about");
}

#[test]
fn without_held_out_images_the_training_images_are_cross_validated() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    std::fs::remove_dir_all(fixture.path("set/val")).unwrap();

    let said = fixture.run(&format!("{TRAIN_HERE} set/train --set steps=1 {NARROW}"), 0);
    assert_says(
        &said,
        "held out  48 images; & !among the training images & !--token-file",
    );
    assert_eq!(fixture.json("outputs/set/evaluations.jsonl")[0]["n_memory"], 48);
}

#[test]
fn images_without_classes_are_trained_on_and_what_needs_classes_says_so() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    std::fs::rename(fixture.path("set/train/bricks"), fixture.path("loose")).unwrap();
    fixture.assert_answers(&format!(
        "0 | {TRAIN_HERE} loose --epochs 1 {NARROW} | without labels, m2t cannot tell whether the encoder gets better & \
             k-NN      unknown & verdict   m2t cannot tell & features  effective rank & m2t export outputs/loose --to
         2 | m2t export outputs/loose --best --to best.pth | has no evaluated checkpoint
         0 | m2t data check loose | 12 images without classes & every image decodes & augment.mean=
         2 | m2t knn outputs/loose --data loose | loose have no classes & a folder of its own
         2 | m2t eval outputs/loose --data loose | loose have no classes & a folder of its own"
    ));
}

#[test]
fn the_baseline_includes_the_initial_filters_and_no_export_claims_its_accuracy() {
    let fixture = CommandFixture::with_parent(Parent::Automatic, "run");
    let evaluations = fixture.json("run/evaluations.jsonl");
    for method in ["knn", "probe"] {
        let is_baseline =
            |line: &&Value| line["step"] == 0 && line["encoder"] == "teacher" && line["method"] == method;
        let baseline = evaluations.iter().find(is_baseline).unwrap();
        let [printed, _] =
            succeed(&mut fixture.command(&format!("m2t {method} run --data set --side random --threads 1")));
        assert_eq!(
            baseline["top1"],
            printed.parse::<Value>().unwrap()["top1"],
            "{method}"
        );
    }

    // This makes the folder of such a run that was stopped before its first step.
    fixture.run("m2t import run --to stopped --recipe run/recipe.json", 0);
    fixture.run("cp run/evaluations.jsonl stopped", 0);
    fixture.expect(
        "m2t export stopped --best --to best.pth",
        2,
        "has no evaluated checkpoint",
    );
    fixture.run("m2t export stopped --to first.pth", 0);
    assert_says(&fixture.run("cat first.md", 0), "!top-1");
}
