//! `m2t train DATA` without a recipe, and keys that follow from those that the user set.

use crate::fixture::{CommandFixture, succeed};

const SMALL: &str = "--listen 127.0.0.1:0 --set channels=8 --set hidden_dim=16 --set low_dim=8";

#[test]
fn the_recipe_is_chosen_told_recorded_and_kept_on_other_hardware() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    let said = fixture.run(&format!("m2t train set --epochs 2 -d cpu:2 {SMALL}"), 0);
    for line in [
        "data      48 images of about 40 pixels",
        "encoder   resnet18 from random weights, at 40 pixels",
        "batch     16 images in 2 ranks",
        "length    2 epochs, 6 steps: about ",
        "method    InfoNCE between two views, as in SimCLR; --set loss=distance gives Momentum² Teacher",
        "views     crops of 20 to 100 % of an image, and 4 small views of 16 pixels\n",
        "optimizer AdamW, peak learning rate 0.00019",
        "metric    accuracy on the 16 held-out images",
        "% at the start, ",
        "held out  16 images; standard error ",
        "export    m2t export outputs/set --best --to encoder.safetensors",
    ] {
        assert!(said.contains(line), "{line:?} is not in {said}");
    }
    assert!(
        said.starts_with("data ") && !said.contains("--token-file"),
        "{said}"
    );

    // On one device a new run would get one rank.
    let longer = fixture.run(&format!("m2t train set --epochs 3 --extend -d cpu:1 {SMALL}"), 0);
    assert!(longer.contains("finished at step 9"), "{longer}");
    let training = &fixture.json("outputs/set/recipe.json")[0];
    assert_eq!(training["world"], 2);
    // A new run of three epochs would warm up for one.
    assert_eq!(training["warmup_epochs"], 0);
    let refused = fixture.run(&format!("m2t train set --epochs 3 --seed 5 {SMALL}"), 2);
    assert!(refused.contains("seed (now 5, was 0)"), "{refused}");
    let status = fixture.run("m2t status outputs/set", 0);
    assert!(status.contains("is finished\nk-NN "), "{status}");
}

#[test]
fn views_that_lose_their_colour_are_told_until_every_cause_is_reset() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    let grey = "--set augment.grayscale_p=0.2";
    let hue = "--set augment.hue=0.1";
    let solarisation = "--set 'augment.solarize_p=[0,0]'";
    let cases = [
        (
            format!("{grey} {solarisation}"),
            format!(", in other colours; if colour matters, {hue}"),
        ),
        (
            format!("{grey} {hue}"),
            format!(", in other colours; if colour matters, {solarisation}"),
        ),
        (
            hue.to_owned(),
            format!(", mostly grey; if colour matters, {grey} {solarisation}"),
        ),
        (format!("{grey} {hue} {solarisation}"), String::new()),
    ];
    for (sets, warning) in cases {
        let short = "-d cpu:1 --set batch=2 --set loss=distance --set channels=8 --set hidden_dim=16 --set dtype=float32";
        // No shell takes the quotes off.
        let sets = sets.replace('\'', "");
        let said = fixture.run(&format!("m2t recipe set {short} {sets}"), 0);
        let line = format!("views     crops of 60 to 100 % of an image{warning}\n");
        assert!(said.contains(&line), "{line:?} is not in {said}");
    }
}

#[test]
fn images_without_labels_or_without_held_out_ones_are_judged_as_far_as_they_can_be() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    std::fs::remove_dir_all(fixture.path("set/val")).unwrap();
    let said = fixture.run(
        &format!("m2t train set/train --epochs 1 --output some/where {SMALL}"),
        0,
    );
    assert!(
        said.contains("held out  48 images; ") && !said.contains("among the training images"),
        "{said}"
    );
    assert_eq!(fixture.json("some/where/evaluations.jsonl")[0]["n_memory"], 48);

    let class = std::fs::read_dir(fixture.path("set/train"))
        .unwrap()
        .next()
        .unwrap()
        .unwrap();
    std::fs::rename(class.path(), fixture.path("loose")).unwrap();
    let said = fixture.run(&format!("m2t train loose --epochs 1 {SMALL}"), 0);
    for line in [
        "without labels, m2t cannot tell whether the encoder gets better; 200 of the images",
        "k-NN      unknown",
        "verdict   m2t cannot tell whether the encoder got better",
        "features  effective rank ",
        "m2t export outputs/loose --to",
    ] {
        assert!(said.contains(line), "{line:?} is not in {said}");
    }
    let refused = fixture.run("m2t export outputs/loose --best --to best.pth", 2);
    assert!(refused.contains("has no evaluated checkpoint"), "{refused}");
}

#[test]
fn a_preset_gives_way_to_few_images_a_short_run_and_a_missing_held_out_folder() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    std::fs::remove_dir_all(fixture.path("set/val")).unwrap();
    let said = fixture.run(
        &format!("m2t train -f clothing_demo --data set/train --epochs 3 -d cpu:1 {SMALL}"),
        0,
    );
    for line in [
        "batch = 48 (follows the 48 images)",
        "warmup_epochs = 1 (follows epochs = 3)",
        "run.evaluate_on = \".\" (there are no held-out images",
        "finished at step 3",
    ] {
        assert!(said.contains(line), "{line:?} is not in {said}");
    }
    fixture.expect(
        "m2t train set/train --output outputs/clothing_demo",
        0,
        "finished at step 3",
    );
}

