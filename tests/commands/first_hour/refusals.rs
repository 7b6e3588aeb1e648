//! Input that the programs refuse: exit code 2, one sentence, no restarts.

use testbed::photographs;

use super::Case;
use crate::fixture::CommandFixture;

/// Traces of a refusal that was taken for a crash.
const BLAME: &[&str] = &[
    "restarting",
    "set aside",
    "is excluded",
    "generations in a row",
    "ended with exit status",
];

/// Input that only the trainers can judge, or only together with the data.
const REFUSED_BY_TRAINERS: &[Case] = &[
    Case {
        command: "m2t train -f tiny.toml --data data --listen 127.0.0.1:0 --set run.evaluate=light --set run.evaluate_on=nowhere",
        exit_code: 2,
        says: &["nowhere"],
        omits: BLAME,
    },
    Case {
        command: "m2t train -f tiny.toml --data data -d cpu:2 --listen 127.0.0.1:0 --set run.evaluate=off",
        exit_code: 2,
        says: &["cannot be decoded"],
        omits: BLAME,
    },
    Case {
        command: "m2t train -f linear_byol --data data --listen 127.0.0.1:0 --set linear.classes=2 --set linear.digest=abc --set run.encoder=empty --set run.evaluate=off",
        exit_code: 2,
        says: &["empty"],
        omits: BLAME,
    },
    Case {
        command: "m2t train -f tiny.toml --data empty --listen 127.0.0.1:0",
        exit_code: 2,
        says: &["empty"],
        omits: BLAME,
    },
];

#[test]
fn what_no_trainer_can_use_is_refused_once_and_no_machine_is_blamed() {
    for case in REFUSED_BY_TRAINERS {
        let fixture = CommandFixture::new();
        std::fs::create_dir(fixture.path("empty")).unwrap();
        case.check(&fixture);
    }
}

#[test]
fn a_refusal_is_said_once_and_the_corrected_command_trains() {
    let data = photographs();
    let fixture = CommandFixture::new();
    let train = format!(
        "m2t train -f tiny.toml --data {} --listen 127.0.0.1:0 --set run.evaluate=light",
        data.display()
    );
    let mut refused = fixture.start(&format!("{train} --set run.evaluate_on=nowhere --set lr256=0.5"));
    refused.expect_exit(2);
    let output = refused.output();
    let reasons = output.lines().filter(|line| line.contains("nowhere"));
    assert_eq!(reasons.count(), 1, "{output}");
    let mut corrected = fixture.start(&format!("{train} --set run.evaluate=off"));
    corrected.expect_exit(0);
}
