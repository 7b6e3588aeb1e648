//! The online probe measures a run without changing it.

use std::fs;

use crate::fixture::CommandFixture;
use crate::spools::newest;

const TRAIN: &str = "m2t train -f tiny.toml --data set/train -d cpu:1 --listen 127.0.0.1:0 --set channels=4 \
                     --set run.measured_images=0 --set run.checkpoint_every=0";

#[test]
fn it_learns_keeps_the_digest_and_continues_from_a_checkpoint() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    // The classes follow an image without one in the index, and the probe is tested on images that it has seen.
    let first = |folder| fs::read_dir(folder).unwrap().next().unwrap().unwrap().path();
    let image = first(first(fixture.path("set/train")));
    fs::remove_dir_all(fixture.path("set/val")).unwrap();
    fixture.run("cp -r set/train set/val", 0);
    fs::copy(image, fixture.path("set/train/loose.jpg")).unwrap();

    let train = format!(
        "{TRAIN} --world 1 --set steps=60 --set run.online_probe_every=10 --set run.keep_every=10 \
         --set augment.crop_area=[1.0,1.0] --set augment.jitter_p=0 --set augment.grayscale_p=0"
    );
    fixture.expect(&format!("{train} -o with"), 0, "\nonline ");
    fixture.expect(
        &format!("{train} -o without --set run.online_probe=false"),
        0,
        "k-NN      unknown",
    );
    let [with, without] = ["with", "without"].map(|run| newest(&fixture, run));
    assert_eq!(with.state_digest, without.state_digest);
    assert!(with.n_bytes() > without.n_bytes());

    let lines = fixture.json("with/evaluations.jsonl");
    assert_eq!(Vec::from_iter(lines.iter().map(|line| &line["step"])), [30, 60]);
    assert!(
        lines[1]["method"] == "online" && lines[1]["top1"].as_f64() > Some(0.5),
        "{lines:?}"
    );

    // A folder with only the checkpoint of step 30 continues from there.
    fixture.run("mkdir -p again/checkpoints", 0);
    fixture.run("cp -r with/checkpoints/step-000000030 again/checkpoints", 0);
    fixture.expect(&format!("{train} -o again"), 0, "step 30");
    assert_eq!(newest(&fixture, "again").files, with.files);
}

#[test]
fn a_run_without_held_out_images_says_so_before_its_first_step() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    fs::rename(fixture.path("set/val/"), fixture.path("elsewhere")).unwrap();

    let train = format!("{TRAIN} --set steps=3");
    let said = fixture.run(&format!("{train} -o none"), 0);
    let warning = said.find("the online probe measures no accuracy, because no held-out images");
    assert!(
        warning.is_some() && warning < said.find("generation 1 trains"),
        "{said}"
    );

    // Held-out images of other classes have never kept a preset from training.
    fs::create_dir_all(fixture.path("set/val")).unwrap();
    fixture.run("cp -r elsewhere set/val/other", 0);
    fixture.run("cp -r elsewhere set/val/strange", 0);
    fixture.expect(
        &format!("{train} -o other"),
        0,
        "measures no accuracy, because the class",
    );
    for run in ["none", "other"] {
        assert!(fixture.json(&format!("{run}/evaluations.jsonl")).is_empty());
    }
}
