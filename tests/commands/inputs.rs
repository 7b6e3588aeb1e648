//! Data as people have it: large, wide, listed, in several folders, damaged, or cut short.

use std::fs;

use crate::fixture::{CommandFixture, NARROW, succeed};

const EVALUATED: &str =
    "m2t train -f tiny.toml -d cpu:1 --listen 127.0.0.1:0 --set steps=1 --set run.evaluate=light";

/// Returns the fingerprint of the images in `data`, as a command with these `variables` finds them.
pub(crate) fn fingerprint(fixture: &CommandFixture, variables: &str, data: &str) -> String {
    let [printed, _] = succeed(&mut fixture.command(&format!("{variables} m2t data check {data} --json")));
    let report: serde_json::Value = printed.parse().unwrap();
    report["fingerprint"].as_str().unwrap().to_owned()
}

/// Writes a PPM file of 8 × 8 cells, whose colour and pattern follow from `number`.
fn image(fixture: &CommandFixture, name: &str, [width, height]: [usize; 2], number: usize) {
    let mut bytes = format!("P6 {width} {height} 255\n").into_bytes();
    for row in 0..8 {
        let cells = (0..8).flat_map(|column| {
            let shade = (31 * column + 57 * row + 108 * number).pow(3) % 251 % 24;
            [1, 5, 25]
                .map(|digit| (20 + number / digit % 5 * 45 + shade) as u8)
                .repeat(width / 8)
        });
        bytes.extend(Vec::from_iter(cells).repeat(height / 8));
    }

    fs::create_dir_all(fixture.path(name).parent().unwrap()).unwrap();
    fs::write(fixture.path(name), bytes).unwrap();
}

fn images(fixture: &CommandFixture, folder: &str, size: [usize; 2], n: usize) {
    for number in 0..n {
        image(fixture, &format!("{folder}/{number}.ppm"), size, number);
    }
}

#[test]
fn large_images_are_reduced_strips_are_covered_and_photographs_stay_as_published() {
    let fixture = CommandFixture::new();
    images(&fixture, "streets", [1600, 528], 16);
    let plan = fixture.run(&format!("m2t recipe streets -d cpu:1 {NARROW} --lr 0.03"), 0);
    assert!(
        plan.contains("loss = \"infonce_student\"") && plan.contains("very high for AdamW"),
        "{plan}"
    );
    for text in [
        "reduce_to = 256",
        "MiB of reduced images in",
        "windows = \"random\"",
    ] {
        assert!(
            plan.contains(text) && !plan.contains("fall back"),
            "{text}: {plan}"
        );
    }

    images(&fixture, "photos", [48, 32], 39);
    image(&fixture, "photos/panorama.ppm", [200, 32], 0);
    for (data, windows, is_squeezed) in [("streets", "random", true), ("photos", "none", false)] {
        let named = fixture.run(&format!("m2t recipe -f tiny.toml -d cpu:1 --data {data}"), 0);
        let keys = [
            format!("windows = {windows:?}"),
            format!("evaluation_squeezed = {is_squeezed}"),
        ];
        assert!(keys.iter().all(|key| named.contains(key)), "{named}");
    }
}

#[test]
fn a_worker_refuses_strips_that_its_coordinator_has_not_seen() {
    let fixture = CommandFixture::new();
    fs::remove_dir_all(fixture.path("data")).unwrap();
    images(&fixture, "data", [640, 32], 32);
    let (coordinator, address) = fixture.coordinator("");
    let _worker = fixture.start(&format!("m2t-worker --coordinator {address} --devices cpu:1"));
    coordinator.wait_for_text("cannot train: 32 of 32 sampled images are so elongated");
}

#[test]
fn recipes_that_are_empty_or_beyond_the_limits_are_refused() {
    let fixture = CommandFixture::new();
    let keys = (0..2_000).map(|n| format!("key{n} = 1\n"));
    for (text, words) in [
        ("# nothing\n".to_owned(), "has no keys"),
        (keys.collect(), "limit of 1000"),
        (
            format!("milestones = {:?}", Vec::from_iter(0..20_000)),
            "limit of 10000",
        ),
        ("#".repeat(2 << 20), "limit of 1.0 MiB"),
    ] {
        fixture.write("odd.toml", &text);
        fixture.expect("m2t recipe odd.toml", 2, words);
    }

    fixture.run("cp tiny.toml RECIPE.TOML", 0);
    fixture.expect("m2t recipe RECIPE.TOML", 0, "channels = 8");
}

#[test]
fn the_held_out_images_of_all_folders_count_and_those_left_out_stay_out_after_their_repair() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    for (name, seed) in [("south", 2), ("west", 3)] {
        let sizes = "--classes 4 --train-per-class 4 --val-per-class 7 --pixels 40";
        testbed::copy_photographs(&format!("{sizes} --seed {seed}"), &fixture.path(name));
    }
    fixture.run("cp -r west/val/grass west/val/moss", 0);

    let train = format!("{EVALUATED} set south west -o run");
    fixture.expect(&train, 0, "held out  44 images");
    fixture.run("rm -r west/val/moss", 0);
    let line = format!("{train} --set steps=2 --extend");
    fixture.expect(&line, 0, "held out  44 images");
}

