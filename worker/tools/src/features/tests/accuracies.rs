//! What `m2t knn` counts among duplicates, clips and several folders.

use m2t_common::quality::evaluation::{EvaluationLine, FeatureClassifier};
use m2t_common::recipe::KnnSettings;

use super::*;
use crate::classify::{MaskOptions, measure};

/// Classifies by the nearest neighbour among the pixels.
fn knn(folder: &TempDir, options: &str) -> EvaluationLine {
    let settings = KnnSettings {
        k: 1,
        ..KnnSettings::USUAL
    };
    let options = parse(folder, &format!("@run --side pixels {options}"));
    measure(
        &options,
        FeatureClassifier::Knn(settings),
        &MaskOptions::default(),
    )
    .unwrap()
    .line
}

/// Copies each training photograph to the places that `names` gives for its class and its number within that.
fn copy(folder: &TempDir, names: impl Fn(u64, u64) -> Vec<String>) {
    let index = Index::read(&folder.path().join("photographs/train")).unwrap();
    for image in 0..69 {
        for name in names(image / 23, image % 23) {
            let to = folder.path().join(name + ".jpg");
            fs::create_dir_all(to.parent().unwrap()).unwrap();
            fs::copy(index.locate(Sample(image)), to).unwrap();
        }
    }
}

#[test]
fn copies_of_training_images_are_left_out_or_warned_of() {
    let (folder, _) = stage();
    copy(&folder, |class, number| match (class, number) {
        (0, 0..9) => vec![
            format!("set/train/0/{number}"),
            format!("set/val/0/other name {number}"),
        ],
        (0, 9) => vec!["set/train/0/twice".into(), "set/train/1/twice".into()],
        (_, 0..19) => vec![format!("set/train/{class}/{number}")],
        _ => vec![format!("set/val/{class}/{number}")],
    });

    let found = knn(&folder, "--data @set");
    let context = found.context.unwrap();
    assert_eq!(
        [found.n_images, context.n_left_out, context.n_also_trained],
        [12, 9, 0]
    );
    assert_eq!(context.largest_class_share, 1.0 / 3.0);
    let warnings = found.warnings().concat();
    for text in [
        "leaves out duplicates: 9 of the 21",
        "put 1 image into several classes",
    ] {
        assert!(
            warnings.contains(text) && !warnings.contains("too high"),
            "{warnings}"
        );
    }

    // The copies are all right, and all of one class.
    let found = knn(&folder, "--data @set --keep-duplicates");
    assert_eq!([found.n_images, found.context.unwrap().n_also_trained], [21, 9]);
    assert!(found.context.unwrap().mean_class_top1 < found.top1, "{found:?}");

    // If all are copies, none can be left out.
    let found = knn(&folder, "--data @photographs/train --val @photographs/train");
    let warning = found.warnings().concat();
    assert!(
        warning.contains("69 of the 69 held-out images are copies"),
        "{warning}"
    );
}

#[test]
fn frames_of_a_clip_stay_in_one_fold_or_are_warned_of() {
    let (folder, _) = stage();
    // The classes have nothing to do with the pictures.
    copy(&folder, |kind, number| {
        let clip = format!("{}/{kind}-{number}", number % 4);
        let names = |frame| [format!("clips/{clip}/{frame}"), format!("flat/{clip}-{frame}")];
        (0..4).flat_map(names).collect()
    });

    for (options, is_inflated) in [
        ("@clips", false),
        ("@flat", false),
        ("@clips --keep-duplicates", false),
        ("@flat --keep-duplicates", true),
    ] {
        let found = knn(&folder, &format!("--folds 4 --data {options}"));
        let is_warned = found.is_inflated();
        assert_eq!([is_warned, found.top1 > 0.6], [is_inflated; 2], "{options}");
    }
}

#[test]
fn held_out_images_may_lack_a_class_and_their_clip_is_one_draw() {
    let (folder, _) = stage();
    copy(&folder, |class, number| {
        let [own, mirrored] = [class, 2 - class].map(|class| ["ant", "bee", "cat"][class as usize]);
        let mut names = vec![format!("train/{own}/{number}")];
        if class > 0 {
            names.push(format!("right/{own}/clip/{number}"));
            names.push(format!("half/{mirrored}/clip/{number}"));
        }
        names
    });

    // A class that is numbered wrongly would miss its copies.
    let found = knn(&folder, "--data @train --val @right");
    assert_eq!([found.n_images, found.n_correct], [46, 46]);

    // One of two draws is right.
    let found = knn(&folder, "--data @train --val @half");
    assert!(
        (found.context.unwrap().standard_error - 0.5).abs() < 1e-9,
        "{found:?}"
    );
}

#[test]
fn the_held_out_images_of_several_folders_count_in_any_order() {
    let (folder, _) = stage();
    copy(&folder, |class, number| {
        let place = if number < 9 { "north" } else { "south" };
        let part = if number % 3 == 0 { "val" } else { "train" };
        vec![format!("{place}/{part}/{class}/{number}")]
    });

    let found = knn(&folder, "--data @north --data @south");
    assert_eq!(found.n_images, 24);
    assert_eq!(
        found.n_correct,
        knn(&folder, "--data @south --data @north").n_correct
    );
}

#[test]
fn folds_take_a_test_split_only_if_it_is_named() {
    let (folder, _) = stage();
    copy(&folder, |class, number| {
        let part = if number < 15 { "train" } else { "test" };
        vec![format!("set/{part}/{class}/{number}")]
    });

    for (options, n_images, split) in [
        ("--folds 3", 45, "train"),
        ("--folds 3 --val @set/test", 69, "train + test"),
        ("", 24, "test"),
    ] {
        let found = knn(&folder, format!("--data @set/train {options}").trim());
        assert_eq!(
            (found.n_images, found.split.as_deref()),
            (n_images, Some(split)),
            "{options}"
        );
    }
}
