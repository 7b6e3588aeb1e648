//! From evaluations to the table of a paper: a grid of heads, several test sets, subsets, and the records of results.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::fixture::{CommandFixture, Parent, succeed};

const GRID: &str = "--head grid --epochs 2 --listen 127.0.0.1:0 -d cpu:1 --set threads_per_device=1";

/// Returns the first line of JSON in a command's output.
pub(crate) fn json_of(said: &str) -> Value {
    said.lines().find_map(|line| line.parse().ok()).expect(said)
}

#[track_caller]
pub(crate) fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in {text}");
    }
}

/// Returns the files of each class of a split, sorted.
pub(crate) fn files(fixture: &CommandFixture, split: &str) -> Vec<Vec<PathBuf>> {
    let sorted = |folder: &Path| {
        let mut paths = Vec::from_iter(fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()));
        paths.sort();
        paths
    };
    Vec::from_iter(sorted(&fixture.path(split)).iter().map(|class| sorted(class)))
}

/// Copies the images to `to/CLASS/`.
pub(crate) fn copy_images<'a>(fixture: &CommandFixture, images: impl Iterator<Item = &'a PathBuf>, to: &str) {
    for image in images {
        let folder = fixture
            .path(to)
            .join(image.parent().unwrap().file_name().unwrap());
        fs::create_dir_all(&folder).unwrap();
        let name = format!("copy-{}", image.file_name().unwrap().display());
        fs::copy(image, folder.join(name)).unwrap();
    }
}

/// Returns the Markdown table of the `runs`, and its cells without the rule.
fn table(fixture: &CommandFixture, runs: &str) -> (String, Vec<Vec<String>>) {
    fixture.run(&format!("m2t report {runs} --to table.md"), 0);
    let text = fs::read_to_string(fixture.path("table.md")).unwrap();
    let cells = |line: &str| {
        line.trim_matches('|')
            .split('|')
            .map(|cell| cell.trim().to_owned())
            .collect()
    };
    let rows = text
        .lines()
        .filter(|line| line.starts_with('|') && !line.contains("---"))
        .map(cells)
        .collect();
    (text, rows)
}

#[test]
fn evaluations_on_a_subset_and_on_several_test_sets_give_a_table_that_needs_only_the_run() {
    let fixture = CommandFixture::with_parent(Parent::Plain, "run");
    copy_images(
        &fixture,
        files(&fixture, "set/val")[..3].iter().flatten(),
        "sketch",
    );
    let mut half = String::new();
    for file in files(&fixture, "set/train").concat().iter().step_by(2) {
        let name = file.strip_prefix(fixture.path("set/train")).unwrap();
        half += &format!("{}\n", name.with_extension("JPEG").display());
    }
    fixture.write("set/50percent.txt", &half);

    let sets = "--val set/val --val sketch";
    let eval = format!("m2t eval run {GRID} --data set/50percent.txt {sets} -o head");
    fixture.expect(&eval, 0, "of 12 images in sketch, among its 3 classes");
    let by_head = fixture.json("head/evaluations.jsonl").remove(0);

    let [printed, _] = succeed(&mut fixture.command(&format!("m2t knn run --data set {sets}")));
    let by_knn = Vec::from_iter(printed.lines().map(|line| line.parse::<Value>().unwrap()));
    let tested = Vec::from_iter(
        by_knn
            .iter()
            .map(|result| format!("{} {}", result["val"], result["n"])),
    );
    assert_eq!(tested, ["\"set/val\" 16", "\"sketch\" 12"]);
    fixture.expect("m2t metrics run --results", 0, "set → sketch");

    for (from, to) in [("head", "gone"), ("set", "moved")] {
        fs::rename(fixture.path(from), fixture.path(to)).unwrap();
    }
    let (text, rows) = table(&fixture, "run");
    let percent = |result: &Value| 100.0 * result["top1"].as_f64().unwrap();
    let cell = |title: &str| &rows[1][rows[0].iter().position(|own| own == title).expect(&text)];
    for (title, result) in [
        ("50percent.txt → set/val: linear_grid, epochs 2", &by_head),
        ("set → val: k-NN", &by_knn[0]),
        ("set → sketch: k-NN", &by_knn[1]),
    ] {
        assert_eq!(*cell(title), format!("{:.1}", percent(result)), "{text}");
    }
    assert_ne!(
        cell("50percent.txt → sketch: linear_grid, epochs 2, among its 3 classes"),
        "–"
    );

    fixture.run("m2t report run --to page.html", 0);
    fixture.expect("cat page.html", 0, &serde_json::json!(rows[1]).to_string());
    fixture.run("m2t export run --to encoder.safetensors", 0);
    fixture.expect(
        "cat encoder.md",
        0,
        &format!("{:.2} % of 16 images", percent(&by_head)),
    );
}

#[test]
fn a_baseline_shares_the_columns_and_corrupted_copies_of_a_test_set_get_their_own() {
    let fixture = CommandFixture::with_parent(Parent::Plain, "mine");
    fixture.run("m2t export mine --side student --to public.pth --no-card", 0);

    // The same names and sizes, and other pixels.
    for (kind, value) in [("fog", 0), ("snow", 255)] {
        for (class, images) in files(&fixture, "set/val").iter().enumerate() {
            let name = images[0].parent().unwrap().file_name().unwrap().display();
            fs::create_dir_all(fixture.path(&format!("{kind}/5/{name}"))).unwrap();
            let pixels = (0..8 * 8 * 3).map(|place| (place * (class + 1) % 200) as u8 ^ value);
            let image = Vec::from_iter(b"P6 8 8 255\n".iter().copied().chain(pixels));
            fs::write(fixture.path(&format!("{kind}/5/{name}/0.ppm")), image).unwrap();
        }
    }

    // A grid needs more than one image per class, and a finished one keeps its images.
    let classes = files(&fixture, "set/train");
    let firsts = classes.iter().map(|class| format!("{}\n", class[0].display()));
    fixture.write("one.txt", &String::from_iter(firsts));
    let eval =
        |encoder: &str, head: &str| format!("m2t eval {encoder} {GRID} --set pixels=16 -o {head} --data set");
    fixture.expect(&(eval("mine", "head") + " --data one.txt"), 2, "m2t probe");
    fixture.run(&eval("mine", "head"), 0);
    let line = eval("mine", "head") + " --data one.txt";
    fixture.expect(&line, 2, "its lists do not select");

    fixture.run(&eval("public.pth", "public"), 0);
    fixture.expect("m2t eval head --val fog/5 --val snow/5 -d cpu:1", 0, "in snow/5");

    let (text, rows) = table(&fixture, "mine head public");
    let titles =
        ["set → fog/5", "set → snow/5", "set → val"].map(|data| format!("{data}: linear_grid, epochs 2"));
    assert_eq!(rows[0][3..], titles, "{text}");
    assert_eq!([&rows[1][0], &rows[1][3], &rows[1][4]], ["public", "–", "–"]);
    assert!(rows.len() == 3 && text.matches('–').count() == 2, "{text}");
}
