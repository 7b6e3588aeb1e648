//! The pictures of `m2t report`, from real runs.

use serde_json::Value;

use crate::fixture::{CommandFixture, Parent};
use crate::results::assert_has;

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
    let fixture = CommandFixture::with_parent(Parent::Plain, "first");
    std::fs::create_dir(fixture.path("flat")).unwrap();
    let classes = std::fs::read_dir(fixture.path("set/train")).unwrap().flatten();
    let files = classes.flat_map(|class| std::fs::read_dir(class.path()).unwrap().flatten());
    for (i, file) in files.enumerate() {
        std::fs::copy(file.path(), fixture.path(&format!("flat/<b>{i}.jpg"))).unwrap();
    }
    fixture.run("m2t export first --to start.pth", 0);
    let train = "m2t train -f tiny.toml --listen 127.0.0.1:0 -d cpu:1 --set run.keep_checkpoints=1";
    fixture.run(&format!("{train} --data flat --init start.pth -o run"), 0);
    fixture.run("rm -rf run/checkpoints/step-000000000", 0);

    let (said, data) = report(&fixture, "run --pictures");
    assert!(!said.contains("missing"), "{said}");
    assert_eq!(n_pictures(&data["views"]), 12 * 3);
    let file = data["views"][0]["rows"][0]["file"].as_str().unwrap();
    assert!(file.starts_with("<b>"), "{file}");

    // The run began where its parent ended, and that with random weights.
    let (_, first) = report(&fixture, "first --pictures --data flat");
    let [first, warm] = [&first, &data].map(|data| &data["features"][0]);
    assert!(warm["examples_at_start"] == first["examples"]);
    assert!(first["examples_at_start"] != first["examples"]);
    assert_eq!(n_pictures(first), 2 * 8 * 6 + 6 * 3);
    let patches = |view: &Value, encoder: usize| view["patches"][0]["patches"][encoder].clone();
    assert!(patches(warm, 1) == patches(first, 0) && patches(first, 1) != patches(first, 0));

    for (arguments, n_maps) in [("run", 0), ("run --no-pictures --data flat", 1)] {
        let (_, data) = report(&fixture, arguments);
        assert!(n_pictures(&data) == 0 && !data.to_string().contains(".jpg"));
        assert_eq!(data["features"].as_array().unwrap().len(), n_maps);
    }

    fixture.run("m2t export run --to later.pth", 0);
    fixture.run("mv later.pth start.pth", 0);
    let (said, data) = report(&fixture, "run --pictures");
    assert!(said.contains("start.pth has changed"), "{said}");
    assert_eq!(n_pictures(&data["features"]), 8 * 6 + 6 * 2);

    std::fs::rename(fixture.path("flat"), fixture.path("moved")).unwrap();
    let (said, data) = report(&fixture, "run --pictures");
    assert_has(&said, &["Pictures are missing", "--data"]);
    assert_eq!(n_pictures(&data), 0);

    std::fs::remove_dir_all(fixture.path("run/checkpoints")).unwrap();
    let (said, data) = report(&fixture, "run --data moved");
    assert!(said.contains("no checkpoint"), "{said}");
    assert_eq!(n_pictures(&data), 12 * 3);
}
