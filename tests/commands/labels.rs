//! From a folder without labels to predictions: `m2t choose`, its page in Chromium, and what `m2t predict` says and keeps.

use std::fs;

use serde_json::Value;
use testbed::{Browser, chromium};

use crate::fixture::CommandFixture;

const LAPTOP: (u32, u32) = (1280, 760);
const PHONE: (u32, u32) = (390, 844);
/// A class that a page or a spreadsheet could take for code.
const ODD: &str = "=<b>\"x\"";

/// Has the encoder `run`, and `photos` with 16 dark and 16 light images, which any encoder tells apart.
fn fixture() -> CommandFixture {
    let fixture = CommandFixture::new();
    for number in 0..32 {
        let name = format!("photos/{}{number:02}.ppm", kind(number));
        picture(&fixture, &name, number);
    }
    fixture.run(
        "m2t train -f tiny.toml -d cpu:1 --listen 127.0.0.1:0 --data photos -o run --set steps=1 --set run.evaluate=off",
        0,
    );
    fixture
}

fn kind(number: usize) -> &'static str {
    ["dark", "light"][number % 2]
}

fn picture(fixture: &CommandFixture, name: &str, number: usize) {
    let level = |place: usize| [20, 200][number % 2] + (number * 7 + place * place * (number + 3)) % 37;
    let levels = (0..16 * 16 * 3).map(|place| level(place).to_string());
    fixture.write(
        name,
        &format!("P3 16 16 255\n{}\n", Vec::from_iter(levels).join(" ")),
    );
}

/// Returns the cells of a table whose names have no comma, without its header and their outer quotes.
fn rows(fixture: &CommandFixture, table: &str) -> Vec<Vec<String>> {
    let text = fs::read_to_string(fixture.path(table)).unwrap();
    let cells = |line: &str| {
        line.split(',')
            .map(|cell| cell.trim_matches('"').to_owned())
            .collect()
    };
    text.lines().skip(1).map(cells).collect()
}

/// Gives each image of a table of `m2t choose` its true class.
fn fill_in(fixture: &CommandFixture, table: &str) {
    let mut text = "file,class,chosen\r\n".to_owned();
    for row in rows(fixture, table) {
        let class = if row[0].contains("dark") { "dark" } else { "light" };
        text += &format!("{},{class},{}\r\n", row[0], row[2]);
    }
    fixture.write(table, &text);
}

fn summary(fixture: &CommandFixture, line: &str) -> Value {
    let output = fixture.command(&format!("{line} --json")).output().unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    serde_json::from_slice(&output.stdout).unwrap()
}

#[test]
fn rounds_of_chosen_labels_classify_the_rest_and_only_random_ones_give_an_accuracy() {
    let fixture = fixture();
    fixture.run("m2t choose run photos -n 6 --to first.csv", 0);
    fixture.run("m2t choose run photos -n 4 --to first.csv", 0);
    fill_in(&fixture, "first.csv");
    let refusal = fixture.run("m2t choose run photos --to first.csv", 2);
    assert!(refusal.contains("may hold labels"), "{refusal}");

    let predict = "m2t predict run photos --spread --to all.csv --labels first.csv";
    let said = fixture.run(predict, 0);
    assert!(
        said.contains("cannot tell the accuracy") && !said.contains("expect about"),
        "{said}"
    );
    assert!(
        rows(&fixture, "all.csv")
            .iter()
            .all(|row| row[0].starts_with(&row[1]))
    );

    let hint = said
        .lines()
        .find(|line| line.starts_with("  m2t choose"))
        .unwrap();
    fixture.run(hint.trim(), 0);
    assert_eq!(rows(&fixture, "random.csv").len(), 28);

    // A file of features stands for the encoder.
    fixture.run("m2t features run --data photos --to photos.npy", 0);
    let refusal = fixture.run("m2t export photos.npy --labels first.csv --to model.onnx", 2);
    assert!(refusal.contains("holds features"), "{refusal}");
    fixture.run(
        "m2t choose photos.npy photos --labels first.csv -n 2 --random 12 --to second.csv",
        0,
    );
    let mut files = Vec::from_iter(
        ["first.csv", "second.csv"]
            .iter()
            .flat_map(|table| rows(&fixture, table))
            .map(|row| row[0].clone()),
    );
    files.sort();
    files.dedup();
    assert_eq!(files.len(), 18);
    assert!(files.iter().all(|file| fixture.path(file).is_file()));

    fill_in(&fixture, "second.csv");
    let both = summary(&fixture, &format!("{predict} --labels second.csv"));
    assert_eq!([&both["n_labelled"], &both["n_checked"]], [18, 12]);
    assert_eq!(both["accuracy"], 1.0);

    let of_file = summary(
        &fixture,
        "m2t predict photos.npy photos --spread --to again.csv --labels first.csv --labels second.csv",
    );
    assert_eq!(of_file, both);
    let arranged = fixture.run("m2t data arrange photos --labels first.csv --allow-unlabelled", 0);
    assert!(
        arranged.contains("give m2t predict the table itself"),
        "{arranged}"
    );
}

