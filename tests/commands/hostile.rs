//! A data set with damaged files: the run replaces and reports each one, and ends if there are too many.

use std::collections::BTreeSet;

use testbed::{hostile_images, photographs};

use crate::fixture::{CommandFixture, TINY};

const REPLACED: [&str; 5] = [
    "claims_65535x65535.JPEG",
    "empty.JPEG",
    "text.JPEG",
    "truncated_half.JPEG",
    "truncated_header.JPEG",
];
/// Decoded or replaced, depending on the decoder.
const EITHER: &str = "corrupt_middle.JPEG";

#[test]
fn damaged_files_are_replaced_and_named_once_and_too_many_end_the_run() {
    let fixture = CommandFixture::new();
    let Some(()) = hostile_images(&fixture.path("mixed/hostile")) else {
        return;
    };
    fixture.write("tiny.toml", &TINY.replace("steps = 8", "epochs = 2"));
    std::fs::create_dir_all(fixture.path("mixed/good")).unwrap();
    for entry in std::fs::read_dir(photographs().join("bricks")).unwrap().take(51) {
        let entry = entry.unwrap();
        std::fs::copy(entry.path(), fixture.path("mixed/good").join(entry.file_name())).unwrap();
    }
    std::fs::remove_file(fixture.path("mixed/hostile/expected.json")).unwrap();

    let line = "m2t train -d cpu:2 -f tiny.toml --data mixed";
    let mut failed = fixture.start(&format!("{line} -expn strict --set run.replaced_limit=0"));
    failed.expect_exit(3);
    let said = failed.output();
    assert!(
        said.contains("of 64 files cannot be decoded, more than run.replaced_limit = 0 allows")
            && said.contains("m2t data check"),
        "{said}"
    );

    // With a higher limit, the same run continues and reports each damaged file once.
    let mut trained = fixture.start(&format!("{line} -expn strict --set run.replaced_limit=0.2"));
    trained.expect_exit(0);
    let said = trained.output();
    let events = std::fs::read_to_string(fixture.path("outputs/strict/events.jsonl")).unwrap();
    let named: Vec<String> = events
        .lines()
        .filter(|line| line.contains("file_replaced"))
        .map(|line| {
            let event: serde_json::Value = serde_json::from_str(line).unwrap();
            let text = event["text"].as_str().unwrap().to_owned();
            text.split_whitespace()
                .next()
                .unwrap()
                .trim_start_matches("hostile/")
                .to_owned()
        })
        .filter(|name| name != EITHER)
        .collect();
    let distinct: BTreeSet<&str> = named.iter().map(String::as_str).collect();
    assert_eq!(distinct, BTreeSet::from(REPLACED), "{said}");
    assert_eq!(named.len(), REPLACED.len(), "{named:?}");
    assert!(said.contains("finished at step 8"), "{said}");

    let mut checked = fixture.start("m2t data check mixed");
    checked.expect_exit(1);
    let said = checked.output();
    assert!(REPLACED.iter().all(|name| said.contains(name)), "{said}");
}
