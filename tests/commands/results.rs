//! From evaluations to the table of a paper: a grid of heads, several test sets, subsets, and the records of results.

use std::fs;

use crate::fixture::{CommandFixture, listening_on};
use crate::spools::newest;

const HERE: &str = "--listen 127.0.0.1:0 -d cpu:1 --set threads_per_device=1";

fn pretrain(fixture: &CommandFixture, run: &str, options: &str) {
    let tiny = "-f tiny.toml --data set/train --set steps=1 --world 1 --set run.measured_images=0";
    fixture.run(&format!("m2t train {tiny} {HERE} -o {run} {options}"), 0);
}

/// Returns the files of each class of a split, sorted.
fn files(fixture: &CommandFixture, split: &str) -> Vec<Vec<std::path::PathBuf>> {
    let sorted = |folder: &std::path::Path| {
        let mut paths = Vec::from_iter(fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()));
        paths.sort();
        paths
    };
    Vec::from_iter(sorted(&fixture.path(split)).iter().map(|class| sorted(class)))
}

/// Links the images to `to/CLASS/`.
fn link<'a>(fixture: &CommandFixture, images: impl IntoIterator<Item = &'a std::path::PathBuf>, to: &str) {
    for image in images {
        let folder = fixture
            .path(to)
            .join(image.parent().unwrap().file_name().unwrap());
        fs::create_dir_all(&folder).unwrap();
        fs::copy(
            image,
            folder.join(format!("copy-{}", image.file_name().unwrap().display())),
        )
        .unwrap();
    }
}

#[test]
fn two_recipes_with_two_seeds_give_one_table_that_needs_only_their_folders() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    link(
        &fixture,
        files(&fixture, "set/val")[..3].iter().flatten(),
        "sketch",
    );
    let half = files(&fixture, "set/train")
        .into_iter()
        .flat_map(|class| class.into_iter().step_by(2));
    let names = half.map(|file| {
        format!(
            "{}\n",
            file.strip_prefix(fixture.path("set/train"))
                .unwrap()
                .with_extension("JPEG")
                .display()
        )
    });
    fixture.write("set/50percent.txt", &String::from_iter(names));

    let runs = [
        ("high0", 0.1, 0),
        ("high1", 0.1, 1),
        ("low0", 0.02, 0),
        ("low1", 0.02, 1),
    ];
    let mut scores = Vec::new();
    for (run, rate, seed) in runs {
        pretrain(&fixture, run, &format!("--lr {rate} --seed {seed}"));
        let eval = format!(
            "m2t eval {run} --head grid --data set/50percent.txt --val set/val --val sketch --epochs 2 {HERE} -o far/{run}"
        );
        fixture.expect(&eval, 0, "of 12 images in sketch, among its 3 classes");
        scores.push(
            100.0
                * fixture.json(&format!("far/{run}/evaluations.jsonl"))[0]["top1"]
                    .as_f64()
                    .unwrap(),
        );
    }
    fixture.run("m2t knn high0 --data set", 0);

    fixture.run("m2t report high0 high1 low0 low1 --to table.md", 0);
    let table = fs::read_to_string(fixture.path("table.md")).unwrap();
    let rows = Vec::from_iter(
        table
            .lines()
            .map(|line| Vec::from_iter(line.trim_matches('|').split('|').map(str::trim))),
    );
    let head = "linear_grid, epochs 2";
    let titles = [
        "name".to_owned(),
        "lr256".to_owned(),
        "seeds".to_owned(),
        format!("50percent.txt → set/val: {head}"),
        format!("50percent.txt → sketch: {head}"),
        format!("50percent.txt → sketch: {head}, among its 3 classes"),
        "set: k-NN".to_owned(),
    ];
    assert_eq!(rows[0], titles, "{table}");
    let mean = |[one, other]: [f64; 2]| {
        format!(
            "{:.1} ± {:.1}",
            f64::midpoint(one, other),
            (one - other).abs() / 2.0
        )
    };
    assert_eq!(rows[2][..4], ["low", "0.02", "2", &mean([scores[2], scores[3]])]);
    assert_eq!(rows[3][..4], ["high", "0.1", "2", &mean([scores[0], scores[1]])]);
    assert!(
        rows.len() == 4 && rows[2][6] == "–" && rows[3][6].ends_with("(n = 1)"),
        "{table}"
    );

    fixture.run("m2t report high0 high1 low0 low1 --to page.html", 0);
    let page = fs::read_to_string(fixture.path("page.html")).unwrap();
    assert!(page.contains(&serde_json::json!(rows[3]).to_string()));
    fixture.run("m2t report high0 high1 low0 low1 --to table.csv", 0);
    assert!(
        fs::read_to_string(fixture.path("table.csv"))
            .unwrap()
            .contains("set: k-NN (standard error)")
    );

    for (from, to) in [("far", "gone"), ("set", "moved")] {
        fs::rename(fixture.path(from), fixture.path(to)).unwrap();
    }
    fixture.run("m2t report low1 high0 low0 high1 --to table.md", 0);
    assert_eq!(fs::read_to_string(fixture.path("table.md")).unwrap(), table);

    fixture.run("m2t export high0 --to z.safetensors", 0);
    let card = fs::read_to_string(fixture.path("z.md")).unwrap();
    assert!(
        card.contains(&format!("{:.2} % of 16 images", scores[0])) && !card.contains("not evaluated"),
        "{card}"
    );
}