#[test]
fn doubts_are_named_every_row_names_its_file_and_corrections_are_kept() {
    let fixture = fixture();
    for number in 0..16 {
        picture(&fixture, &format!("few/{}/{number}.ppm", kind(number)), number);
    }
    picture(&fixture, "few/unlabeled/1.ppm", 17);
    picture(&fixture, "other/dark00.ppm", 19);

    let predict = "m2t predict run photos other few/unlabeled/1.ppm --labels few --to table.csv";
    let sound = fixture.run(predict, 0) + &fixture.run(&format!("{predict} --pixels 24"), 0);
    assert!(
        !["dispute", "never finds", "kept"]
            .iter()
            .any(|word| sound.contains(word)),
        "{sound}"
    );
    let table = rows(&fixture, "table.csv");
    assert_eq!(table[0][..2], ["few/unlabeled/1.ppm", "light"]);
    assert_eq!(table[1][..2], ["other/dark00.ppm", "light"]);
    assert_eq!(table[2][..2], ["photos/dark00.ppm", "dark"]);

    let corrected =
        fs::read_to_string(fixture.path("table.csv"))
            .unwrap()
            .replacen("\"light\"", "\"grey\"", 1);
    fixture.write("table.csv", &corrected);
    picture(&fixture, "few/light/slip.ppm", 20);
    let said = fixture.run("m2t predict run few --labels few --to slip.csv", 0);
    assert!(said.contains("few/light/slip.ppm (light, rather dark)"), "{said}");

    picture(&fixture, "few/rare/1.ppm", 22);
    picture(&fixture, "few/rare/2.ppm", 23);
    picture(&fixture, "few/typo/1.ppm", 25);
    let said = fixture.run("m2t predict run few --labels few --details --to table.csv", 0);
    for part in [
        "never finds the class rare",
        "only one image is labelled with the class typo",
        "kept as table.kept.csv",
    ] {
        assert!(said.contains(part), "{part}: {said}");
    }
    assert_eq!(
        fs::read_to_string(fixture.path("table.kept.csv")).unwrap(),
        corrected
    );

    let table = rows(&fixture, "table.csv");
    assert_eq!([&table[0][1], &table[0][5]], ["dark", "dark"]);
    assert!(table.iter().all(|row| row[1] != row[3]));
    assert_eq!(table.last().unwrap()[5], "");
}

