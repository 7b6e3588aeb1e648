//! What the user can say about annotations, and the doubts that ask for it.

use super::*;

impl Set {
    fn open_with(
        &self,
        data: &str,
        val: Option<&str>,
        options: &AnnotationOptions,
    ) -> Result<Annotations, IndexError> {
        let val = val.map(|val| self.path().join(val));
        let rules = ImageRules::default();
        Annotations::open(
            &self.path().join(data),
            val.as_deref(),
            &rules,
            options,
            &Cache::none(),
        )
        .map(Option::unwrap)
    }

    fn naming(&self, paths: &str) -> AnnotationOptions {
        AnnotationOptions {
            paths: paths.split(' ').map(|path| self.path().join(path)).collect(),
            ..AnnotationOptions::default()
        }
    }
}

/// Has a square of 2 × 2 pixels for each of the values.
fn squares(values: &[u8]) -> Vec<u8> {
    let value = |(y, x): (usize, usize)| match values.get(x / 3) {
        Some(value) if x % 3 < 2 && (4..6).contains(&y) => *value,
        _ => 0,
    };
    grey(&(0..12).cartesian_product(0..16).map(value).collect_vec())
}

#[test]
fn named_masks_pair_in_any_layout_and_are_never_trained_on() {
    for (image, file, named, data) in [
        ("imagesTr/case_N_0000.png", "labelsTr/case_N.png", "labelsTr", ""),
        (
            "imagesTr/case_N_0000.png",
            "labelsTr/case_N.png",
            "labelsTr",
            "imagesTr",
        ),
        (
            "images/2N_training.png",
            "1st_manual/2N_manual1.png",
            "1st_manual",
            "",
        ),
        (
            "images/2N_training.png",
            "1st_manual/2N_manual1.png",
            "1st_manual",
            "images",
        ),
        ("bilder/foto_N.png", "umrisse/rand_N.png", "umrisse", ""),
        ("a/N.jpg", "a/N.png", "*.png", ""),
        ("a/N.jpg", "a/N.png", "*.png", "a"),
        ("a/scans/N.png", "a/drawn/N.png", "*/drawn", "a"),
        ("v1/scans/N/a.png", "v1/drawn/N/a.png", "v1/drawn", "v1/scans"),
    ] {
        let nth = |pattern: &str, n: &str| pattern.replace('N', n);
        let images = ["1", "2"].map(|n| nth(image, n)).join(" ");
        let set = Set::of(&images)
            .with(&nth(file, "1"), mask())
            .with(&nth(file, "2"), grey(&scene([2, 1, 0])));
        let options = set.naming(named);

        let found = set.open_with(data, None, &options).unwrap();
        assert_eq!(map(&found, 1, SIZE), scene([2, 1, 0]), "{file}");
        assert_eq!(set.splits(found), [&*images, ""]);

        let cache = Cache::none();
        let index = Opener::new(&cache)
            .without(&options.paths)
            .open(&set.path().join(data));
        assert_eq!(set.paths(&index.unwrap()), images);
    }
}

#[test]
fn a_named_path_chooses_among_folders_and_formats() {
    let set = Set::of("images/1.png")
        .with("masks/first/1.png", grey(&scene([2, 1, 0])))
        .with("masks/second/1.png", mask())
        .with("boxes.json", coco_boxes("1.png"));
    let files = vec![("1.png".to_owned(), mask())];
    let set = set.with("../drawn.zip", zip(&files, ZipKind::Deflated));

    for (named, data) in ["masks/second", "boxes.json", "../drawn.zip"]
        .into_iter()
        .cartesian_product(["", "images"])
    {
        let found = set.open_with(data, None, &set.naming(named)).unwrap();
        assert_eq!(map(&found, 0, SIZE), scene([0, 1, 2]), "{named} {data}");
        assert_eq!(found.only_boxes, named == "boxes.json");
    }

    let set = set.with("other/9.png", mask());
    for (named, cause) in [
        ("missing", "does not exist; correct --annotations"),
        ("other", "fits an image"),
    ] {
        let error = set
            .open_with("", None, &set.naming(named))
            .err()
            .unwrap()
            .to_string();
        assert!(error.contains(named) && error.contains(cause), "{error}");
    }
}