#[test]
fn a_grid_ends_alike_on_one_device_and_on_three_with_a_killed_machine_and_is_tested_later() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    pretrain(&fixture, "run", "");
    link(&fixture, files(&fixture, "set/val").iter().flatten(), "again");
    link(
        &fixture,
        files(&fixture, "set/train").iter().map(|class| &class[0]),
        "set/val",
    );

    let options = "--data set/train -b 12 --world 3 --epochs 30 --set run.checkpoint_every=3 --set run.heartbeat_timeout=500ms";
    let calm = fixture.run(&format!("m2t eval run --head grid {options} {HERE} -o calm"), 0);
    assert!(
        calm.contains("of 16 held-out images")
            && calm.contains("the best of 12 heads on 4 held-out training images"),
        "{calm}"
    );

    let start = format!(
        "m2t-coordinator -f linear_grid --init run {options} --listen 127.0.0.1:0 -o head --machines 3"
    );
    let mut coordinator = fixture.start(&start);
    let address = listening_on(&coordinator);
    let mut workers = ["a", "b", "c"].map(|name| {
        fixture.start(&format!(
            "m2t-worker --coordinator {address} -d cpu:1 --name {name}"
        ))
    });
    coordinator.wait_for_text("checkpoint step-000000003 is complete");
    workers[0].kill();
    coordinator.expect_exit(0);

    assert!(fixture.json("head/metrics.jsonl").last().unwrap()["generation"].as_u64() > Some(1));
    assert_eq!(
        newest(&fixture, "head").state_digest,
        newest(&fixture, "calm").state_digest
    );
    let [own, other] =
        ["head", "calm"].map(|run| fixture.json(&format!("{run}/evaluations.jsonl")).remove(0));
    assert_eq!(
        [&own["test"], &own["outcomes"]],
        [&other["test"], &other["outcomes"]]
    );

    let accuracy = format!("{:.2} % top-1", 100.0 * own["top1"].as_f64().unwrap());
    fixture.expect("m2t eval head --val again -d cpu:1", 0, &accuracy);
    fixture.expect("m2t metrics run --results", 0, "set → again");
    fixture.expect("m2t eval head --val again --epochs 3", 2, "is only tested");
    fixture.run("m2t audit head", 0);
    fixture.run("m2t audit run", 0);

    fs::rename(fixture.path("set"), fixture.path("moved")).unwrap();
    fixture.expect(
        "m2t eval head --val again -d cpu:1",
        2,
        "give their place with --data",
    );
    fixture.expect(
        "m2t eval head --val moved/val --data moved/train -d cpu:1",
        0,
        "of 16 images",
    );
    fixture.expect(
        "m2t eval head --val moved/val --set run.keep_duplicates=true -d cpu:1",
        0,
        "of 20 images",
    );
}

