//! Folders of one's own photographs.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use testbed::photographs;

use super::Case;
use crate::fixture::{CommandFixture, listening_on};

/// A fixture with photographs instead of the fake data set.
struct Desk {
    fixture: CommandFixture,
    photographs: Vec<PathBuf>,
}

impl Desk {
    fn new() -> Self {
        let classes = fs::read_dir(photographs()).unwrap();
        let fixture = CommandFixture::new();
        fs::remove_dir_all(fixture.path("data")).unwrap();
        let mut photographs = Vec::new();
        for class in classes.take(3) {
            let entries = fs::read_dir(class.unwrap().path()).unwrap();
            photographs.extend(entries.take(40).map(|entry| entry.unwrap().path()));
        }
        Self { fixture, photographs }
    }

    /// Copies the next photographs into `folder`.
    fn put(&mut self, folder: &str, n: usize) {
        let folder = self.fixture.path(folder);
        fs::create_dir_all(&folder).unwrap();
        for (number, photograph) in self.photographs.drain(..n).enumerate() {
            fs::copy(photograph, folder.join(format!("{number}.jpg"))).unwrap();
        }
    }

    fn check(&self, cases: &[Case]) {
        for case in cases {
            case.check(&self.fixture);
        }
    }
}

#[test]
fn photographs_without_classes_are_trained_on_and_what_needs_classes_says_so() {
    let mut desk = Desk::new();
    desk.put("photos", 40);
    desk.check(&[
        Case {
            command: "m2t train -f tiny.toml -d cpu:2 --data photos --experiment-name flat --set run.evaluate=full",
            exit_code: 0,
            says: &["the images have no classes, so the run does not evaluate", "finished at step 8"],
            omits: &["cannot train"],
        },
        Case {
            command: "m2t features outputs/flat --data photos --to features.npy",
            exit_code: 0,
            says: &["features [40, 64]"],
            omits: &[],
        },
        Case {
            command: "m2t export outputs/flat --to encoder.pth",
            exit_code: 0,
            says: &[],
            omits: &[],
        },
        Case {
            command: "m2t data check photos",
            exit_code: 0,
            says: &["40 images without classes", "every image decodes", "augment.mean="],
            omits: &[],
        },
        Case {
            command: "m2t knn outputs/flat --data photos",
            exit_code: 2,
            says: &["photos have no classes", "a folder of its own"],
            omits: &[],
        },
        Case {
            command: "m2t eval outputs/flat --data photos",
            exit_code: 2,
            says: &["photos have no classes", "a folder of its own"],
            omits: &[],
        },
    ]);
}

#[test]
fn the_parent_of_train_and_val_and_folders_of_systems_are_understood() {
    let mut desk = Desk::new();
    desk.put("own/train/a", 20);
    desk.put("own/train/b", 20);
    desk.put("own/val/a", 5);
    desk.put("own/val/b", 5);
    desk.put("own/train/@eaDir/a", 2);
    desk.put("own/train/.thumbnails", 2);
    let fixture = &desk.fixture;
    fs::create_dir(fixture.path("own/train/lost+found")).unwrap();
    let nobody = fs::Permissions::from_mode(0o700);
    fs::set_permissions(fixture.path("own/train/lost+found"), nobody).unwrap();
    fs::write(fixture.path("own/train/a/scan.dcm"), "DICM").unwrap();
    symlink("nowhere", fixture.path("own/train/a/gone.jpg")).unwrap();
    symlink("..", fixture.path("own/train/b/circle")).unwrap();
    desk.check(&[
        Case {
            command: "m2t train -f tiny.toml -d cpu:1 --data own --experiment-name own --set run.evaluate=full",
            exit_code: 0,
            says: &[
                "own holds the parts of a data set; using",
                "@eaDir (1), lost+found (1)",
                ".thumbnails",
                "dcm (1)",
                "2 symbolic links",
                "40 images",
                "finished at step 8",
            ],
            omits: &["cannot train"],
        },
        Case {
            command: "m2t data check own/train",
            exit_code: 1,
            says: &["a/gone.jpg", "b/circle", "scan.dcm"],
            omits: &["every image decodes"],
        },
    ]);
}

