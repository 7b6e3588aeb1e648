//! Runs and packs of earlier releases keep their listing.

use m2t_common::recipe::resolve::{RecipeSource, resolve};

use super::*;
use crate::fixtures::archives::put;
use crate::names::layout::LayoutRules;
use crate::tools::pack::unpack::{UnpackError, unpack};
use crate::tools::pack::{Pack, pack_index};

/// The first two sets of rules find equally many images here, but not the same.
const FILES: [&str; 7] = [
    "a/1.jpg",
    "a/2.webp",
    "a/@eaDir/3.jpg",
    "b/4.png",
    "b/5.tif",
    "6.jpg",
    "b/more.zip",
];
const OF_FIRST_RULES: &str = "17a6e03f73f4ddbb3ce8bc709a0bdbab9e0567bf3727b2dcff30c3fb07106bd2";
const OF_SECOND_RULES: &str = "5ece44d57ac1ce671ebff88a683475878dc45321a74d35d5f08dbf3c7cce6078";

fn open_for_run(data: &Path, fingerprint: &str) -> Index {
    let sets = ["images.listing=1".to_owned()];
    let recipe = resolve(RecipeSource::Preset("8x_v100_100e"), &sets, None).unwrap();
    let bound = DatasetInfo {
        n_samples: 3,
        fingerprint: fingerprint.to_owned(),
    };
    Opener::new(&Cache::none())
        .open_by_recipe(data, &recipe, Some(&bound))
        .unwrap()
}

#[test]
fn a_stored_run_keeps_the_listing_that_it_is_bound_to() {
    let dir = folder(&FILES);
    for fingerprint in [OF_FIRST_RULES, OF_SECOND_RULES] {
        assert_eq!(
            open_for_run(dir.path(), fingerprint).facts().fingerprint,
            fingerprint
        );
    }
}

#[test]
fn a_stored_run_keeps_the_parts_that_it_took_for_classes() {
    let parts = folder(&["train/a/1.jpg", "val/a/1.jpg"]);
    assert_eq!(open_for_run(parts.path(), "").root(), parts.path().join("train"));
    fs::rename(parts.path().join("val"), parts.path().join("test")).unwrap();
    for name in ["val.zip", "train/b/1.jpg"] {
        put(parts.path(), name, b"");
    }
    let held_out = crate::index::held_out::beside(&open_for_run(parts.path(), ""), &Cache::none());
    assert_eq!(held_out.unwrap().root(), parts.path().join("test"));
    let classes = folder(&["train/1.jpg", "val/1.jpg", "unlabeled/1.jpg"]);
    assert!(
        open_for_run(classes.path(), "")
            .classes()
            .eq(["train", "unlabeled", "val"])
    );
}

#[test]
fn a_pack_of_the_first_rules_is_unpacked_whole() {
    let dir = folder(&FILES);
    let room = tempfile::tempdir().unwrap();
    let cache = Cache::none();
    let index = Opener::new(&cache)
        .with_rules(LayoutRules::First)
        .open(dir.path())
        .unwrap();
    let what = Pack {
        from: dir.path().to_owned(),
        to: room.path().join("pack"),
        shard_size: None,
    };
    pack_index(&index, &what, &Default::default(), &|_, _| {}, &|_| Ok(())).unwrap();
    let to = room.path().join("unpacked");
    assert_eq!(unpack(&what.to, &to, &|_, _| {}).unwrap().n_new, 3);
    assert!(to.join("a/@eaDir/3.jpg").is_file());

    let outside = tempfile::tempdir().unwrap();
    fs::remove_dir_all(to.join("b")).unwrap();
    std::os::unix::fs::symlink(outside.path(), to.join("b")).unwrap();
    assert!(matches!(
        unpack(&what.to, &to, &|_, _| {}),
        Err(UnpackError::Link(_))
    ));
    assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 0);
}
