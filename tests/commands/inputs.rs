//! Data as people have it: large, wide, listed, in several folders, in many classes, or cut short.

use std::fs;

use crate::fixture::{BRIEF, CommandFixture, NARROW};

/// Writes a PPM file of 8 × 8 cells, whose colour follows from `class` and whose pattern from `number`.
fn image(fixture: &CommandFixture, name: &str, [width, height]: [usize; 2], class: usize, number: usize) {
    let mut bytes = format!("P6 {width} {height} 255\n").into_bytes();
    for row in 0..8 {
        let cells = (0..8).flat_map(|column| {
            let shade = (31 * column + 57 * row + 101 * number + 7 * class).pow(3) % 251 % 24;
            [1, 5, 25]
                .map(|digit| (20 + class / digit % 5 * 45 + shade) as u8)
                .repeat(width / 8)
        });
        bytes.extend(Vec::from_iter(cells).repeat(height / 8));
    }

    fs::create_dir_all(fixture.path(name).parent().unwrap()).unwrap();
    fs::write(fixture.path(name), bytes).unwrap();
}

fn images(fixture: &CommandFixture, folder: &str, size: [usize; 2], n: usize) {
    for number in 0..n {
        image(fixture, &format!("{folder}/{number}.ppm"), size, number, number);
    }
}

#[test]
fn large_images_give_one_digest_with_any_cache_and_on_two_machines() {
    let fixture = CommandFixture::with_four_ranks(12);
    fs::remove_dir_all(fixture.path("data")).unwrap();
    images(&fixture, "data", [800, 528], 32);
    let plan = fixture.run(&format!("m2t recipe data {NARROW}"), 0);
    assert!(
        plan.contains("reduce_to = 256") && plan.contains("MiB of reduced images in"),
        "{plan}"
    );

    let keys = "--set images.reduce_to=64 --set augment.windows=random --set run.measured_images=0 --set threads_per_device=1";
    let train = |variables: &str, run: &str| {
        fixture.run(
            &format!(
                "{variables} m2t train -f tiny.toml --data data -d cpu:1 --listen 127.0.0.1:0 {keys} -o {run}"
            ),
            0,
        );
        fixture.run(&format!("m2t checkpoint digest {run}"), 0)
    };
    let cache = |name: &str| format!("M2T_CACHE={}", fixture.path(name).display());
    let expected = train(&format!("{} M2T_CACHE_SIZE=0", cache("none")), "uncached");
    // Younger files get no copy.
    std::thread::sleep(std::time::Duration::from_secs(2));
    assert_eq!(train(&cache("warm"), "filling"), expected);
    assert_eq!(fixture.run("find warm -type f -size 39", 0).lines().count(), 32);

    let (mut coordinator, address) = fixture.coordinator(&format!("--start-devices 2 {keys}"));
    let start = |name: &str| {
        fixture.start(&format!(
            "{} m2t-worker --coordinator {address} --devices cpu:1 --name {name}",
            cache(name)
        ))
    };
    let _workers = [start("warm"), start("cold")];
    coordinator.expect_exit(0);
    assert_eq!(fixture.run("m2t checkpoint digest out", 0), expected);
}

#[test]
fn every_recipe_covers_strips_and_leaves_photographs_as_published() {
    let fixture = CommandFixture::new();
    images(&fixture, "streets", [200, 32], 24);

    let automatic = fixture.run(&format!("m2t recipe streets {NARROW}"), 0);
    assert!(
        automatic.contains("windows = \"random\"") && !automatic.contains("fall back"),
        "{automatic}"
    );

    images(&fixture, "photos", [48, 32], 39);
    image(&fixture, "photos/panorama.ppm", [200, 32], 0, 0);
    for (data, windows, is_squeezed) in [("streets", "random", true), ("photos", "none", false)] {
        let named = fixture.run(&format!("m2t recipe -f tiny.toml --data {data}"), 0);
        let keys = [
            format!("windows = {windows:?}"),
            format!("evaluation_squeezed = {is_squeezed}"),
        ];
        assert!(keys.iter().all(|key| named.contains(key)), "{named}");
    }
}

#[test]
fn a_worker_refuses_strips_that_its_coordinator_has_not_seen() {
    let fixture = CommandFixture::with_four_ranks(12);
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
}

#[test]
fn the_held_out_images_of_all_folders_count_in_any_order() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    fixture.run(
        "m2t data synth south --classes 4 --train-per-class 4 --val-per-class 7 --pixels 40 --seed 2",
        0,
    );

    fixture.expect(
        &format!("m2t train set south {BRIEF} {NARROW} -o run"),
        0,
        "the 44 held-out images",
    );
    let [one, other] = ["set --data south", "south --data set"].map(|data| {
        let [json, _] = crate::fixture::succeed(&mut fixture.command(&format!("m2t knn run --data {data}")));
        json.parse::<serde_json::Value>().unwrap()["top1"]
            .as_f64()
            .unwrap()
    });
    assert_eq!(one.to_bits(), other.to_bits());

    fixture.write(
        "set.txt",
        &fixture.run("find set -name *.jpg -not -path */val/grass/*", 0),
    );
    fixture.write("south.txt", &fixture.run("find south/train -name *.jpg", 0));
    fixture.expect("m2t knn run --data set.txt", 0, "\"n\":12,");
    fixture.expect("m2t knn run --data set.txt --data south.txt", 0, "\"n\":40,");

    fixture.run("cp -r south/val/grass south/val/moss", 0);
    let longer = BRIEF.replace("steps=3", "steps=6");
    fixture.expect(
        &format!("m2t train set south {longer} {NARROW} --extend -o run"),
        0,
        "held out  44 images",
    );
    fixture.expect(
        "m2t knn run --data set --data south",
        0,
        "no training image has the class moss",
    );
}

