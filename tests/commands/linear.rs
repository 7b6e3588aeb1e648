//! A linear evaluation is a run like any other: it is tied to its data, owns its encoder, and runs on a cluster.

use std::fs;

use m2t_common::protocol::manifest::Manifest;
use testbed::S3;

use crate::buckets::variables;
use crate::fixture::{CommandFixture, Parent, listening_on};
use crate::results::assert_has;
use crate::results::{copy_images, files};

const HERE: &str = "--listen 127.0.0.1:0 -d cpu:1";
const HEAD: &str = "--data set/train -b 16 --set threads_per_device=1";

/// The coordinator takes no larger checkpoint than the bound, and should allow little more.
pub(crate) fn assert_size_is_bounded(manifest: &Manifest) {
    let (size, most) = (manifest.n_bytes(), manifest.recipe.most_state_bytes());
    assert!(
        size <= most && most < size + 200_000,
        "{size} bytes, and at most {most}"
    );
}

#[test]
fn other_data_is_another_evaluation_and_the_head_classifies() {
    let fixture = CommandFixture::with_parent(Parent::Plain, "run");
    let eval = format!("m2t eval run {HERE} {HEAD} --world 2 --epochs 2 -o head");
    fixture.expect(&eval, 0, "evaluating the encoder at step 8");
    fixture.expect(&eval, 0, "of 16 held-out images");
    assert_size_is_bounded(&fixture.newest("head"));
    assert_size_is_bounded(&fixture.newest("run"));

    let refused = |words: &str| {
        let said = fixture.run(&eval, 2);
        assert!(said.contains(words) && !said.contains("top-1"), "{said}");
    };
    for (split, words) in [
        ("train", "more than the 48 images"),
        ("val", "more held-out images"),
    ] {
        let image = &files(&fixture, &format!("set/{split}"))[0][0];
        let added = image.with_file_name("added.jpg");
        fs::copy(image, &added).unwrap();
        refused(words);
        fs::remove_file(added).unwrap();
    }
    fs::remove_dir_all(fixture.path("run")).unwrap();
    fixture.copy_parent(Parent::Automatic, "run");
    refused("another state of the encoder");

    fs::remove_dir_all(fixture.path("run")).unwrap();
    fixture.run("m2t export head --to classifier.safetensors", 0);
    let [of_run, of_export] = ["head", "classifier.safetensors"].map(|source| {
        fixture.run(&format!("m2t predict {source} set/val --to classes.csv"), 0);
        let table = fs::read_to_string(fixture.path("classes.csv"))
            .unwrap()
            .replace('"', "");
        let rows = table.lines().skip(1).map(|row| row.rsplit_once(',').unwrap().0);
        Vec::from_iter(rows.map(str::to_owned))
    });
    assert_eq!(of_run, of_export);

    let rows = of_run.iter().map(|row| row.split_once(',').unwrap());
    let n_correct = rows
        .filter(|(file, class)| file.split('/').any(|part| part == *class))
        .count();
    assert_eq!(
        fixture.json("head/evaluations.jsonl").last().unwrap()["n_correct"],
        n_correct
    );
}

