//! A distillation is judged by whatever labels there are, and without any by its closeness to the teacher.

use std::collections::BTreeSet;

use super::*;

const AUTOMATIC: &str = "m2t train -d cpu:1 --listen 127.0.0.1:0 --set channels=8 --set hidden_dim=32 --set threads_per_device=1 --set pixels=16";

/// Copies the images of all classes of `from` into the flat folder `to`, under other names.
fn flatten(fixture: &CommandFixture, from: &str, to: &str) {
    fs::create_dir_all(fixture.path(to)).unwrap();
    let entries = |folder| fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let files: BTreeSet<_> = entries(fixture.path(from)).flat_map(entries).collect();
    for (i, file) in files.iter().enumerate() {
        fs::copy(file, fixture.path(&format!("{to}/{from:.1}{i:03}.jpg"))).unwrap();
    }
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
    fixture.copy_parent(Parent::Plain, "start");
    flatten(&fixture, "set/train", "flat");
    let keys = "--init start --distill start --set pixels=8 --set steps=3 --set run.ledger=full";
    let said = fixture.run(&format!("{AUTOMATIC} flat {keys} -o run"), 0);
    assert_has(
        &said,
        &["closeness to the teacher on 28 images that are kept out"],
    );

    fixture.run("m2t audit run", 0);
    let steps = fixture.json("run/samples.jsonl");
    let ranks = steps.iter().flat_map(|step| step["ranks"].as_array().unwrap());
    let trained = Vec::from_iter(ranks.flat_map(|rank| rank.as_array().unwrap()));
    assert_eq!(trained.len(), 96);
    assert!(trained.iter().all(|sample| sample.as_u64().unwrap() % 5 != 4));

    // The weights are their own teacher, so they find all its neighbours at their size, and closeness says nothing.
    let closeness = json_of(&fixture.run("m2t status run --json", 0))["closeness"].take();
    assert!(
        closeness["change"] == "unknown" && closeness["baseline_pixels"] == 16,
        "{closeness}"
    );
    assert!(closeness["baseline"].as_f64().unwrap() > 0.99, "{closeness}");
    let mut clauses = closeness["text"].as_str().unwrap().split("; ");
    assert!(clauses.all(|clause| said.contains(clause)), "{said}");

    fixture.run("m2t export run --to run.safetensors", 0);
    fixture.run("m2t report run --to run.html", 0);
    for (file, text) in [
        ("run.md", "| initial weights | a local file |"),
        ("run.html", ", licence not stated"),
    ] {
        let written = fs::read_to_string(fixture.path(file)).unwrap();
        assert!(
            written.contains("cannot tell better from worse") && written.contains(text),
            "{file}"
        );
        assert!(!written.contains("teacher_neighbours_at"), "{file}");
    }
}

#[test]
fn with_labels_but_no_held_out_folder_the_images_that_judge_are_not_trained_on() {
    let fixture = with_teacher();
    fs::rename(fixture.path("set/train"), fixture.path("sorted")).unwrap();
    let line = format!("{AUTOMATIC} sorted --distill vit --set steps=2 -o run");
    let said = fixture.run(&line, 0);
    assert_has(&said, &["28 images of the data that it has not trained on"]);
    let end = last(&fixture, "run", "knn");
    assert_eq!([&end["n_images"], &end["n_memory"]], [28, 112]);
    assert_eq!(end["context"]["n_also_trained"], 0);
    assert_eq!(end["context"]["largest_class_share"], 0.25);
}

#[test]
fn a_few_labels_are_cross_validated_and_their_copies_among_the_training_images_are_counted() {
    let fixture = with_teacher();
    flatten(&fixture, "set/val", "copied");
    // Neither names, sizes nor bytes tell these copies.
    for name in (0..10).map(|i| format!("copied/s{i:03}.jpg")) {
        fixture.run(&format!("m2t data decode {name} --to {name}.png"), 0);
        fs::remove_file(fixture.path(&name)).unwrap();
    }
    fs::rename(fixture.path("set/val"), fixture.path("checked")).unwrap();

    let keys = "--set steps=1 --set run.evaluate_on=../checked --set batch=40";
    let said = fixture.run(&format!("{AUTOMATIC} copied {keys} -o run"), 0);
    let plan = said.lines().find(|line| line.starts_with("metric ")).unwrap();
    assert!(
        plan.contains("the 40 labelled images") && plan.contains("checked"),
        "{said}"
    );

    let own = last(&fixture, "run", "probe");
    let later = json_of(&fixture.run("m2t probe run --data checked --folds 5", 0));
    assert_eq!([&own["n_images"], &own["top1"]], [&later["n"], &later["top1"]]);
    assert_eq!(own["context"]["n_also_trained"], 40);
}
