//! From a folder without labels to predictions: `m2t choose`, its page in Chromium, and what `m2t predict` says and keeps.

use std::fs;

use serde_json::Value;
use testbed::{Browser, chromium};

use crate::fixture::{CommandFixture, Parent, succeed};

const LAPTOP: (u32, u32) = (1280, 760);
const PHONE: (u32, u32) = (390, 844);
/// A class that a page or a spreadsheet could take for code.
const ODD: &str = "=<b>\"x\"";

/// Has the encoder `run`, and `photos` with 16 dark and 16 light images, which any encoder tells apart.
fn fixture() -> CommandFixture {
    let fixture = CommandFixture::with_parent(Parent::Plain, "run");
    for number in 0..32 {
        let name = format!("photos/{}{number:02}.ppm", kind(number));
        picture(&fixture, &name, number);
    }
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

#[test]
fn doubts_are_named_every_row_names_its_file_and_corrections_are_kept() {
    let fixture = fixture();
    for number in 0..16 {
        picture(&fixture, &format!("few/{}/{number}.ppm", kind(number)), number);
    }
    picture(&fixture, "few/unlabeled/1.ppm", 17);
    picture(&fixture, "other/dark00.ppm", 19);

    let sound = fixture.run(
        "m2t predict run photos other few/unlabeled/1.ppm --labels few --to table.csv",
        0,
    );
    let doubts = ["dispute", "never finds", "kept"];
    assert!(!doubts.iter().any(|word| sound.contains(word)), "{sound}");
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
    for _ in 0..20 {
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

    let predict = "m2t predict run photos --labels saved/labels.csv --spread --to all.csv --json";
    let found: Value = succeed(&mut fixture.command(predict))[0].parse().unwrap();
    assert_eq!(found["classes"], serde_json::json!([ODD, "other"]));
    assert_eq!(
        [0, 1].map(|class| &found["by_class"][class]["n_predicted"]),
        [16, 16]
    );
    let arrange = "m2t data arrange photos --labels saved/labels.csv --allow-unlabelled";
    fixture.expect(arrange, 0, "give m2t predict the table itself");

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

    let line = format!("{choose} --labels saved/second.csv -n 3 --to third.csv --page third.html");
    fixture.run(&line, 0);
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
