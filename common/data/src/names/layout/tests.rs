//! The rules of the layout, on names alone.

use std::collections::BTreeSet;

use super::*;
use crate::fixtures::archives::Random;

/// Selects among images with these paths.
fn select(paths: &[String], purpose: Purpose) -> Result<Selection, IndexError> {
    let mut outline = Outline::default();
    for path in paths {
        outline.add_images(Path::new(path).parent().unwrap(), 1);
    }
    let location = Location {
        known: None,
        annotations: Vec::new(),
        list: None,
        subsets: Vec::new(),
        is_narrowed: false,
        other_archives: Default::default(),
        files: [].into(),
        labels: Default::default(),
        volume: crate::storage::volume::Volume::default(),
        folder: "set".into(),
        archives: Vec::new(),
        top: "set".into(),
        inner: PathBuf::new(),
    };
    let mut selection = Selection::all_of(&location, purpose);
    selection.narrow(&outline)?;
    Ok(selection)
}

/// Puts an image into each of the folders; `.` is the top.
fn images(folders: &str) -> Vec<String> {
    let image = |(number, folder)| {
        format!("{folder}/{number}.jpg")
            .trim_start_matches("./")
            .to_owned()
    };
    folders.split(' ').enumerate().map(image).collect()
}

fn used(selection: &Selection, paths: &[String]) -> String {
    let used = paths
        .iter()
        .map(Path::new)
        .filter(|path| selection.classify(path).is_some());
    let folders = used.map(|path| path.parent().unwrap().to_str().unwrap());
    folders
        .map(|folder| if folder.is_empty() { "." } else { folder })
        .join(" ")
}

#[test]
fn usual_layouts_are_understood() {
    const ALL: &str = "all";
    for (folders, expected, held_out) in [
        (". . edited", ALL, ""),
        ("bus car train", ALL, ""),
        (". . . train", ALL, ""),
        ("bullet_train test_tube", ALL, ""),
        ("a b c d e train test", ALL, ""),
        ("train/cat train/dog train/test", ALL, ""),
        ("train/a val/a unlabeled", "train/a unlabeled", "val"),
        ("train val test samples", "train", "val"),
        ("images/train images/val docs", "images/train", "images/val"),
        (
            "x/Data/LOC/train/a x/Data/LOC/test x/Data/LOC/val",
            "x/Data/LOC/train/a",
            "x/Data/LOC/val",
        ),
        ("train2017 val2014 val2017 test2017", "train2017", "val2017"),
        (
            "seg_train/seg_train/a seg_test/seg_test/a seg_pred",
            "seg_train/seg_train/a",
            "seg_test",
        ),
        ("train train_masks test", "train", "test"),
        ("train_images test", "train_images", "test"),
        ("train/a holdout/a", "train/a", "holdout"),
        ("photos val", "photos", "val"),
        (". . val", ". .", "val"),
        ("a b c d e val/a val/b", "a b c d e", "val"),
    ] {
        let paths = images(folders);
        let selection = select(&paths, Purpose::Training).unwrap();
        let expected = if expected == ALL { folders } else { expected };
        assert_eq!(used(&selection, &paths), expected);
        assert_eq!(selection.held_out.unwrap_or_default(), *held_out, "{folders}");
    }
}

#[test]
fn unclear_layouts_are_refused_with_the_candidates() {
    for (folders, candidates) in [
        ("train2014 train2017 val2017", "set/train2014, set/train2017"),
        (
            "images/train images/val depth/train depth/val",
            "set/depth, set/images",
        ),
        (
            "2019 2019 2020 work/train work/test",
            "set/2019, set/2020, set/work",
        ),
        ("test/a val/a", "(test, val)"),
    ] {
        let error = select(&images(folders), Purpose::Training)
            .unwrap_err()
            .to_string();
        assert!(error.contains(candidates), "{error}");
    }
}

#[test]
fn an_evaluation_takes_the_held_out_part_of_a_whole_set() {
    let paths = images("x/train/a x/test/a x/val/a");
    assert_eq!(
        used(&select(&paths, Purpose::HeldOut).unwrap(), &paths),
        "x/val/a"
    );
}

fn random_images(random: &mut Random) -> Vec<String> {
    let names = [
        "train",
        "val",
        "test",
        "unlabeled",
        "images",
        "a",
        "b",
        "my_train",
        "my_val",
        "test tube",
    ];
    let n_images = 1 + random.below(9);
    let image = |number| {
        let folders = (0..random.below(4))
            .map(|_| format!("{}/", random.pick(&names)))
            .join("");
        format!("{folders}{number}.jpg")
    };
    (0..n_images).map(image).collect()
}

#[test]
fn random_layouts_drop_nothing_silently_and_never_use_what_they_hold_out() {
    let mut n_with_parts = 0;
    for seed in 0..5000 {
        let mut paths = random_images(&mut Random::new(seed));
        let Ok(selection) = select(&paths, Purpose::Training) else {
            continue;
        };
        let notes = selection.notes.iter().map(Note::text).join("\n");
        let mut names = BTreeSet::new();
        for path in paths.iter().map(Path::new) {
            let place = selection.classify(path);
            assert_eq!(place.is_some(), selection.contains(path), "{paths:?}");
            if let Some(place) = place {
                assert!(names.insert(place), "{paths:?}");
                assert!(
                    selection
                        .held_out
                        .as_ref()
                        .is_none_or(|held_out| !path.starts_with(held_out)),
                    "{paths:?}"
                );
                continue;
            }
            let folder = below("set".as_ref(), path.parent().unwrap());
            let is_named = |folder: &Path| {
                folder.parent() > Some("".as_ref()) && notes.contains(folder.to_str().unwrap())
            };
            let is_counted = notes.contains(&format!("directly in {},", folder.display()));
            assert!(
                is_counted || folder.ancestors().any(is_named),
                "{path:?} of {paths:?}: {notes}"
            );
        }
        assert!(!names.is_empty(), "{paths:?}");
        n_with_parts += u32::from(selection.held_out.is_some());

        paths.reverse();
        assert_eq!(
            select(&paths, Purpose::Training).unwrap(),
            selection,
            "the order does not count"
        );
        let wrapped = paths.iter().map(|path| format!("x/{path}")).collect_vec();
        if paths.iter().all(|path| path.contains('/')) {
            let folder = select(&wrapped, Purpose::Training).unwrap().folder;
            assert_eq!(folder, Path::new("x").join(&selection.folder), "{paths:?}");
        }
    }
    assert!(n_with_parts > 1000, "{n_with_parts}");
}