#[test]
fn damaged_files_are_replaced_and_named_once_and_too_many_end_the_run() {
    let fixture = CommandFixture::new();
    images(&fixture, "mixed", [32, 32], 30);
    fixture.write("mixed/empty.JPEG", "");
    fixture.write("mixed/text.JPEG", "no image");

    let train =
        "m2t train -f tiny.toml -d cpu:1 --listen 127.0.0.1:0 --data mixed -o run --set run.replaced_limit";
    let words = "of 32 files cannot be decoded, more than run.replaced_limit = 0 allows";
    fixture.expect(&format!("{train}=0"), 3, words);
    fixture.expect(&format!("{train}=0.2"), 0, "finished at step 8");

    let mut events = fixture.json("run/events.jsonl");
    events.retain(|event| event["kind"] == "file_replaced");
    let checked = fixture.run("m2t data check mixed", 1);
    for name in ["empty.JPEG", "text.JPEG"] {
        let own = events
            .iter()
            .filter(|event| event["text"].as_str().unwrap().starts_with(name));
        assert!(own.count() == 1 && checked.contains(name), "{events:?} {checked}");
    }
}

#[test]
fn lists_and_single_files_are_data() {
    let fixture = CommandFixture::new();
    images(&fixture, "all", [32, 32], 30);
    let names = Vec::from_iter((0..24).map(|number| format!("all/{number}.ppm")));
    fixture.write("list.txt", &format!("\u{feff}{}\r\n", names.join("\r\n")));

    fixture.expect("m2t data check list.txt", 0, "24 images");
    assert_eq!(
        fingerprint(&fixture, "", "list.txt"),
        fingerprint(&fixture, "", &names.join(" "))
    );

    fixture.write("wrong.txt", "all/1.ppm\nall/gone.ppm\n");
    fixture.expect("m2t data check wrong.txt", 2, "gone.ppm");
}

#[test]
fn all_commands_take_several_paths_split_lists_and_val() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    let found = fixture.run("find set/train -name *.jpg", 0);
    let mut names = Vec::from_iter(found.lines());
    names.sort_unstable();
    let val = Vec::from_iter(names.iter().copied().step_by(6));
    names.retain(|name| !val.contains(name));
    fixture.write("train.txt", &names.join("\n"));
    fixture.write("val.txt", &val.join("\n"));

    fixture.run(&format!("{EVALUATED} train.txt val.txt -o run"), 0);
    let last = fixture.json("run/evaluations.jsonl").pop().unwrap();
    assert_eq!([&last["n_memory"], &last["n_images"]], [40, 8]);

    for (line, words) in [
        ("data check train.txt set/val", "56 images"),
        ("data check train.txt --val val.txt", "8 images"),
        ("data pack train.txt set/val packed", "56 images"),
    ] {
        fixture.expect(&format!("m2t {line}"), 0, words);
    }
    let line = "m2t train -f tiny.toml -d cpu:1 --listen 127.0.0.1:0 --data set/train --val nowhere";
    fixture.expect(line, 2, "nowhere does not exist");
}

#[test]
fn all_truncated_shards_are_named_and_the_rest_can_be_packed() {
    let fixture = CommandFixture::new();
    images(&fixture, "all", [32, 32], 8);
    fs::create_dir(fixture.path("shards")).unwrap();
    for n in 0..4 {
        fixture.run(&format!("tar -cf shards/{n}.tar -C all {n}.ppm {}.ppm", n + 4), 0);
    }
    fixture.expect("m2t data check shards", 0, "counts as a class");
    fixture.expect("m2t data pack shards whole --skip-damaged", 0, "8 images");

    fixture.run("truncate -s 5000 shards/1.tar shards/3.tar", 0);
    let words = "shards/1.tar (it is truncated), shards/3.tar";
    fixture.expect("m2t data check shards", 2, words);
    fixture.run("m2t data pack shards refused", 2);
    fixture.expect("m2t data pack shards rest --skip-damaged", 0, "3.tar");
    fixture.expect("m2t data check rest", 0, "6 images");
}

#[test]
fn a_file_for_each_band_gets_a_warning() {
    let fixture = CommandFixture::new();
    for number in 0..16 {
        let name = format!("scenes/area{0}/area{0}_B0{1}.tif", number / 8, number % 8 + 1);
        image(&fixture, &name, [32, 32], number);
    }
    fixture.expect("m2t data check scenes", 0, "look like bands of one scene");
}

#[test]
fn cvat_subsets_are_splits() {
    let fixture = CommandFixture::new();
    images(&fixture, "flat", [32, 32], 3);
    let rows = [(0, "Train", "hat"), (1, "Train", "shoe"), (2, "Test", "hat")].map(|(n, subset, label)| {
        format!("<image id='{n}' name='{n}.ppm' subset='{subset}'><tag label='{label}'/></image>")
    });
    fixture.write(
        "annotations.xml",
        &format!("<annotations>{}</annotations>", rows.concat()),
    );

    fixture.run("m2t data arrange flat --labels annotations.xml", 0);
    assert!(fixture.path("flat-arranged/test/hat/2.ppm").exists());
    assert!(fixture.path("flat-arranged/train/hat/0.ppm").exists());
}

#[test]
fn no_split_is_left_out_of_a_search_for_duplicates() {
    let fixture = CommandFixture::new();
    images(&fixture, "set/train/a", [32, 32], 4);
    images(&fixture, "set/val/a", [32, 32], 2);
    fixture.expect("m2t data check set --duplicates", 0, "leak");

    fs::create_dir(fixture.path("set/val/lost")).unwrap();
    fixture.expect("m2t data check set --duplicates", 2, "for duplicates");
}