#[test]
fn named_masks_of_one_split_do_not_annotate_namesakes_in_another() {
    let set = Set::of("images/train/1.png images/train/2.png images/val/1.png")
        .with("drawn/train/2.png", mask())
        .with("drawn/val/1.png", grey(&scene([2, 1, 0])));
    for (data, val) in [("", None), ("images/train", Some("images/val"))] {
        let found = set.open_with(data, val, &set.naming("drawn")).unwrap();
        assert!(found.without_image.is_empty());
        assert_eq!(set.splits(found), ["images/train/2.png", "images/val/1.png"]);
    }
}

#[test]
fn an_ignored_class_has_no_pixels() {
    let set = Set::of("images/1.png").with("masks/1.png", mask());
    let ignoring = |name: &str| AnnotationOptions {
        ignore_classes: vec![name.to_owned()],
        ..AnnotationOptions::default()
    };

    let found = set.open_with("", None, &ignoring("1")).unwrap();
    assert_eq!(map(&found, 0, SIZE), scene([0, IGNORE, 2]));
    let error = set
        .open_with("", None, &ignoring("void"))
        .err()
        .unwrap()
        .to_string();
    assert!(
        error.ends_with("no class void; give --ignore-class one of 0, 1, 2"),
        "{error}"
    );
}

#[test]
fn numbers_of_objects_are_doubted_until_the_user_says_so() {
    let of = |masks: [&[u8]; 3]| {
        let set = Set::of("images/0.png images/1.png images/2.png");
        (0..3).fold(set, |set, n| {
            set.with(&format!("masks/{n}.png"), squares(masks[n]))
        })
    };
    let of_classes: [[&[u8]; 3]; 3] = [
        [&[1, 2], &[2, 1], &[1, 2]],
        [&[1], &[2], &[3, 1]],
        [&[1, 1], &[1, 2, 1, 2], &[1, 1]],
    ];
    for classes in of_classes {
        assert!(of(classes).open().doubts.is_empty(), "{classes:?}");
    }

    let set = of([&[1, 2, 3, 255], &[1], &[1, 2]]);
    assert!(set.open().doubts[0].contains("--instance-masks"));

    let options = AnnotationOptions {
        instance_masks: true,
        ..AnnotationOptions::default()
    };
    let found = set.open_with("", None, &options).unwrap();
    assert_eq!(found.classes, ["background", "object"]);
    assert_eq!(
        map(&found, 0, SIZE)[64..75],
        [1, 1, 0, 1, 1, 0, 1, 1, 0, IGNORE, IGNORE]
    );
    assert!(found.doubts.is_empty());
}

#[test]
fn mostly_empty_annotations_are_doubted_until_the_user_skips_them() {
    for (pattern, full, empty) in [
        ("masks/N.png", mask(), squares(&[])),
        ("labels/N.txt", b"0 .5 .5 .5 .5".to_vec(), Vec::new()),
    ] {
        let file = |n: &str| pattern.replace('N', n);
        let set = Set::of("images/1.png images/2.png images/3.png")
            .with(&file("1"), full)
            .with(&file("2"), &empty);
        assert!(set.open().doubts.is_empty());

        let set = set.with(&file("3"), &empty);
        let doubts = set.open().doubts;
        assert!(doubts[0].starts_with("2 of 3") && doubts[0].contains("--skip-empty"));

        let options = AnnotationOptions {
            skip_empty: true,
            ..AnnotationOptions::default()
        };
        let found = set.open_with("", None, &options).unwrap();
        assert!(found.doubts.is_empty());
        assert_eq!(set.splits(found)[0], "images/1.png");
    }
}
