//! Images that are not plain JPEGs, through real training, evaluation, export and the Python module.

use crate::fixture::{CommandFixture, succeed};
use crate::results::assert_has;

const TRAIN: &str = "m2t train -f tiny.toml -d cpu:1 --listen 127.0.0.1:0 --set steps=3";

/// Runs a command of `clients/images.py` in the fixture's folder, with the programs in its PATH.
fn client(fixture: &CommandFixture, command: &str) -> Option<()> {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/clients/images.py");
    succeed(fixture.python(script)?.arg(command));
    Some(())
}

#[test]
fn turned_12_bit_scans_train_and_evaluate_as_their_upright_8_bit_copies() {
    let fixture = CommandFixture::new();
    if client(&fixture, "write").is_none() {
        return;
    }
    let train = format!("{TRAIN} --set augment.vertical_flip_p=0.5 --set augment.quarter_turn_p=1");
    fixture.run(&format!("{train} --data bytes -o outputs/bytes"), 0);
    let said = fixture.run(&format!("{train} --data scans -o outputs/scans"), 0);
    assert_eq!(fixture.digest("outputs/scans"), fixture.digest("outputs/bytes"));
    assert!(said.contains("images.integer_range = [0, 4095]"), "{said}");
    assert_has(&said, &["1 of 32 images, such as b/31.tif: all of one colour"]);

    // The dark scans use 10 bits. They must stay dark, unless the range is measured anew.
    let features = |options: &str| {
        let line = format!("m2t features outputs/scans --to features.npy {options}");
        fixture.run(&line, 0);
        std::fs::read(fixture.path("features.npy")).unwrap()
    };
    let of_dark_bytes = features("--data dark_bytes");
    assert!(features("--data dark_scans") == of_dark_bytes);
    assert!(features("--data dark_scans --range auto") != of_dark_bytes);

    fixture.run("m2t export outputs/scans --to encoder.safetensors", 0);
    let card = std::fs::read_to_string(fixture.path("encoder.md")).unwrap();
    assert_has(&card, &["m2t.load_image(path, integer_range=[0, 4095])"]);
    client(&fixture, "compare");

    let said = fixture.run("m2t data check blank", 0);
    assert!(
        said.contains("2 of 2 are of one colour") && !said.contains("std=["),
        "{said}"
    );
}
