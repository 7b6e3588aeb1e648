//! A distillation is judged by whatever labels there are, and without any by its closeness to the teacher.

use std::collections::BTreeSet;
use std::fs;

use serde_json::Value;

use super::with_teacher;
use crate::fixture::CommandFixture;

const AUTOMATIC: &str = "m2t train --listen 127.0.0.1:0 --set channels=8 --set hidden_dim=32 --set threads_per_device=1 --set pixels=16";

/// Copies the images of all classes of `from` into the flat folder `to`, under other names.
fn flatten(fixture: &CommandFixture, from: &str, to: &str) {
    fs::create_dir_all(fixture.path(to)).unwrap();
    let entries = |folder| fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let files: BTreeSet<_> = entries(fixture.path(from)).flat_map(entries).collect();
    for (i, file) in files.iter().enumerate() {
        fs::copy(file, fixture.path(&format!("{to}/{from:.1}{i:03}.jpg"))).unwrap();
    }
}

fn json_of(said: &str) -> Value {
    said.lines()
        .find_map(|line| serde_json::from_str(line).ok())
        .unwrap()
}

fn last(fixture: &CommandFixture, run: &str, method: &str) -> Value {
    let mut lines = fixture.json(&format!("{run}/evaluations.jsonl")).into_iter();
    lines
        .rfind(|line| line["encoder"] == "teacher" && line["method"] == method)
        .unwrap()
}

#[test]
fn without_labels_unseen_images_tell_whether_the_encoder_came_closer_to_its_teacher() {
    let fixture = with_teacher();
    flatten(&fixture, "set/train", "flat");
    let keys = "--set steps=3 --set world=2 --set run.ledger=full";
    let said = fixture.run(
        &format!("{AUTOMATIC} flat --distill vit {keys} -d cpu:2 -o start"),
        0,
    );
    assert!(
        said.contains("closeness to the teacher on 28 images that are kept out"),
        "{said}"
    );
    fixture.run("m2t audit start", 0);
    let steps = fixture.json("start/samples.jsonl");
    let ranks = steps.iter().flat_map(|step| step["ranks"].as_array().unwrap());
    let trained = Vec::from_iter(ranks.flat_map(|rank| rank.as_array().unwrap()));
    assert_eq!(trained.len(), 96);
    assert!(trained.iter().all(|sample| sample.as_u64().unwrap() % 5 != 4));
    let closeness = |run| json_of(&fixture.run(&format!("m2t status {run} --json"), 0))["closeness"].clone();
    fixture.run(
        &format!("{AUTOMATIC} flat --distill vit {keys} -d cpu:1 -o alone"),
        0,
    );
    assert_eq!(closeness("alone"), closeness("start"));

    // The weights are their own teacher, so they find all its neighbours at their size, and closeness says nothing.
    let line = format!(
        "{AUTOMATIC} flat --init start --distill start --set pixels=8 --set steps=3 -d cpu:1 -o harmed"
    );
    let said = fixture.run(&line, 0);
    let harmed = closeness("harmed");
    assert_eq!(
        (&harmed["change"], &harmed["baseline_pixels"]),
        (&"unknown".into(), &16.into())
    );
    assert!(harmed["baseline"].as_f64().unwrap() > 0.99, "{harmed}");
    let text = harmed["text"].as_str().unwrap();
    assert!(
        text.split("; ").all(|clause| said.contains(clause)) && !said.contains("as it is"),
        "{said}"
    );
    fixture.run("m2t export harmed --to harmed.safetensors", 0);
    fixture.run("m2t report harmed --to harmed.html", 0);
    for file in ["harmed.md", "harmed.html"] {
        let written = fs::read_to_string(fixture.path(file)).unwrap();
        assert!(written.contains("cannot tell better from worse"), "{file}");
        assert!(!written.contains("teacher_neighbours_at"), "{file}");
    }
}