#[test]
fn a_grid_on_a_cluster_survives_a_killed_worker_and_the_loss_of_its_source_and_is_tested_later() {
    let fixture = CommandFixture::with_parent(Parent::Plain, "run");
    copy_images(
        &fixture,
        files(&fixture, "set/train").iter().map(|class| &class[0]),
        "set/val",
    );
    let options = "--data set/train -b 12 --world 3 --epochs 30 --set threads_per_device=1 --set run.checkpoint_every=3 \
                   --set run.heartbeat_timeout=2s";
    let calm = fixture.run(&format!("m2t eval run --head grid {options} {HERE} -o calm"), 0);
    for text in [
        "of 16 held-out images",
        "the best of 12 heads on 4 held-out training images",
    ] {
        assert!(calm.contains(text), "{calm}");
    }

    let start = format!("m2t-coordinator -f linear_grid --init run {options} --listen 127.0.0.1:0 -o head");
    let mut coordinator = fixture.start(&format!("{start} --machines 2"));
    let address = listening_on(&coordinator);
    fs::remove_dir_all(fixture.path("run")).unwrap();
    let worker = |more: &str| fixture.start(&format!("m2t-worker --coordinator {address} -d cpu:1 {more}"));
    let mut doomed = worker("--name a");
    let _survivor = worker("--name b --spool spool");
    coordinator.wait_for_text("checkpoint step-000000003 is complete");
    doomed.kill();
    coordinator.expect_exit(0);

    assert!(fixture.json("head/metrics.jsonl").last().unwrap()["generation"].as_u64() > Some(1));
    assert_eq!(fixture.digest("head"), fixture.digest("calm"));
    let [own, other] =
        ["head", "calm"].map(|run| fixture.json(&format!("{run}/evaluations.jsonl")).remove(0));
    assert_eq!(
        [&own["test"], &own["outcomes"]],
        [&other["test"], &other["outcomes"]]
    );
    fixture.run("m2t audit head", 0);
    fixture.expect(&start, 0, "finished at step 90");
    let line = start.replace("set/train", "set/val");
    fixture.expect(&line, 2, "holds an evaluation on the images in");

    let test = "m2t eval head -d cpu:1 --val moved/val";
    fs::rename(fixture.path("set"), fixture.path("moved")).unwrap();
    fixture.expect(&format!("{test} --epochs 3"), 2, "is only tested");
    fixture.expect(test, 2, "give their place with --data");
    let accuracy = format!("{:.2} % top-1", 100.0 * own["top1"].as_f64().unwrap());
    fixture.expect(&format!("{test} --data moved/train"), 0, &accuracy);
    let line = format!("{test} --set run.keep_duplicates=true");
    fixture.expect(&line, 0, "of 20 images");
}

#[test]
fn a_stopped_evaluation_keeps_its_encoder_while_its_run_trains_on_and_refuses_another_run() {
    let fixture = CommandFixture::with_parent(Parent::Plain, "run");
    let eval = format!("m2t eval run {HERE} {HEAD} --world 1 --epochs 10000 -o head");
    let interrupt = || {
        let mut process = fixture.start(&eval);
        process.wait_for_text("evaluating the encoder at step 8");
        process.wait_for_text(" is complete");
        fixture.run("m2t stop head", 0);
        process.expect_exit(4);
        fixture.newest("head").step
    };
    let first = interrupt();

    let longer = "--set steps=9 --extend --set run.measured_images=0";
    let said = fixture.run(
        &format!("m2t train {} {HERE} {longer} -o run", Parent::Plain.options()),
        0,
    );
    assert_has(&said, &["the features were last measured at step 8 of 9"]);
    fs::remove_dir_all(fixture.path("run/checkpoints/step-000000008")).unwrap();
    assert!(interrupt() > first);

    fs::remove_dir_all(fixture.path("run")).unwrap();
    fixture.copy_parent(Parent::Automatic, "run");
    fixture.expect(&eval, 2, "another state of the encoder");
}

#[test]
fn an_evaluation_of_a_file_gets_its_encoder_back_from_its_mirror() {
    let Some(s3) = S3::start() else { return };
    let fixture = CommandFixture::with_parent(Parent::Plain, "run");
    fixture.run("m2t export run --to encoder.safetensors", 0);

    let train = format!(
        "{}m2t train -f linear_byol --init encoder.safetensors {HERE} {HEAD} --mirror {} -o head",
        variables(&s3),
        s3.url("head")
    );
    fixture.expect(&format!("{train} --epochs 1"), 0, "after epoch 1");

    fs::remove_file(fixture.path("encoder.safetensors")).unwrap();
    fs::remove_dir_all(fixture.path("head")).unwrap();
    fixture.expect(&format!("{train} --epochs 2 --extend"), 0, "after epoch 2");
}