#[test]
fn knn_and_probe_give_each_test_set_its_own_accuracy() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    pretrain(&fixture, "run", "");
    link(
        &fixture,
        files(&fixture, "set/val")[..3].iter().flatten(),
        "sketch",
    );

    for command in ["knn", "probe"] {
        let line = format!("m2t {command} run --data set --val set/val --val sketch");
        let [printed, _] = crate::fixture::succeed(&mut fixture.command(&line));
        let results = printed
            .lines()
            .map(|line| line.parse::<serde_json::Value>().unwrap());
        let sets = Vec::from_iter(results.map(|result| format!("{} {}", result["val"], result["n"])));
        assert_eq!(sets, ["\"set/val\" 16", "\"sketch\" 12"]);
    }
    fixture.expect("m2t metrics run --results", 0, "set → sketch");
}

#[test]
fn a_grid_refuses_one_image_per_class_and_a_finished_one_another_list() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    pretrain(&fixture, "run", "");
    let classes = files(&fixture, "set/train");
    let firsts = classes.iter().map(|class| format!("{}\n", class[0].display()));
    fixture.write("one.txt", &String::from_iter(firsts));

    let eval = format!("m2t eval run --head grid --epochs 1 {HERE} -o head --data set");
    fixture.expect(&format!("{eval} --data one.txt"), 2, "m2t probe");
    fixture.run(&eval, 0);
    fixture.expect(&format!("{eval} --data one.txt"), 2, "its lists do not select");
}

#[test]
fn a_stopped_evaluation_refuses_another_run_in_the_place_of_its_source() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    pretrain(&fixture, "run", "");
    let eval = format!("m2t eval run {HERE} --data set/train -b 16 --world 1 --epochs 10000 -o head");
    let mut process = fixture.start(&eval);
    process.wait_for_text("checkpoint step-000000003 is complete");
    fixture.run("m2t stop head", 0);
    process.expect_exit(4);

    fs::remove_dir_all(fixture.path("run")).unwrap();
    pretrain(&fixture, "run", "--set steps=2");
    fixture.expect(&eval, 2, "another state of the encoder");
}

#[test]
fn a_baseline_shares_the_columns_and_corrupted_copies_of_a_test_set_get_their_own() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    pretrain(&fixture, "mine", "--set pixels=16");
    pretrain(&fixture, "other", "--seed 7");
    fixture.run("m2t export other --to public.pth --no-card", 0);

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

    for (encoder, head) in [("mine", "head"), ("public.pth", "public")] {
        let options = format!("--head grid --data set --set pixels=16 --epochs 1 {HERE} -o {head}");
        fixture.run(&format!("m2t eval {encoder} {options}"), 0);
        fixture.expect(
            &format!("m2t eval {head} --val fog/5 --val snow/5 -d cpu:1"),
            0,
            "in snow/5",
        );
    }
    for format in ["md", "tex"] {
        fixture.run(&format!("m2t report mine head public --to table.{format}"), 0);
    }

    let table = fs::read_to_string(fixture.path("table.md")).unwrap();
    let lines = Vec::from_iter(table.lines());
    let columns =
        ["set → fog/5", "set → snow/5", "set"].map(|data| format!(" {data}: linear_grid, epochs 1 |"));
    assert!(
        lines[0].starts_with("| name | seeds |") && columns.iter().all(|title| lines[0].contains(title)),
        "{table}"
    );
    assert!(
        lines.len() == 4 && lines[2].starts_with("| public | 1 |") && !table.contains('–'),
        "{table}"
    );
    fixture.expect("cat table.tex", 0, "& seeds & linear\\_grid, epochs 1 &");
    fixture.expect("m2t report mine --to table.pdf", 2, ".tex");
}
