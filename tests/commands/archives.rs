//! Archives as `--data`, written by the programs that people use for them.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use testbed::python;

use crate::fixture::{CommandFixture, succeed};

/// The class of each image, by its content.
type Labels = BTreeMap<Vec<u8>, String>;

/// Runs a command line that must end with `code`, and returns what it printed.
fn run(fixture: &CommandFixture, line: &str, code: i32) -> String {
    let mut process = fixture.start(&format!("M2T_CACHE=cache {line}"));
    process.expect_exit(code);
    process.output()
}

fn labels(folder: &Path) -> Labels {
    let mut labels = Labels::new();
    for class in fs::read_dir(folder).unwrap().map(Result::unwrap) {
        for image in fs::read_dir(class.path()).unwrap().map(Result::unwrap) {
            labels.insert(
                fs::read(image.path()).unwrap(),
                class.file_name().into_string().unwrap(),
            );
        }
    }
    labels
}

/// Returns what m2t finds in `data`, by way of a pack.
fn labels_of(fixture: &CommandFixture, data: &str) -> Labels {
    run(fixture, &format!("m2t data pack {data} scratch/pack"), 0);
    run(fixture, "m2t data unpack scratch/pack scratch/images", 0);
    let labels = labels(&fixture.path("scratch/images"));
    fs::remove_dir_all(fixture.path("scratch")).unwrap();
    labels
}

#[test]
fn downloads_give_the_images_labels_and_weights_of_their_folder() {
    let fixture = CommandFixture::new();
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/downloads.py");
    let Some(mut python) = python(&script) else { return };
    run(
        &fixture,
        "m2t data synth set --classes 3 --train-per-class 12 --val-per-class 3",
        0,
    );
    succeed(python.args([fixture.path("set"), fixture.path("down")]));
    labels_are_right(&fixture);
    weights_are_equal(&fixture);
    damage_is_refused_with_little_memory(&fixture);
}

fn labels_are_right(fixture: &CommandFixture) {
    let train = labels(&fixture.path("set/train"));
    let val = labels(&fixture.path("set/val"));
    assert_eq!((train.len(), val.len()), (36, 9));
    assert!(labels_of(fixture, "down/imagenet/ILSVRC2012_img_val.tar") == val);

    let numbered = |labels: &Labels| -> Labels {
        let later = |class| train.values().filter(|other| *other > class).count() / 12;
        labels
            .iter()
            .map(|(image, class)| (image.clone(), later(class).to_string()))
            .collect()
    };
    assert!(labels_of(fixture, "down/shards") == numbered(&train));
    assert!(labels_of(fixture, "down/shards/val-{000000..000001}.tar") == numbered(&val));

    for (data, pack) in [("down/hub", "hub-pack"), ("down/set.tar.xz", "set-pack")] {
        let refusal = run(fixture, &format!("m2t train -f tiny.toml --data {data}"), 2);
        let offered = refusal.find("m2t data pack").expect(&refusal);
        run(fixture, &refusal[offered..], 0);
        for (part, expected) in [("train", &train), ("val", &val)] {
            run(
                fixture,
                &format!("m2t data unpack {pack}/{part} {pack}-{part}"),
                0,
            );
            assert!(
                labels(&fixture.path(&format!("{pack}-{part}"))) == *expected,
                "{data}: {part}"
            );
        }
    }
}

fn weights_are_equal(fixture: &CommandFixture) {
    run(fixture, "m2t data pack set pack", 0);
    let mut results = Vec::new();
    let all = [
        "set",
        "pack",
        "down/set.tar",
        "down/imagenet/ILSVRC2012_img_train.tar",
        "down/set.zip --data down/set.zip/train",
    ];
    for (name, data) in all.iter().enumerate() {
        let options = "-d cpu:1 --world 1 -b 4 --set steps=40 --set run.checkpoint_every=0";
        run(
            fixture,
            &format!("m2t train -f tiny.toml {options} --experiment-name {name} --data {data}"),
            0,
        );
        let names = fs::read_dir(fixture.path(&format!("outputs/{name}"))).unwrap();
        let mut names = names.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        // The listing is named after the fingerprint.
        let listing = names.find(|name| name.ends_with(".listing.gz")).unwrap();
        results.push((
            listing,
            run(fixture, &format!("m2t checkpoint digest outputs/{name}"), 0),
        ));
    }
    assert!(results.iter().all(|result| *result == results[0]), "{results:?}");
    let (coordinator, _) = fixture.coordinator("--data down/set.zip");
    coordinator.wait_for_text(&format!("data + {}", fixture.path("down/set.zip").display()));
    let said = run(fixture, "m2t knn outputs/0 --data down/imagenet", 0);
    assert!(
        said.contains("\"n\":9") && said.contains("ILSVRC2012_devkit_t12.tar.gz"),
        "{said}"
    );
}

fn damage_is_refused_with_little_memory(fixture: &CommandFixture) {
    for name in [
        "set.tar",
        "set.zip",
        "set.tar.xz",
        "hub/data/train-00000-of-00002.parquet",
    ] {
        let whole = fs::read(fixture.path("down").join(name)).unwrap();
        let cut = format!("cut.{}", name.split_once('.').unwrap().1);
        fs::write(fixture.path(&cut), &whole[..whole.len() / 2]).unwrap();
        let said = run(
            fixture,
            &format!("prlimit --as=1073741824 m2t data pack {cut} cut-pack"),
            2,
        );
        assert!(said.contains(&cut) && said.contains("truncated"), "{said}");
    }
}
