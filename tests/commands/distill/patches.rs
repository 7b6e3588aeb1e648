//! A loss on patches: its stored targets, and the masks that turn it on.

use super::*;

/// With other targets, the loss of the stored head would be near 2.
#[test]
fn a_stored_run_finds_the_targets_that_it_has_learnt() {
    let fixture = with_teacher();
    fixture.copy_stored("patches-1", "stored");

    let options = "--init stored#continue --set dtype=float32 --set steps=1 --set run.evaluate=off --set run.on_collapse=warn --output run";
    let line = format!("m2t train set/train --listen 127.0.0.1:0 -d cpu:1 {options}");
    fixture.run(&line, 0);
    let loss = fixture.column("run", "loss")[0];
    assert!(
        (loss - 0.4442).abs() < 2e-3 && fixture.newest("run").recipe.has_patch_loss(),
        "{loss}"
    );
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

    assert_has(
        &said,
        &[
            "40 images",
            "90 % of the loss is on",
            "mIoU",
            "no measurable change",
        ],
    );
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
