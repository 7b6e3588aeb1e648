//! A loss on patches keeps the promises of other distillations.

use testbed::assert_verified;

use super::*;

const KEYS: &str = "--distill vit --set distill.patch_share=0.5 --set cpu_kernels=m2t2 --set run.verify_every=4 --set augment.windows=random \
                    --set augment.vertical_flip_p=0.5 --set augment.quarter_turn_p=1";

/// Adds images with three tiles each.
fn with_wide_images() -> CommandFixture {
    let fixture = with_teacher();
    let class = a_class_folder(&fixture);

    let mut random = RandomStream::new("wide images", &[]);
    for number in 0..20 {
        let mut file = b"P6 72 24 255\n".to_vec();
        file.extend((0..72 * 24 * 3).map(|_| random.below(256) as u8));
        fs::write(class.join(format!("wide{number}.ppm")), file).unwrap();
    }
    fixture
}

#[test]
fn a_killed_machine_and_an_empty_cache_change_no_bit() {
    let fixture = with_wide_images();
    let keys = format!("{KEYS} --set steps=24 --set world=4");
    let said = fixture.run(&format!("M2T_CACHE= {TRAIN} {keys} --output calm"), 0);
    assert!(said.contains("the features of 60 tiles"), "{said}");

    train_with_a_killed_machine(&fixture, &keys, || ());
    let result = newest(&fixture, "run");
    assert_eq!(result.state_digest, newest(&fixture, "calm").state_digest);
    assert!(result.files[0].size <= result.recipe.most_state_bytes());
    assert_verified(&fixture.path("run"));
}

#[test]
fn a_run_is_extended_and_continued_with_its_loss() {
    let fixture = with_teacher();
    let train = "m2t train set/train --listen 127.0.0.1:0 -d cpu:1 --set run.evaluate=off --set run.on_collapse=warn --lr 0.3";
    let said = fixture.run(
        &format!(
            "{train} --init vit --set distill.patch_share=1 --set frozen_share=0 --epochs 2 --output first"
        ),
        0,
    );
    assert!(
        said.contains("100 % of the loss is on the patch tokens; the teacher's maps take up to 3 MB"),
        "{said}"
    );

    fixture.run(&format!("{train} --extend --epochs 10 --output first"), 0);
    let last = fixture.run("m2t checkpoint path first", 0);
    let last = last.trim();
    fixture.run(
        &format!("{train} --init {last}#continue --epochs 1 --output second"),
        0,
    );
    let [first, second] = ["first", "second"].map(|run| losses(&fixture, run));
    assert!(newest(&fixture, "second").recipe.has_patch_loss());
    assert!(second[0] < first[0] - 0.3, "{first:?} {second:?}");

    fixture.run(
        &format!("{train} --init {last}#continue --set distill.patch_share=0 --epochs 1 --output third"),
        0,
    );
    assert!(!newest(&fixture, "third").recipe.has_patch_loss());
}

#[test]
fn gpus_verify_each_other_and_have_the_loss_of_a_cpu() {
    let fixture = with_wide_images();
    let gpus = FakeGpus::new(fixture.path("."));

    for (kind, dtype) in [("cpu", "float32"), ("gpu", "bfloat16")] {
        let mut command = gpus.m2t(&format!(
            "train -f small.toml --data set/train --listen 127.0.0.1:0 {KEYS} -d {kind}:2 --set world=2 --set steps=1 --set dtype={dtype} --output {kind}"
        ));
        gpus.count(command.env("M2T_CACHE", ""));
        assert_verified(&fixture.path(kind));
    }
    assert_close(&losses(&fixture, "gpu"), &losses(&fixture, "cpu"), 0.03);
}

#[test]
fn a_teacher_that_does_not_cover_the_views_is_refused() {
    let fixture = with_teacher();
    fixture.run("m2t features vit --data set/train --to rows.npy", 0);

    for (options, reason) in [
        ("--distill rows.npy", "needs a teacher with a feature map"),
        (
            "--distill vit --set distill.crop=0.875",
            "needs a teacher that sees whole images",
        ),
    ] {
        let said = fixture.run(&format!("{TRAIN} --set distill.patch_share=0.5 {options}"), 2);
        assert!(said.contains(reason), "{said}");
    }
}

/// With other targets, the loss of the stored head would be near 2.
#[test]
fn a_stored_run_finds_the_targets_that_it_has_learnt() {
    let fixture = with_teacher();
    let stored = concat!(env!("CARGO_MANIFEST_DIR"), "/released/patches-1");
    crate::fixture::succeed(fixture.command("cp -r").args([stored, "stored"]));

    let options = "--init stored#continue --set dtype=float32 --set steps=1 --set run.evaluate=off --set run.on_collapse=warn --output run";
    fixture.run(
        &format!("m2t train set/train --listen 127.0.0.1:0 -d cpu:1 {options}"),
        0,
    );
    assert_close(&losses(&fixture, "run"), &[0.4442], 2e-3);
}

/// Writes 40 images with a red and a blue part, and masks for half of them.
fn write_streets(fixture: &CommandFixture) {
    let mut random = RandomStream::new("streets", &[]);
    for kind in ["images", "masks"] {
        fs::create_dir_all(fixture.path("streets").join(kind)).unwrap();
    }

    for number in 0..40 {
        let classes = (0..64 * 64).map(|pixel| u8::from((pixel % 64 < 12 + number) == (number % 2 == 0)));
        let mut image = b"P6 64 64 255 ".to_vec();
        for class in classes.clone() {
            image.extend([class, 0, 1 - class].map(|is_on| 150 * is_on + random.below(100) as u8));
        }
        fs::write(fixture.path(&format!("streets/images/{number}.ppm")), image).unwrap();

        if number < 20 {
            let mask = Vec::from_iter(b"P5 64 64 255 ".iter().copied().chain(classes));
            fs::write(fixture.path(&format!("streets/masks/{number}.pgm")), mask).unwrap();
        }
    }
}

#[test]
fn masks_turn_on_the_loss_and_a_verdict_on_patches() {
    let fixture = with_teacher();
    write_streets(&fixture);
    let module = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/released/backbone-3/stages.safetensors"
    );
    let said = fixture.run(
        &format!("m2t train streets --listen 127.0.0.1:0 -d cpu:1 --init {module} --distill vit --epochs 1 --output run \
                  --set encoder_lr_share=0 --set encoder_statistics=fixed"),
        0,
    );

    for text in [
        "40 images",
        "90 % of the loss is on",
        "mIoU",
        "no measurable change",
    ] {
        assert!(said.contains(text), "{text}: {said}");
    }
    assert!(!said.contains("lr256"), "{said}");
    let lines = fixture.json("run/evaluations.jsonl");
    assert!(
        lines
            .iter()
            .all(|line| line["segmentation"]["miou"].as_f64() > Some(0.5)),
        "{lines:?}"
    );
    assert!(lines.iter().any(|line| line["encoder"] == "frozen"), "{lines:?}");

    fixture.run("m2t metrics run --csv run.csv", 0);
    let table = fs::read_to_string(fixture.path("run.evaluations.csv")).unwrap();
    let mious = Vec::from_iter(table.lines().filter_map(|row| row.rsplit(',').next()));
    assert_eq!(
        mious[..2],
        ["miou", &lines[0]["segmentation"]["miou"].to_string()]
    );
}