#[test]
fn data_that_do_not_suit_are_refused_before_anything_starts() {
    let mut desk = Desk::new();
    for folder in ["hole/a", "alone/a", "alone/b", "few/a"] {
        desk.put(folder, 10);
    }
    for folder in [
        "less/train/a",
        "less/train/b",
        "less/val/a",
        "more/train/a",
        "more/train/b",
    ] {
        desk.put(folder, 10);
    }
    for folder in ["more/val/a", "more/val/b", "more/val/c"] {
        desk.put(folder, 2);
    }
    fs::create_dir_all(desk.fixture.path("hole/b")).unwrap();
    fs::create_dir_all(desk.fixture.path("none")).unwrap();
    desk.put("parts/test/a", 1);
    const NOTHING_RAN: &[&str] = &["experiment ", "listening on", "generation"];
    let refused = |command, says| Case {
        command,
        exit_code: 2,
        says,
        omits: NOTHING_RAN,
    };
    desk.check(&[
        refused("m2t train -f tiny.toml --data hole", &["hole/b holds no .jpg"]),
        refused(
            "m2t train -f tiny.toml --data none",
            &["none holds no class folder and no image"],
        ),
        refused(
            "m2t train -f tiny.toml --data parts",
            &["parts of a data set (test)"],
        ),
        refused("m2t train -f tiny.toml --data few", &["10 images", "16"]),
        refused(
            "m2t train -f tiny.toml --data alone --set run.evaluate=full --set run.evaluate_on=../typo",
            &["no held-out images", "run.evaluate_on"],
        ),
        refused(
            "m2t train -f tiny.toml --data less/train --set run.evaluate=light",
            &["the class b has a folder in", "less/train", "less/val"],
        ),
        refused(
            "m2t train -f tiny.toml --data more/train --set run.evaluate=light",
            &["the class c has a folder in", "more/train", "more/val"],
        ),
    ]);
    assert!(!desk.fixture.path("outputs").exists());
}

#[test]
fn damaged_images_are_left_out_of_evaluations_and_features() {
    let mut desk = Desk::new();
    // The published names of the folders.
    for class in ["a", "b"] {
        desk.put(&format!("data/imagenet_train/{class}"), 20);
        desk.put(&format!("data/imagenet_val/{class}"), 5);
    }
    let damaged = desk.fixture.path("data/imagenet_val/b/3.jpg");
    let whole = fs::read(&damaged).unwrap();
    fs::write(&damaged, &whole[..whole.len() / 2]).unwrap();
    desk.check(&[
        Case {
            command: "m2t train -f tiny.toml -d cpu:1 --experiment-name own --set run.evaluate=full",
            exit_code: 0,
            says: &["imagenet_val/b/3.jpg", "of 9 held-out images"],
            omits: &["could not be evaluated"],
        },
        Case {
            command: "m2t features outputs/own --data data/imagenet_val --to features.safetensors",
            exit_code: 0,
            says: &["features [9, 64]", "left out 1 of 10 images", "b/3.jpg"],
            omits: &[],
        },
    ]);
}

#[test]
fn photographs_that_were_rewritten_in_place_are_trained_on() {
    let mut desk = Desk::new();
    desk.put("photos/a", 40);
    let train = |name: &str| {
        let line = format!("m2t train -f tiny.toml -d cpu:1 --data photos --experiment-name {name}");
        let mut trained = desk.fixture.start(&line);
        trained.expect_exit(0);
        crate::spools::newest(&desk.fixture, &format!("outputs/{name}")).state_digest
    };
    let before = train("before");
    // A cached index is trusted two seconds after the last change of a folder.
    std::thread::sleep(std::time::Duration::from_secs(3));
    assert_eq!(train("cached"), before);
    for entry in fs::read_dir(desk.fixture.path("photos/a")).unwrap() {
        let path = entry.unwrap().path();
        fs::write(&path, [fs::read(&path).unwrap(), vec![0]].concat()).unwrap();
    }
    assert_eq!(train("after"), before, "a further byte changes no pixel");
}

#[test]
fn of_two_machines_the_one_with_other_data_is_refused_by_the_first_file() {
    let mut desk = Desk::new();
    desk.put("here/a", 40);
    copy_all(&desk.fixture.path("here/a"), &desk.fixture.path("there/a"));
    fs::remove_file(desk.fixture.path("there/a/7.jpg")).unwrap();
    let coordinator = desk
        .fixture
        .start("m2t-coordinator --experiment tiny.toml --data here --output out --listen 127.0.0.1:0");
    let address = listening_on(&coordinator);
    let start = |name: &str, data: &str| {
        let line = format!("m2t-worker --coordinator {address} --name {name} --devices cpu:1 --data {data}");
        desk.fixture.start(&line)
    };
    let (_same, mut other) = (start("a", "here"), start("b", "there"));
    other.expect_exit(2);
    let said = other.output();
    assert!(said.contains("a/7.jpg is missing here"), "{said}");
}

fn copy_all(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
    }
}
