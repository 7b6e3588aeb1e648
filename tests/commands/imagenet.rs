//! The commands of `docs/imagenet.md`, with a few images, a narrow ResNet-50 and one worker.

use crate::fixture::{CommandFixture, assert_says, listening_on};

const GUIDE: &str = include_str!("../../docs/imagenet.md");
const SMALL: &str = "--world 2 -b 24 --epochs 7 --set channels=2 --set pixels=16 --set hidden_dim=16 --set low_dim=8 \
                     --set run.measured_images=0";

/// Returns the guide's commands that begin with these words, with folders of the fixture.
fn commands(beginning: &str) -> Vec<String> {
    let lines = GUIDE.lines().filter(|line| line.starts_with(beginning));
    let commands = lines.map(|line| line.split(" #").next().unwrap().trim_end());
    let moved = |line: &str| {
        line.replace("/data/imagenet", "set")
            .replace("/runs/", "")
            .replace("~/", "")
    };
    commands.map(moved).collect()
}

fn command(beginning: &str) -> String {
    let [only] = commands(beginning).try_into().unwrap();
    only
}

#[test]
fn the_guide_leads_to_an_encoder_and_a_classifier() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    fixture.expect(
        &format!("{} {SMALL} -d cpu:1", command("m2t doctor")),
        0,
        " 0 bad",
    );

    let first = command("m2t-coordinator -f 32x");
    let mut coordinator = fixture.start(&format!("{first} {SMALL} --machines 1 --listen 127.0.0.1:0"));
    let address = listening_on(&coordinator);
    let at_address = |beginning| command(beginning).replace("node1:7117", &address);
    let mut status = fixture.start(&at_address("m2t status"));
    status.wait_for_text("gathering");
    let _worker = fixture.start(&format!("{} -d cpu:1 --spool spool", at_address("m2t-worker")));
    coordinator.expect_exit(0);

    let published =
        "published 70.3 % top-1 on ImageNet for 32x_v100_100e; this run has & channels 2 instead of 64";
    assert_says(&coordinator.output(), published);
    assert_says(&status.output(), "online");
    let evaluations = fixture.json("resnet50/evaluations.jsonl");
    assert_eq!(
        Vec::from_iter(evaluations.iter().map(|line| &line["epoch"])),
        [5, 7]
    );

    // The worker has stayed.
    let second = command("m2t-coordinator -f linear_byol");
    let said = fixture.run(
        &format!("{second} -b 16 --epochs 2 --machines 1 --listen {address}"),
        0,
    );
    assert_says(&said, "of 16 held-out images & !70.3");

    for export in commands("m2t export") {
        fixture.run(&export, 0);
        let file = fixture.path(export.rsplit(' ').next().unwrap());
        assert!(file.metadata().unwrap().len() > 10_000);
    }
}