#[test]
fn with_labels_but_no_held_out_folder_the_images_that_judge_are_not_trained_on() {
    let fixture = with_teacher();
    fs::rename(fixture.path("set/train"), fixture.path("sorted")).unwrap();
    let said = fixture.run(
        &format!("{AUTOMATIC} sorted --distill vit --set steps=2 -d cpu:1 -o run"),
        0,
    );
    assert!(
        said.contains("28 images of the data that it has not trained on"),
        "{said}"
    );
    let end = last(&fixture, "run", "knn");
    assert_eq!([&end["n_images"], &end["n_memory"]], [28, 112]);
    assert_eq!(end["context"]["n_also_trained"], 0);
    assert_eq!(end["context"]["largest_class_share"], 0.25);
}

#[test]
fn a_few_labels_are_cross_validated_wherever_they_are() {
    let fixture = with_teacher();
    flatten(&fixture, "set/train", "beside/train");
    flatten(&fixture, "set/train", "both/unlabelled");
    flatten(&fixture, "set/val", "copied");
    // Neither names, sizes nor bytes tell these copies.
    for name in (0..10).map(|i| format!("copied/s{i:03}.jpg")) {
        fixture.run(&format!("m2t data decode {name} --to {name}.png"), 0);
        fs::remove_file(fixture.path(&name)).unwrap();
    }
    fs::remove_dir_all(fixture.path("set/train")).unwrap();
    let mut labels = "set/val";
    for (data, to, keys, n_trained) in [
        ("beside", "beside/val", "--set world=2 -d cpu:2", 0),
        ("both", "both/labelled", "-d cpu:1", 40),
        ("both/unlabelled", "both/labelled", "-d cpu:1", 0),
        (
            "copied",
            "checked",
            "--set run.evaluate_on=../checked --set batch=40 --set world=2 -d cpu:2",
            40,
        ),
    ] {
        fs::rename(fixture.path(labels), fixture.path(to)).unwrap();
        labels = to;
        let run = format!("run-{}", data.replace('/', "-"));
        let said = fixture.run(&format!("{AUTOMATIC} {data} --set steps=1 {keys} -o {run}"), 0);
        let plan = said.lines().find(|line| line.starts_with("metric ")).unwrap();
        assert!(
            plan.contains("the 40 labelled images") && plan.contains(to),
            "{said}"
        );
        for method in ["knn", "probe"] {
            let own = last(&fixture, &run, method);
            let later = json_of(&fixture.run(&format!("m2t {method} {run} --data {to} --folds 5"), 0));
            assert_eq!(
                [&own["n_images"], &own["top1"]],
                [&later["n"], &later["top1"]],
                "{data}"
            );
            assert_eq!(own["context"]["n_also_trained"], n_trained, "{data}");
        }
    }
}

#[test]
fn a_light_evaluation_keeps_a_rare_class_and_tells_images_in_two_classes() {
    let fixture = with_teacher();
    let first = |folder: std::path::PathBuf| {
        fs::read_dir(folder)
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .min()
    };
    let image = first(first(fixture.path("set/val")).unwrap()).unwrap();
    for part in ["train", "val"] {
        fs::create_dir(fixture.path(&format!("set/{part}/rare"))).unwrap();
        fs::copy(&image, fixture.path(&format!("set/{part}/rare/1.jpg"))).unwrap();
    }
    let light = "--set run.light_training_images=5 --set run.light_held_out_images=5";
    fixture.run(
        &format!("{AUTOMATIC} set --set steps=1 {light} -d cpu:1 -o run"),
        0,
    );
    let context = &last(&fixture, "run", "knn")["context"];
    // One image of each class on both sides, among them the rare one, which is a duplicate.
    assert_eq!(context["n_left_out"], 1, "{context}");
    assert_eq!(context["largest_class_share"], 0.25);
    let said = fixture.run("m2t knn run --data set", 0);
    assert!(
        said.contains("the labels put 1 image into several classes"),
        "{said}"
    );
}
