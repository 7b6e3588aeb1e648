//! Tests of where held-out images are found.

use m2t_common::recipe::resolve::{RecipeSource, resolve};
use m2t_common::recipe::sampler::Sample;

use super::*;

fn data_set(root: &Path, classes: &[&str]) -> Index {
    for class in classes {
        std::fs::create_dir_all(root.join(class)).unwrap();
        std::fs::write(root.join(class).join("1.jpg"), "").unwrap();
    }
    Index::read(root).unwrap()
}

fn recipe(evaluate_on: &str) -> Recipe {
    let sets = [
        "run.evaluate=full".to_owned(),
        format!("run.evaluate_on={evaluate_on:?}"),
    ];
    resolve(RecipeSource::Preset("8x_v100_100e"), &sets, None).unwrap()
}

#[test]
fn held_out_images_lie_beside_the_data_under_their_usual_names() {
    for (train, held_out, evaluate_on) in [
        ("train", "val", DEFAULT),
        ("train", "validation", DEFAULT),
        ("train", "test", DEFAULT),
        ("imagenet_train", "imagenet_val", DEFAULT),
        ("my_training", "my_validation", DEFAULT),
        ("imagenet_train", "val", DEFAULT),
        ("photographs", "test", DEFAULT),
        ("train", "held", "../held"),
        ("train", "deep/er", "../deep/er"),
    ] {
        let place = tempfile::tempdir().unwrap();
        let train = data_set(&place.path().join(train), &["a", "b"]);
        let found = |evaluate_on: &str| of_run(&recipe(evaluate_on), &train, &Cache::none());
        assert!(matches!(found(evaluate_on), Err(HeldOutError::Missing(_))));
        data_set(&place.path().join(held_out), &["a", "b"]);
        let index = found(evaluate_on).unwrap().expect("the images have labels");
        assert_eq!(index.root(), place.path().join(held_out));
        assert!(matches!(found("../other"), Err(HeldOutError::Missing(_))));
    }
    assert_eq!(relative_to(Path::new("a/b"), Path::new("/")), Path::new("/"));
}

#[test]
fn images_without_labels_are_pretrained_on_without_evaluations() {
    let place = tempfile::tempdir().unwrap();
    let train = data_set(&place.path().join("train"), &["all"]);
    assert!(
        of_run(&recipe(DEFAULT), &train, &Cache::none())
            .unwrap()
            .is_none()
    );
    let sets = ["linear.classes=2".to_owned(), "linear.digest=\"x\"".to_owned()];
    let linear = resolve(RecipeSource::Preset("linear_byol"), &sets, None).unwrap();
    let refused = of_run(&linear, &train, &Cache::none()).unwrap_err();
    assert!(matches!(refused, HeldOutError::NoLabels(_)), "{refused}");
}

#[test]
fn a_grid_of_heads_chooses_on_the_validation_split_and_never_on_a_test_split() {
    let sets = [
        "linear.classes=2",
        "linear.digest='x'",
        "run.evaluate_on='../other'",
    ]
    .map(str::to_owned);
    let grid = resolve(RecipeSource::Preset("linear_grid"), &sets, None).unwrap();

    for (split, chooses) in [("val", true), ("test", false)] {
        let place = tempfile::tempdir().unwrap();
        let train = data_set(&place.path().join("train"), &["a", "b"]);
        data_set(&place.path().join(split), &["a", "b"]);
        std::fs::create_dir_all(place.path().join("other/a")).unwrap();
        std::fs::write(place.path().join("other/a/2.jpg"), "").unwrap();
        data_set(&place.path().join("other"), &["a", "b"]);

        let found = validation(&grid, &train, &Cache::none()).unwrap();
        let expected = chooses.then(|| place.path().join(split));
        assert_eq!(found.map(|index| index.root().to_owned()), expected);
    }
}

#[test]
fn few_labels_judge_only_a_pretraining_that_cross_validates_without_classes() {
    let place = tempfile::tempdir().unwrap();
    let classes = data_set(&place.path().join("classes"), &["a", "b"]);
    let mixed = data_set(&place.path().join("mixed"), &["a", "b", "unlabelled"]);
    for (train, evaluate_on, folds, expected) in [
        (&classes, DEFAULT, 5, Judges::Apart),
        (&classes, ".", 5, Judges::Within),
        (&mixed, DEFAULT, 0, Judges::Apart),
        (&mixed, DEFAULT, 5, Judges::FewApart),
        (&mixed, ".", 5, Judges::FewWithin),
    ] {
        let mut recipe = recipe(evaluate_on);
        recipe.run.folds = folds;
        assert_eq!(Judges::of(&recipe, train), expected);
    }

    let sets = ["linear.classes=2", "linear.digest=\"x\""].map(str::to_owned);
    let mut linear = resolve(RecipeSource::Preset("linear_byol"), &sets, None).unwrap();
    linear.run.folds = 5;
    assert_eq!(Judges::of(&linear, &mixed), Judges::Apart);
}