#[test]
fn the_automatic_recipe_is_printed_and_checked_without_a_run() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    let small = "-d cpu:2 --set channels=8 --set hidden_dim=16 --set epochs=1";
    let said = fixture.run(&format!("m2t recipe set {small}"), 0);
    for text in [
        "# for the data and the devices",
        "# --set channels=8",
        "# length    1 epoch, 3 steps: about ",
    ] {
        assert!(said.contains(text), "{text:?} is not in {said}");
    }
    fixture.write("printed.toml", &said);
    let json = fixture.run(&format!("m2t recipe set {small} --json"), 0);
    let json: serde_json::Value = json.parse().unwrap();
    assert_eq!(
        json["keys"]["batch"]["origin"]["chosen"],
        "for the data and the devices"
    );
    assert!(json["steps"] == 3 && json["expected_seconds"].is_u64(), "{json}");

    let for_gpus = fixture.run("CUDA_VISIBLE_DEVICES= m2t recipe set -d gpu:8", 0);
    assert!(for_gpus.contains("bfloat16 on 8 devices (GPUs)"), "{for_gpus}");

    let checked = fixture.run(&format!("m2t doctor set {small}"), 0);
    for text in [
        "automatic: resnet18 at 40 pixels, 3 steps of 16 images in 2 ranks",
        "a checkpoint of automatic",
    ] {
        assert!(checked.contains(text), "{text:?} is not in {checked}");
    }
    assert!(!fixture.path("outputs").exists());

    fixture.run(&format!("m2t train set {small} --listen 127.0.0.1:0"), 0);
    let difference = fixture.run("m2t recipe diff printed.toml outputs/set", 0);
    assert!(!difference.contains("key "), "{difference}");
    // A new run would have one rank.
    let checked = fixture.run(&format!("m2t doctor set {}", small.replace("cpu:2", "cpu:1")), 0);
    assert!(checked.contains("3 steps of 16 images in 2 ranks"), "{checked}");

    fixture.run("m2t export outputs/set --to start.safetensors", 0);
    let said = fixture.run("m2t recipe set --init start.safetensors", 0);
    let channels = said
        .lines()
        .find(|line| line.starts_with("channels = 8 "))
        .unwrap();
    assert!(channels.ends_with("# of the pretrained weights"), "{said}");
}

#[test]
fn what_keeps_m2t_from_choosing_is_refused_by_recipe_and_found_by_doctor() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    for (line, code, expected) in [
        ("m2t recipe set --set batch=64", 2, "fewer than one global batch"),
        ("m2t recipe set --init missing.pth", 2, "missing.pth"),
        ("m2t recipe demo --init missing.pth", 2, "demo is not a folder"),
        ("m2t recipe sets/train", 2, "sets/train does not exist"),
        ("m2t doctor set --set btach=8", 2, "did you mean `batch`"),
        ("m2t doctor set --init missing.pth", 1, "missing.pth"),
    ] {
        let said = fixture.run(line, code);
        assert!(said.contains(expected), "{line}: {said}");
    }
}

#[test]
fn the_baseline_includes_the_initial_filters_on_any_number_of_devices() {
    let fixture = CommandFixture::new();
    // The statistics come from three chunks of images.
    fixture.run(
        "m2t data synth set --classes 8 --train-per-class 25 --val-per-class 25 --pixels 32",
        0,
    );

    let keys = "--world 2 --set steps=1 --set threads_per_device=1 --set dtype=float32";
    let [alone, shared] = [1, 2].map(|n| {
        fixture.run(&format!("m2t train set -d cpu:{n} -o run{n} {keys} {SMALL}"), 0);
        fixture.json(&format!("run{n}/evaluations.jsonl"))
    });

    for method in ["knn", "probe"] {
        let is_baseline = |line: &&serde_json::Value| {
            line["step"] == 0 && line["encoder"] == "teacher" && line["method"] == method
        };
        let baseline = alone.iter().find(is_baseline).unwrap();
        assert_eq!(
            baseline["outcomes"],
            shared.iter().find(is_baseline).unwrap()["outcomes"]
        );

        let command = format!("m2t {method} run1 --data set --side random --threads 1");
        let [printed, _] = succeed(&mut fixture.command(&command));
        let untrained: serde_json::Value = printed.parse().unwrap();
        assert_eq!(baseline["top1"], untrained["top1"], "{method}");
    }
}

#[test]
fn an_export_never_claims_the_accuracy_of_a_calibrated_baseline() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    fixture.run(&format!("m2t train set -o run --set steps=1 {SMALL}"), 0);

    // This is the folder of such a run that was stopped before its first step.
    fixture.run("m2t import run --to stopped --recipe run/recipe.json", 0);
    std::fs::copy(
        fixture.path("run/evaluations.jsonl"),
        fixture.path("stopped/evaluations.jsonl"),
    )
    .unwrap();

    let refused = fixture.run("m2t export stopped --best --to best.pth", 2);
    assert!(refused.contains("has no evaluated checkpoint"), "{refused}");
    fixture.run("m2t export stopped --to first.pth", 0);
    let card = std::fs::read_to_string(fixture.path("first.md")).unwrap();
    assert!(!card.contains("top-1"), "{card}");
}
