//! The pictures of `m2t report`, from real runs.

use serde_json::Value;

use crate::fixture::CommandFixture;

const TRAIN: &str = "m2t train -f tiny.toml --listen 127.0.0.1:0 -d cpu:1 --set run.keep_checkpoints=1";
const PICTURE: &str = "data:image/jpeg;base64,";

/// Returns what the command said, and the data of its page.
fn report(fixture: &CommandFixture, arguments: &str) -> (String, Value) {
    let said = fixture.run(&format!("m2t report {arguments}"), 0);
    let page = std::fs::read_to_string(fixture.path("report.html")).unwrap();
    let (_, data) = page.split_once("application/json\">").unwrap();
    (said, data.split('<').next().unwrap().parse().unwrap())
}

fn n_pictures(part: &Value) -> usize {
    part.to_string().matches(PICTURE).count()
}

#[test]
fn a_report_shows_views_and_neighbours_without_labels_and_says_what_is_gone() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    std::fs::create_dir(fixture.path("flat")).unwrap();
    let classes = std::fs::read_dir(fixture.path("set/train")).unwrap().flatten();
    let files = classes.flat_map(|class| std::fs::read_dir(class.path()).unwrap().flatten());
    for (i, file) in files.enumerate() {
        std::fs::copy(file.path(), fixture.path(&format!("flat/<b>{i}.jpg"))).unwrap();
    }
    fixture.run(&format!("{TRAIN} --data flat --output run"), 0);

    let (said, data) = report(&fixture, "run --pictures");
    assert!(!said.contains("missing"), "{said}");
    assert_eq!(n_pictures(&data["views"]), 12 * 3);
    assert!(
        data["views"][0]["rows"][0]["file"]
            .as_str()
            .unwrap()
            .starts_with("<b>")
    );
    let features = &data["features"][0];
    assert_eq!(n_pictures(&features["examples"]), 8 * 6);
    assert_eq!(n_pictures(&features["examples_at_start"]), 8 * 6);
    assert_ne!(features["examples"], features["examples_at_start"]);

    for (arguments, n_maps) in [
        ("run", 0),
        ("run --no-pictures", 0),
        ("run --no-pictures --data flat", 1),
    ] {
        let (_, data) = report(&fixture, arguments);
        assert!(n_pictures(&data) == 0 && !data.to_string().contains(".jpg"));
        assert_eq!(data["features"].as_array().unwrap().len(), n_maps);
    }

    std::fs::rename(fixture.path("flat"), fixture.path("moved")).unwrap();
    let (said, data) = report(&fixture, "run --pictures");
    assert!(
        said.contains("Pictures are missing") && said.contains("--data"),
        "{said}"
    );
    assert_eq!(n_pictures(&data), 0);

    std::fs::remove_dir_all(fixture.path("run/checkpoints")).unwrap();
    let (said, data) = report(&fixture, "run --data moved");
    assert!(said.contains("no checkpoint"), "{said}");
    assert_eq!(n_pictures(&data), 12 * 3);
}

#[test]
fn the_neighbours_at_the_start_are_those_of_the_pretrained_weights_or_none() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    let train = format!("{TRAIN} --data set/train");
    fixture.run(&format!("{train} --output first"), 0);
    fixture.run("m2t export first --to start.pth", 0);
    fixture.run(&format!("{train} --init start.pth --output warm"), 0);
    let first_checkpoint = fixture.path("warm/checkpoints/step-000000000");
    if first_checkpoint.exists() {
        std::fs::remove_dir_all(first_checkpoint).unwrap();
    }
    let (_, first) = report(&fixture, "first --pictures");
    let (_, warm) = report(&fixture, "warm --pictures");
    assert_eq!(n_pictures(&first["features"][0]["examples"]), 8 * 6);
    assert!(warm["features"][0]["examples_at_start"] == first["features"][0]["examples"]);

    fixture.run("m2t export warm --to later.pth", 0);
    std::fs::rename(fixture.path("later.pth"), fixture.path("start.pth")).unwrap();
    let (said, warm) = report(&fixture, "warm --pictures");
    assert!(said.contains("start.pth has changed"), "{said}");
    assert_eq!(n_pictures(&warm["features"]), 8 * 6);
}