#[test]
fn held_out_images_that_a_run_left_out_stay_out_after_their_repair() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    for (name, seed) in [("south", 2), ("west", 3)] {
        let sizes = "--classes 4 --train-per-class 4 --val-per-class 7 --pixels 40";
        fixture.run(&format!("m2t data synth {name} {sizes} --seed {seed}"), 0);
    }
    fixture.run("cp -r west/val/grass west/val/moss", 0);

    let train = format!("m2t train set south west {BRIEF} {NARROW} -o run");
    fixture.expect(&train, 0, "held out  44 images");

    fixture.run("rm -r west/val/moss", 0);
    fixture.expect(
        &train.replace("steps=3", "steps=6 --extend"),
        0,
        "held out  44 images",
    );
}

#[test]
fn a_sample_of_very_many_classes_has_several_images_of_each() {
    let fixture = CommandFixture::new();
    for number in 0..660 {
        let class = number / 6;
        let name = String::from_iter([class / 26, class % 26].map(|letter| char::from(b'a' + letter as u8)));
        image(
            &fixture,
            &format!("kinds/{name}/{number}.ppm"),
            [32, 32],
            class,
            number,
        );
    }

    let sample = "--set run.light_training_images=100 --set run.light_held_out_images=20 --set run.evaluate_student=false";
    fixture.run(&format!("m2t train kinds {BRIEF} {NARROW} {sample} -o run"), 0);
    let evaluations = fixture.json("run/evaluations.jsonl");
    let last = evaluations.iter().rfind(|line| line["method"] == "knn").unwrap();
    assert!(last["top1"].as_f64().unwrap() > 0.5, "{last}");
}

#[test]
fn lists_and_single_files_are_data() {
    let fixture = CommandFixture::new();
    images(&fixture, "all", [32, 32], 30);
    let names = Vec::from_iter((0..24).map(|number| format!("all/{number}.ppm")));
    fixture.write("list.txt", &format!("\u{feff}{}\r\n", names.join("\r\n")));

    let [listed, named] = [("list.txt", "a"), (&names.join(" "), "b")].map(|(data, run)| {
        fixture.expect(
            &format!("m2t train {data} {BRIEF} {NARROW} -o {run}"),
            0,
            "24 images",
        );
        fixture.run(&format!("m2t checkpoint digest {run}"), 0)
    });
    assert_eq!(listed, named);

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

    let said = fixture.run(&format!("m2t train train.txt val.txt {BRIEF} {NARROW} -o run"), 0);
    assert!(
        said.contains("40 images of about") && said.contains("the 8 held-out images"),
        "{said}"
    );
    for (line, words) in [
        ("recipe train.txt --set run.evaluate_on=val.txt", "val.txt\n"),
        (
            "recipe train.txt --val val.txt --val set/val",
            "the 24 held-out images",
        ),
        ("data check train.txt set/val", "56 images"),
        ("data check train.txt --val val.txt", "8 images"),
        ("data pack train.txt set/val packed", "56 images"),
    ] {
        fixture.expect(&format!("m2t {line}"), 0, words);
    }
    fixture.expect(
        "m2t train -f tiny.toml -d cpu:1 --data set/train --val nowhere",
        2,
        "nowhere does not exist",
    );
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
    fixture.expect(
        "m2t data check shards",
        2,
        "shards/1.tar (it is truncated), shards/3.tar",
    );
    fixture.run("m2t data pack shards refused", 2);
    fixture.expect("m2t data pack shards rest --skip-damaged", 0, "3.tar");
    fixture.expect("m2t data check rest", 0, "6 images");
}

#[test]
fn a_file_for_each_band_gets_a_warning() {
    let fixture = CommandFixture::new();
    for number in 0..16 {
        image(
            &fixture,
            &format!("scenes/area{0}/area{0}_B0{1}.tif", number / 8, number % 8 + 1),
            [32, 32],
            0,
            number,
        );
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
fn plan_and_report_say_that_a_rate_changed_the_method() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();

    fixture.expect(
        &format!("m2t train set {BRIEF} {NARROW} --lr 0.01 -o low"),
        0,
        "SimCLR",
    );
    fixture.expect(
        &format!("m2t train set {BRIEF} {NARROW} --lr 0.03 -o high"),
        0,
        "because of your learning rate",
    );
    fixture.expect("m2t report low high", 0, "the training methods differ");

    fixture.run("cp tiny.toml RECIPE.TOML", 0);
    fixture.expect("m2t recipe RECIPE.TOML", 0, "channels = 8");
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
