//! The online probe measures a run without changing it.

use std::fs;

use safetensors::SafeTensors;

use crate::fixture::CommandFixture;

const TRAIN: &str = "m2t train -f tiny.toml --data set/train -d cpu:1 --listen 127.0.0.1:0 --set channels=4 \
                     --set run.measured_images=0 --set run.checkpoint_every=0 --set run.online_probe=true";

/// Writes an image in which one `channel` has this `level`.
fn write_colour(fixture: &CommandFixture, name: &str, channel: usize, level: u32) {
    let mut pixel = [20; 3];
    pixel[channel] = level;
    let pixels = format!("{} {} {}\n", pixel[0], pixel[1], pixel[2]).repeat(16 * 16);
    fixture.write(name, &format!("P3 16 16 255\n{pixels}"));
}

#[test]
fn it_learns_keeps_the_digest_and_continues_from_a_checkpoint() {
    let fixture = CommandFixture::new();
    for class in 0..3 {
        for number in 0..20 {
            let split = if number < 16 { "train" } else { "val" };
            write_colour(
                &fixture,
                &format!("set/{split}/{class}/{number}.ppm"),
                class,
                150 + 5 * number,
            );
        }
    }
    // An image without a class shifts the numbers of the classes in the index.
    write_colour(&fixture, "set/train/loose.ppm", 0, 100);

    let train = format!(
        "{TRAIN} --world 1 --set steps=60 --set run.online_probe_every=10 --set run.keep_every=10 \
         --set augment.solarize_p=[0,0] --set augment.jitter_p=0 --set augment.grayscale_p=0"
    );
    fixture.expect(&format!("{train} -o with"), 0, "\nonline ");
    let line = format!("{train} -o without --set run.online_probe=false");
    fixture.expect(&line, 0, "k-NN      unknown");
    let [with, without] = ["with", "without"].map(|run| fixture.newest(run));
    assert_eq!(with.state_digest, without.state_digest);
    assert!(with.n_bytes() > without.n_bytes());

    let lines = fixture.json("with/evaluations.jsonl");
    assert_eq!(Vec::from_iter(lines.iter().map(|line| &line["step"])), [30, 60]);
    assert!(
        lines[1]["method"] == "online" && lines[1]["top1"].as_f64() > Some(0.9),
        "{lines:?}"
    );

    // A folder with only the checkpoint of step 30 continues from there.
    fixture.run("mkdir -p again/checkpoints", 0);
    fixture.run("cp -r with/checkpoints/step-000000030 again/checkpoints", 0);
    fixture.expect(&format!("{train} -o again"), 0, "step 30");
    assert_eq!(fixture.newest("again").files, with.files);
}

#[test]
fn a_run_with_held_out_images_of_other_classes_says_so_before_its_first_step_and_trains() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    fixture.run("mv set/val/grass set/val/strange", 0);

    let said = fixture.run(&format!("{TRAIN} --set steps=3 -o run"), 0);
    let warning = said.find("the online probe measures no accuracy, because the class");
    assert!(
        warning.is_some() && warning < said.find("generation 1 trains"),
        "{said}"
    );
    assert!(fixture.json("run/evaluations.jsonl").is_empty());
}

#[test]
fn a_stored_probe_continues() {
    let fixture = CommandFixture::with_stored("online-probe-1", "run");
    let weights = || {
        let checkpoint = m2t_run_files::checkpoints::find(&fixture.path("run"));
        let bytes = fs::read(checkpoint.join("state.safetensors")).unwrap();
        let file = SafeTensors::deserialize(&bytes).unwrap();
        let probe = file.tensor("online_probe").unwrap();
        assert_eq!(probe.shape(), [2 + 3 * 4, 16 + 1]);

        let numbers = probe.data().as_chunks().0.iter().copied().map(f32::from_le_bytes);
        Vec::from_iter(numbers.skip(2 * 17).take(4 * 17))
    };
    let before = weights();

    // The last three steps have hardly any learning rate.
    let resume = "m2t train -f run/probe.toml --data set/train -d cpu:1 --listen 127.0.0.1:0 -o run";
    fixture.expect(resume, 0, "% at step 60");
    let changes = before.iter().zip(weights()).map(|(old, new)| (new - old).abs());
    let largest = changes.fold(0.0, f32::max);
    assert!(largest > 0.0 && largest < 0.002, "{largest}");
    assert!(before.iter().any(|weight| weight.abs() > 0.02));
}