fn write_list(file: &Path, lines: &[&str]) {
    std::fs::create_dir_all(file.parent().unwrap()).unwrap();
    std::fs::write(file, lines.join("\n")).unwrap();
}

fn paths_of(index: &Index) -> Vec<PathBuf> {
    Vec::from_iter((0..index.n_samples()).map(|sample| index.locate(Sample(sample))))
}

#[test]
fn a_list_prefers_its_list_to_a_folder_unless_the_run_began_with_the_folder() {
    let place = tempfile::tempdir().unwrap();
    let at = |name: &str| place.path().join(name);
    data_set(&at("train"), &["a", "b", "a/more", "b/more"]);
    data_set(&at("val"), &["a", "b"]);
    write_list(&at("train.txt"), &["train/a/1.jpg", "train/b/1.jpg"]);
    let train = Index::read(&at("train.txt")).unwrap();
    let recipe = recipe(DEFAULT);
    let found = |train: &Index| of_run(&recipe, train, &Cache::none()).unwrap().unwrap();

    let listed = ["train/a/more/1.jpg", "train/b/more/1.jpg"];
    write_list(&at("test.txt"), &listed);
    let folder = found(&train);
    assert_eq!(folder.root(), at("val"));

    write_list(&at("val.txt"), &listed);
    assert_eq!(paths_of(&found(&train)), listed.map(at));

    let name = run_lists::held_out_inventory_name(&train.facts(), &recipe);
    std::fs::write(at(&name), run_lists::inventory(&folder, &train)).unwrap();
    assert_eq!(found(&train.with_lists(place.path())).root(), at("val"));
}

#[test]
fn the_paths_of_a_list_may_start_at_its_split_or_above_its_folder() {
    for (folder, train_prefix, val_prefix) in [("meta", "", ""), ("", "", ""), ("meta", "train/", "val/")] {
        let place = tempfile::tempdir().unwrap();
        let at = |name: &str| place.path().join(name);
        data_set(&at("train"), &["a", "b"]);
        data_set(&at("val"), &[""]);
        std::fs::write(at("val/2.jpg"), "").unwrap();
        let lists = at(folder);
        let train = [
            format!("{train_prefix}a/1.jpg 0"),
            format!("{train_prefix}b/1.jpg 1"),
        ];
        write_list(&lists.join("train.txt"), &[&train[0], &train[1]]);
        let val = [format!("{val_prefix}1.jpg 1"), format!("{val_prefix}2.jpg 0")];
        write_list(&lists.join("val.txt"), &[&val[0], &val[1]]);

        let train = Index::read(&lists.join("train.txt")).unwrap();
        let val = of_run(&recipe(DEFAULT), &train, &Cache::none()).unwrap().unwrap();
        assert_eq!(paths_of(&train), ["train/a/1.jpg", "train/b/1.jpg"].map(at));
        assert_eq!(paths_of(&val), ["val/2.jpg", "val/1.jpg"].map(at));
    }
}

#[test]
fn named_images_that_share_no_class_are_cross_validated() {
    let place = tempfile::tempdir().unwrap();
    let crawl = data_set(&place.path().join("train"), &["site_0", "site_1"]);
    let judges = |name: &str, classes: &[&str]| {
        data_set(&place.path().join(name), classes);
        let recipe = recipe(&format!("../{name}"));
        let found = of_run(&recipe, &crawl, &Cache::none()).ok()??;
        Some(Judges::of(&recipe, &crawl).with(&recipe, &crawl, &found))
    };

    assert_eq!(judges("pets", &["cat", "dog"]), Some(Judges::FewApart));
    assert_eq!(judges("same", &["site_0", "site_1"]), Some(Judges::Apart));
    assert_eq!(judges("misspelt", &["site_0", "site1"]), None);
    assert_eq!(judges("val", &["cat", "dog"]), None);
}

#[test]
fn a_class_that_one_folder_lacks_is_named() {
    let place = tempfile::tempdir().unwrap();
    let folder = |name: &str, classes: &[&str]| data_set(&place.path().join(name), classes);
    let train = folder("train", &["cat", "dog"]);
    for (held_out, expected) in [
        (folder("less", &["cat"]), "the class dog has a folder in"),
        (folder("other", &["cat", "emu"]), "the class emu has a folder in"),
        (
            folder("more", &["cat", "dog", "emu"]),
            "the class emu has a folder in",
        ),
    ] {
        let error = Matching::new(&train, &held_out)
            .checked()
            .unwrap_err()
            .to_string();
        assert!(error.contains(expected), "{error}");
    }

    let all = folder("all", &["ant", "cat", "dog"]);
    let some = folder("some", &["cat", "dog"]);
    let numbered = Matching::new(&all, &some).renumbered().unwrap();
    assert!(
        numbered
            .entries()
            .map(|entry| entry.path())
            .eq(some.entries().map(|entry| entry.path()))
    );
    assert!(
        numbered
            .entries()
            .all(|entry| all.classes().nth(entry.class as usize) == Some(entry.class_name))
    );
}
