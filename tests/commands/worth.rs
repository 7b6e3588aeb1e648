//! A run tells whether it was worth it: against the pretrained weights at their best size, on images that say something.

use std::path::{Path, PathBuf};

use serde_json::Value;
use testbed::{Process, python};

use crate::fixture::CommandFixture;

const TRAIN: &str = "m2t train -f tiny.toml --listen 127.0.0.1:0 -d cpu:1 --set run.evaluate=full";

/// Returns a folder with `set`, and with `start.safetensors`: weights that were trained on it at 32 pixels.
fn with_weights() -> CommandFixture {
    let fixture = CommandFixture::new();
    fixture.run(
        "m2t data synth set --classes 4 --train-per-class 40 --val-per-class 50 --pixels 40",
        0,
    );
    fixture.run(
        &format!("{TRAIN} --data set/train --set pixels=32 --output first"),
        0,
    );
    fixture.run("m2t export first --to start.safetensors", 0);
    fixture
}

fn comparison_in_report(fixture: &CommandFixture, run: &str) -> Value {
    fixture.run(&format!("m2t report {run} --to report.html"), 0);
    let page = std::fs::read_to_string(fixture.path("report.html")).unwrap();
    let (_, rest) = page.split_once(r#""comparison":"#).unwrap();
    serde_json::Deserializer::from_str(rest)
        .into_iter()
        .next()
        .unwrap()
        .unwrap()
}

fn sorted(folder: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::from_iter(
        std::fs::read_dir(folder)
            .unwrap()
            .map(|entry| entry.unwrap().path()),
    );
    paths.sort();
    paths
}

fn offline(said: &str) -> Value {
    said.lines()
        .find_map(|line| serde_json::from_str(line).ok())
        .unwrap()
}

#[test]
fn a_run_at_a_crippling_size_is_worse_than_its_weights_in_plan_ending_report_and_card() {
    let fixture = with_weights();
    let line =
        "m2t train set --init start.safetensors --set pixels=8 --epochs 1 --output run --listen 127.0.0.1:0";
    let said = fixture.run(line, 0);
    let worse = "the encoder is worse than the pretrained weights at 32 pixels";
    for text in [
        "outlook   expect a worse encoder than the weights, which are made for 32 pixels; --set pixels=32",
        &format!("warning   {worse}"),
        &format!("WARN {worse}"),
        " % at 32 pixels, 8.9 M MACs per image; ",
    ] {
        assert!(said.contains(text), "{text:?} is not in {said}");
    }
    let comparison = comparison_in_report(&fixture, "run");
    let weights = offline(&fixture.run("m2t knn first --data set", 0));
    assert_eq!(comparison["baselines"][0]["top1"], weights["top1"]);
    assert_eq!(comparison["change"], "worse");
    let status = offline(&fixture.run("m2t status run --json", 0));
    assert_eq!(status["phase"], "finished");
    assert_eq!(status["comparison"], comparison);
    let afterwards = offline(&fixture.run("m2t knn run --data set --against first", 0));
    assert_eq!(afterwards["against"]["change"], "worse");
    assert_eq!(
        afterwards["against"]["standard_error"],
        comparison["standard_error"]
    );
    let itself = offline(&fixture.run("m2t probe run --data set --against run --folds 3", 0));
    assert_eq!(itself["against"]["change"], "not_measurable");
    // It has lost nothing at the size that the user chose.
    fixture.expect("m2t export run --to result.safetensors", 0, worse);
    let card = std::fs::read_to_string(fixture.path("result.md")).unwrap();
    assert!(card.contains(worse), "{card}");

    let line = "m2t train set --init start.safetensors --set loss=infonce_student --set steps=1 --output contrast --listen 127.0.0.1:0";
    let said = fixture.run(line, 0);
    assert!(
        said.contains("outlook   the contrastive loss can make pretrained weights"),
        "{said}"
    );

    // The chosen size is that of the weights, and a run that continues from an import has the same baseline.
    let recipe = fixture.run("m2t recipe set --init start.safetensors", 0);
    assert!(recipe.contains("\npixels = 32 "), "{recipe}");
    let small = "-f tiny.toml --set pixels=8 --data set/train";
    fixture.run(&format!("m2t import start.safetensors {small} --to imported"), 0);
    let line =
        format!("m2t train {small} --set run.evaluate=full --output imported -d cpu:1 --listen 127.0.0.1:0");
    let said = fixture.run(&line, 0);
    assert!(said.contains("pretrained weights at 32 pixels"), "{said}");
    assert_eq!(
        comparison_in_report(&fixture, "imported")["baselines"],
        comparison["baselines"]
    );
}

#[test]
fn weights_that_have_learnt_from_another_background_say_so() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    let train = "m2t train -f tiny.toml --data set/train --listen 127.0.0.1:0 -d cpu:1 --set steps=1";
    let black = "images.background=[0.0,0.0,0.0]";
    fixture.run(&format!("{train} --set {black} --output first"), 0);
    fixture.run("m2t export first --to first.safetensors", 0);
    let said = fixture.run(&format!("{train} --init first.safetensors --output second"), 0);
    assert!(
        said.contains(&format!("begin another run with --set '{black}'")),
        "{said}"
    );
    for (keys, is_told) in [(String::new(), true), (format!("--set {black}"), false)] {
        let said = fixture.run(&format!("m2t import first {keys} --to imported-{is_told}"), 0);
        assert_eq!(said.contains("read in another way"), is_told, "{said}");
    }
}

