//! Archives as `--data`, written by the programs that people use for them.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use testbed::python;

use crate::fixture::{CommandFixture, Parent, succeed};
use crate::inputs::fingerprint;
use crate::results::assert_has;

/// The class of each image, by its content.
type Labels = BTreeMap<Vec<u8>, String>;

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
    fixture.run(&format!("m2t data pack {data} scratch/pack"), 0);
    fixture.run("m2t data unpack scratch/pack scratch/images", 0);
    let labels = labels(&fixture.path("scratch/images"));
    fs::remove_dir_all(fixture.path("scratch")).unwrap();
    labels
}

#[test]
fn downloads_give_the_images_labels_and_weights_of_their_folder() {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/downloads.py");
    let Some(mut python) = python(&script) else { return };
    let fixture = CommandFixture::with_parent(Parent::Plain, "run");
    succeed(python.args([fixture.path("set"), fixture.path("down")]));
    labels_are_right(&fixture);
    weights_are_equal(&fixture);
    damage_is_refused_with_little_memory(&fixture);
}

fn labels_are_right(fixture: &CommandFixture) {
    let train = labels(&fixture.path("set/train"));
    let val = labels(&fixture.path("set/val"));
    assert_eq!((train.len(), val.len()), (48, 16));
    assert!(labels_of(fixture, "down/imagenet/ILSVRC2012_img_val.tar") == val);

    let numbered = |labels: &Labels| -> Labels {
        let later = |class| train.values().filter(|other| *other > class).count() / 12;
        labels
            .iter()
            .map(|(image, class)| (image.clone(), later(class).to_string()))
            .collect()
    };
    assert!(labels_of(fixture, "down/shards") == numbered(&train));
    assert!(labels_of(fixture, "down/shards/val-{000000..000002}.tar") == numbered(&val));

    for (data, pack) in [("down/hub", "hub-pack"), ("down/set.tar.xz", "set-pack")] {
        let line = format!("m2t train -f tiny.toml --listen 127.0.0.1:0 --data {data}");
        let refusal = fixture.run(&line, 2);
        let offered = refusal.find("m2t data pack").expect(&refusal);
        fixture.run(&refusal[offered..], 0);
        for (part, expected) in [("train", &train), ("val", &val)] {
            fixture.run(&format!("m2t data unpack {pack}/{part} {pack}-{part}"), 0);
            assert!(
                labels(&fixture.path(&format!("{pack}-{part}"))) == *expected,
                "{data}: {part}"
            );
        }
    }
}

fn weights_are_equal(fixture: &CommandFixture) {
    fixture.run("m2t data pack set pack", 0);
    for data in ["pack", "down/set.tar", "down/imagenet/ILSVRC2012_img_train.tar"] {
        assert_eq!(
            fingerprint(fixture, "", data),
            fingerprint(fixture, "", "set"),
            "{data}"
        );
    }

    // Neither the source nor the measures of the features change a bit.
    let train = "m2t train -f tiny.toml -d cpu:1 --listen 127.0.0.1:0 --set run.measured_images=0 -o zipped";
    let line = format!("{train} --data down/set.zip --data down/set.zip/train");
    fixture.run(&line, 0);
    assert_eq!(fixture.digest("zipped"), fixture.digest("run"));

    let said = fixture.run("m2t knn run --data down/imagenet", 0);
    assert_has(&said, &["\"n\":16", "ILSVRC2012_devkit_t12.tar.gz"]);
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
        let line = format!("prlimit --as=1073741824 m2t data pack {cut} cut-pack");
        let said = fixture.run(&line, 2);
        assert!(said.contains(&cut) && said.contains("truncated"), "{said}");
    }
}