#[test]
fn a_person_labels_on_the_page_by_keys_and_by_touch_and_predict_reads_what_it_saves() {
    let Some(program) = chromium() else { return };
    let fixture = fixture();
    fixture.run("m2t choose run photos -n 8 --to labels.csv --page labels.html", 0);
    let is_dark = Vec::from_iter(
        rows(&fixture, "labels.csv")
            .iter()
            .map(|row| row[0].contains("dark")),
    );
    let name = |image: usize| {
        if is_dark[image] == is_dark[0] {
            ODD
        } else {
            "other"
        }
    };

    let page = format!("file://{}", fixture.path("labels.html").display());
    let mut browser = Browser::start(&program, LAPTOP);
    browser.resize(LAPTOP);
    browser.open(&page);
    browser.wait_for("#count", |text| text == "0 of 8 labelled");
    let mut known = Vec::new();
    for image in 0..5 {
        match known.iter().position(|class| *class == name(image)) {
            Some(place) => {
                for key in ["Escape", &(place + 1).to_string(), "Escape"] {
                    browser.press(key);
                }
            }
            None => {
                known.push(name(image));
                type_name(&mut browser, name(image));
            }
        }
    }
    browser.wait_for("#count", |text| text == "5 of 8 labelled");
    browser.screenshot("labels-laptop");

    browser.resize(PHONE);
    // Chromium gives about one load in ten an empty storage if the page asks for it too early.
    for _ in 0..40 {
        browser.evaluate("document.getElementById('count').textContent = ''");
        browser.open(&page);
        let count = browser.wait_for("#count", |text| !text.is_empty());
        assert_eq!(count, "5 of 8 labelled");
    }
    assert_eq!(browser.text("#tiles span"), ODD);
    assert_eq!(
        browser.evaluate("document.documentElement.scrollWidth <= innerWidth"),
        true
    );
    for image in 5..8 {
        let place = known.iter().position(|class| *class == name(image)).unwrap();
        browser.click(&format!("#classes button:nth-child({})", place + 1));
    }
    browser.screenshot("labels-phone");

    fs::create_dir(fixture.path("saved")).unwrap();
    browser.download("#save", &fixture.path("saved/labels.csv"));
    assert_eq!(browser.complaints(), Vec::<String>::new());
    assert!(rows(&fixture, "saved/labels.csv")[0][1].starts_with("'="));

    let found = summary(
        &fixture,
        "m2t predict run photos --labels saved/labels.csv --spread --to all.csv",
    );
    assert_eq!(found["classes"], serde_json::json!([ODD, "other"]));
    assert_eq!(
        [
            &found["by_class"][0]["n_predicted"],
            &found["by_class"][1]["n_predicted"]
        ],
        [16, 16]
    );

    names_with_digits_are_typed_and_keys_stay_in_the_next_round(&fixture, &mut browser);
}

fn names_with_digits_are_typed_and_keys_stay_in_the_next_round(
    fixture: &CommandFixture,
    browser: &mut Browser,
) {
    let texts = |selector: &str| {
        format!("[...document.querySelectorAll('{selector}')].map(e => e.textContent).join()")
    };
    let choose = "m2t choose run photos --labels saved/labels.csv";
    fixture.run(&format!("{choose} -n 4 --to second.csv --page second.html"), 0);
    browser.resize(LAPTOP);
    browser.open(&format!("file://{}", fixture.path("second.html").display()));
    browser.wait_for("#count", |text| text == "0 of 4 labelled");

    // The keys then follow neither the alphabet nor the rows.
    browser.press("ArrowRight");
    for name in ["ok", "2mm", "1mm", "1"] {
        type_name(browser, name);
    }
    assert_eq!(browser.evaluate(&texts("#tiles span")), "1,ok,2mm,1mm");
    browser.download("#save", &fixture.path("saved/second.csv"));

    fixture.run(
        &format!("{choose} --labels saved/second.csv -n 3 --to third.csv --page third.html"),
        0,
    );
    browser.open(&format!("file://{}", fixture.path("third.html").display()));
    browser.wait_for("#count", |text| text == "0 of 3 labelled");
    for key in ["Escape", "3", "6"] {
        browser.press(key);
    }
    browser.screenshot("labels-number-keys");
    type_name(browser, "m12");
    assert_eq!(browser.evaluate(&texts("#tiles span")), "ok,1,m12");
}

fn type_name(browser: &mut Browser, name: &str) {
    for key in name.chars() {
        browser.press(&key.to_string());
    }
    browser.press("Enter");
}