#[test]
fn the_paired_error_is_that_of_a_bootstrap_in_numpy() {
    let Some(mut numpy) = python(&Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/paired.py")) else {
        return;
    };
    let fixture = with_weights();
    let sets = "--set encoder_statistics=batch --set parameter_momentum=0.5";
    fixture.run(
        &format!("{TRAIN} --data set/train --init start.safetensors {sets} --output run"),
        0,
    );
    for run in ["run", "first"] {
        for part in ["train", "val"] {
            fixture.run(
                &format!("m2t features {run} --data set/{part} --to {run}-{part}.safetensors"),
                0,
            );
        }
    }
    let mut numpy = Process::start(
        "paired.py",
        numpy.args([fixture.path("run"), fixture.path("first")]),
    );
    numpy.expect_exit(0);
    let expected = Vec::from_iter(
        numpy
            .output()
            .split_whitespace()
            .map(|word| word.parse::<f64>().unwrap()),
    );
    let comparison = comparison_in_report(&fixture, "run");
    let number = |pointer| comparison.pointer(pointer).unwrap().as_f64().unwrap();
    let difference = number("/result/top1") - number("/baselines/0/top1");
    assert!(
        (difference - expected[0]).abs() < 1e-9,
        "{comparison} {expected:?}"
    );
    assert!(
        (number("/standard_error") / expected[1] - 1.0).abs() < 0.02,
        "{comparison} {expected:?}"
    );
}

#[test]
fn frames_of_a_clip_stay_on_one_side_or_are_told_as_copies() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    let pictures = sorted(&fixture.path("set/train"))
        .into_iter()
        .flat_map(|class| sorted(&class));
    // The classes have nothing to do with the pictures.
    for (clip, picture) in pictures.enumerate() {
        for frame in 0..4 {
            let class = ["a", "b", "c", "d"][clip % 4];
            for name in [
                format!("clips/{class}/{clip}/{frame}.jpg"),
                format!("flat/{class}/{clip}-{frame}.jpg"),
            ] {
                fixture.write(&name, "");
                std::fs::copy(&picture, fixture.path(&name)).unwrap();
            }
        }
    }
    let too_high = "the accuracy is too high: ";
    for (data, is_inflated) in [("clips", false), ("flat", true)] {
        let line = format!("{TRAIN} --set run.evaluate_on=. --data {data} --output run-{data}");
        let said = fixture.run(&line, 0);
        assert_eq!(
            said.contains(&format!("warning   {too_high}")),
            is_inflated,
            "{said}"
        );
        let knn = format!("m2t knn run-{data} --data {data} --folds 4 --k 1");
        let said = fixture.run(&knn, 0);
        assert!(
            !said.contains(too_high) && offline(&said)["top1"].as_f64() < Some(0.6),
            "{said}"
        );
        let said = fixture.run(&format!("{knn} --keep-duplicates"), 0);
        assert_eq!(said.contains(too_high), is_inflated, "{said}");
        assert_eq!(offline(&said)["top1"].as_f64() > Some(0.6), is_inflated, "{said}");
    }
}

#[test]
fn held_out_images_that_are_training_images_get_a_warning_and_others_none() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    let said = fixture.run(&format!("{TRAIN} --data set/train --output run"), 0);
    assert!(!said.contains("cop"), "{said}");
    for command in ["knn", "probe"] {
        let said = fixture.run(&format!("m2t {command} run --data set/train --val set/train"), 0);
        assert!(said.contains("48 of the 48 held-out images are copies"), "{said}");
        let said = fixture.run(&format!("m2t {command} run --data set --folds 5"), 0);
        assert!(!said.contains("too high"), "{said}");
    }
}

#[test]
fn held_out_images_may_lack_a_class_and_their_one_clip_is_one_draw() {
    let fixture = CommandFixture::new();
    fixture.run(
        "m2t data synth set --classes 5 --train-per-class 8 --val-per-class 12 --pixels 16",
        0,
    );
    fixture.run(&format!("{TRAIN} --data set/train --output run"), 0);
    let by_pixels = || offline(&fixture.run("m2t knn run --data set --side pixels --k 1", 0));
    let classes = sorted(&fixture.path("set/val"));
    // A class that is numbered wrongly would miss its copies.
    for class in &classes {
        let known = fixture.path("set/train").join(class.file_name().unwrap());
        std::fs::remove_dir_all(class).unwrap();
        std::fs::create_dir_all(class.join("clip")).unwrap();
        for image in sorted(&known) {
            std::fs::copy(&image, class.join("clip").join(image.file_name().unwrap())).unwrap();
        }
    }
    std::fs::remove_dir_all(&classes[0]).unwrap();
    let found = by_pixels();
    assert_eq!((&found["n"], &found["n_correct"]), (&32.into(), &32.into()));

    // Two of the four clips change places, which is the error of four draws.
    std::fs::rename(&classes[1], fixture.path("aside")).unwrap();
    std::fs::rename(&classes[2], &classes[1]).unwrap();
    std::fs::rename(fixture.path("aside"), &classes[2]).unwrap();
    let error = by_pixels()["standard_error"].as_f64().unwrap();
    assert!((error - (0.25f64 / 3.0).sqrt()).abs() < 1e-9, "{error}");
}
