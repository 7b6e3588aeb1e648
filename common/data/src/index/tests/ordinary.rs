//! Untidy but complete data, which no refusal may meet, beside the faults that resemble it.

use std::os::unix::fs::symlink;

use m2t_bucket::data_paths::join;
use m2t_pictures::decode::DecodeRules;

use super::*;
use crate::fixtures::archives::{named, put, tar};
use crate::fixtures::png;
use crate::index::held_out;

/// Creates archives with one image each.
fn archives(names: &str) -> tempfile::TempDir {
    let top = tempfile::tempdir().unwrap();
    for (number, name) in names.split(' ').enumerate() {
        put(
            top.path(),
            &format!("{name}.tar"),
            &tar(&named(&[&format!("{number}.jpg")])),
        );
    }
    top
}

#[test]
fn a_gap_among_shards_is_refused_unless_their_numbers_count_something_else() {
    for (names, n_images) in [
        ("train-0000 train-0001 train-0004 train-0005", None),
        ("train-001 train-003 train-004 val-001 val-002", None),
        ("part1 part2 part4", None),
        ("train-0001 train-0002 train-0003", Some(3)),
        ("photos_2018 photos_2019 photos_2022", Some(3)),
        ("part-0 part-1000 part-2000", Some(3)),
        ("0 1 4 5", Some(4)),
        ("class_0 class_1 class_4", Some(3)),
        ("train/s-000 train/s-001 train/s-003 val/s-002", Some(3)),
        ("train-0000 train-0001 val-0002 train-0003", Some(3)),
    ] {
        match Index::read(archives(names).path()) {
            Ok(index) => assert_eq!(Some(index.n_samples()), n_images, "{names}"),
            Err(error) => assert!(
                n_images.is_none() && error.to_string().contains("is missing among"),
                "{names}: {error}"
            ),
        }
    }

    let listed = archives("s-000 s-001 s-003");
    assert_eq!(
        Index::read(&listed.path().join("s-{000,001,003}.tar"))
            .unwrap()
            .n_samples(),
        3
    );
    let info =
        br#"{"splits": {"train": {"filenames": ["s-000.tar", "s-001.tar", "s-003.tar"], "num_samples": 2}}}"#;
    put(listed.path(), "_info.json", info);
    assert_eq!(Index::read(listed.path()).unwrap().n_samples(), 3);
}

#[test]
fn shards_count_over_all_paths() {
    let info = r#"{"splits": {"train": {"filenames": "s-{000..003}.tar", "num_samples": 4}}}"#;
    for (shard, beside) in [
        ("s-00N-of-004", ("README", "")),
        ("s-00N", ("README", "")),
        ("s-00N", ("_info.json", info)),
        ("s-00N", ("nshards.txt", "4")),
    ] {
        let names = ["one/0", "one/1", "two/2", "one/3", "other/1"];
        let top = archives(
            &names
                .map(|name| name.replace('/', "/s-00") + &shard[5..])
                .join(" "),
        );
        let [one, two, other] = ["one", "two", "other"].map(|name| top.path().join(name));
        put(&one, beside.0, beside.1.as_bytes());

        let cache = Cache::exact(&top.path().join("cache"));
        let open = |paths: &[PathBuf]| Index::open(&join(paths), &cache);
        assert_eq!(open(&[one.clone(), two]).unwrap().n_samples(), 4);
        for lacking in [&[one.clone()][..], &[one.clone(), other]] {
            assert!(
                matches!(open(lacking), Err(IndexError::MissingShards(_))),
                "{shard} {beside:?}"
            );
        }
    }
}

#[test]
fn held_out_shards_may_lie_on_two_disks_too() {
    let top = tempfile::tempdir().unwrap();
    for (disk, split) in itertools::iproduct!(0..2, ["train", "val"]) {
        let images = named(&[&format!("a/{disk}.jpg"), &format!("b/{disk}.jpg")]);
        put(
            top.path(),
            &format!("disk{disk}/{split}-{disk}-of-2.tar"),
            &tar(&images),
        );
    }
    let train = Index::read(&join(&["disk0", "disk1"].map(|disk| top.path().join(disk)))).unwrap();
    let val = held_out::beside(&train, &Cache::none()).unwrap();
    assert_eq!([train.n_samples(), val.n_samples()], [4, 4]);
}

#[test]
fn broken_links_that_stand_for_no_images_refuse_nothing() {
    for (links, target) in [
        ("wandb-latest latest-run best logs checkpoints", "/nowhere/run"),
        ("weights model teacher", "/nowhere/model.pth"),
        ("here self again", "."),
        ("backup.zip code.tar.gz", "/nowhere/archive"),
    ] {
        let files = Vec::from_iter((0..10).map(|n| format!("{}/{n}.jpg", n % 2)));
        let top = folder(&Vec::from_iter(files.iter().map(String::as_str)));
        for link in links.split(' ') {
            symlink(target, top.path().join(link)).unwrap();
        }
        assert_eq!(Index::read(top.path()).unwrap().n_samples(), 10, "{links}");
    }
}

#[test]
fn the_name_of_a_class_may_have_several_numbers() {
    let top = folder(&["1.jpg", "2.jpg"]);
    for gap in [" ", "\t", ","] {
        let text = format!("1.jpg{gap}Audi 100 Sedan 1994\n2.jpg{gap}BMW 3 Series 2012");
        let index = Index::read(&put(top.path(), "cars.txt", text.as_bytes())).unwrap();
        assert!(index.classes().eq(["Audi 100 Sedan 1994", "BMW 3 Series 2012"]));
    }
}

#[test]
fn sketches_beside_their_photographs_are_no_masks() {
    let outline: fn(u32, u32) -> u8 = |x, y| {
        if x.abs_diff(32) + y.abs_diff(32) == 20 {
            0
        } else {
            255
        }
    };
    let area: fn(u32, u32) -> u8 = |x, y| {
        if x.abs_diff(32) + y.abs_diff(32) < 20 {
            0
        } else {
            255
        }
    };
    let vessel: fn(u32, u32) -> u8 = |x, y| if x == y { 255 } else { 0 };
    let texture: fn(u32, u32) -> u8 = |x, y| ((x * 37 + y * 101) % 251) as u8;
    for (shade, n_masks) in [(outline, 0), (area, 6), (vessel, 6)] {
        let top = tempfile::tempdir().unwrap();
        for (number, (name, shade)) in itertools::iproduct!(0..6, [("photo", texture), ("other", shade)]) {
            let pixels = Vec::from_iter((0..64 * 64).map(|n| shade(n % 64, n / 64)));
            let file = png(
                (64, 64),
                ::png::ColorType::Grayscale,
                ::png::BitDepth::Eight,
                &pixels,
            );
            put(top.path(), &format!("{name}/{number}.png"), &file);
        }
        let index = Index::read(top.path()).unwrap();
        let masks = crate::tools::masks::find(&index, DecodeRules::default()).unwrap();
        assert_eq!((index.n_samples(), masks.len()), (12, n_masks));
    }
}
