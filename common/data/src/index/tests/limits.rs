//! Counts that the data states, and inputs that would grow beyond all bounds.

use std::os::unix::fs::symlink;

use super::*;
use crate::fixtures::archives::{ZipKind, named, put, tar, zip};
use crate::index::run_lists::{self, BoundData};

fn refusal(data: &Path) -> String {
    Index::read(data).unwrap_err().to_string()
}

fn n_images(data: &Path) -> u64 {
    Index::read(data).unwrap().n_samples()
}

#[test]
fn a_cut_description_of_shards_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    put(dir.path(), "s-000.tar", &tar(&named(&["0.jpg"])));
    put(dir.path(), "_info.json", br#"{"splits": {"train": {"filen"#);
    assert!(refusal(dir.path()).contains("_info.json is damaged"));
}

#[test]
fn missing_shards_are_refused_unless_they_are_named_or_the_run_has_begun() {
    let listed = r#"{"splits": {"train": {"filenames": ["s-000.tar", "s-001.tar", "s-002.tar"]}, "val": {"filenames": ["v.tar"]}}}"#;
    let as_pattern = r#"{"splits": {"train": {"filenames": "s-{000..002}.tar"}}}"#;
    for (shard, beside, words) in [
        ("s-00N-of-003.tar", ("README", ""), "only 2 of the 3"),
        ("s-00N.tar", ("_info.json", listed), "lists s-002.tar"),
        ("s-00N.tar", ("_info.json", as_pattern), "lists s-002.tar"),
        ("N.tar", ("nshards.txt", "3\n"), "only 2 of the 3"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path();
        put(data, beside.0, beside.1.as_bytes());
        let shards =
            ["0", "1", "2"].map(|n| put(data, &shard.replace('N', n), &tar(&named(&[&format!("{n}.jpg")]))));
        assert_eq!(n_images(data), 3);

        fs::remove_file(&shards[2]).unwrap();
        assert!(refusal(data).contains(words), "{}", refusal(data));
        assert_eq!(n_images(&shards[0]), 1);
        assert_eq!(n_images(&data.join(shard.replace('N', "{0..1}"))), 2);
        if shard.starts_with("s-") {
            assert!(refusal(&data.join("s")).contains(words));
        }

        let cache = Cache::none();
        let begun = Opener::new(&cache).unfiltered().open(data).unwrap();
        let info = &begun.facts();
        let lists = tempfile::tempdir().unwrap();
        put(
            lists.path(),
            &run_lists::listing_name(info),
            &listing::encode(&begun),
        );
        let bound = BoundData {
            info,
            lists: lists.path(),
        };
        let recipe = m2t_common::recipe::load("demo", &[], None, |_| unreachable!())
            .unwrap()
            .recipe;
        let resumed = Opener::new(&cache).open_for_run(data, &recipe, Some(bound));
        assert_eq!(resumed.unwrap().facts(), *info);
    }
}

#[test]
fn shards_must_have_the_images_that_are_stated() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path();
    let first = put(data, "s-000.tar", &tar(&named(&["0.jpg", "1.jpg"])));
    put(data, "s-001.tar", &tar(&named(&["2.jpg"])));
    let state = |n: u64| {
        let train = serde_json::json!({"filenames": "s-{000..001}.tar", "num_samples": n});
        let info = serde_json::json!({"splits": {"train": train}});
        put(data, "_info.json", info.to_string().as_bytes());
    };

    state(3);
    assert_eq!(n_images(data), 3);
    state(4);
    assert!(refusal(data).contains("3 of the 4 images"), "{}", refusal(data));
    assert_eq!(n_images(&first), 2);
}

#[test]
fn broken_links_are_refused_if_they_stand_for_a_part_of_the_data() {
    for (n_files, links, is_refused) in [
        (10, "a/x.jpg a/y.jpg a/notes.txt latest best", false),
        (300, "a/x.jpg a/y.jpg a/z.jpg", false),
        (10, "a/x.jpg a/y.jpg a/z.jpg", true),
        (300, "b c d", true),
        (1, "b.tar", true),
    ] {
        let files = Vec::from_iter((0..n_files).map(|n| format!("a/{n}.jpg")));
        let dir = folder(&Vec::from_iter(files.iter().map(String::as_str)));
        for link in links.split(' ') {
            symlink("nowhere", dir.path().join(link)).unwrap();
        }
        let read = Index::read(dir.path());
        assert_eq!(
            matches!(read, Err(IndexError::BrokenLinks(_))),
            is_refused,
            "{links}"
        );
        assert_eq!(read.is_err(), is_refused, "{links}");
    }
}

#[test]
fn an_image_beyond_the_limit_is_refused_unread() {
    let dir = folder(&["a/1.jpg"]);
    let large = File::create(dir.path().join("a/slide.tif")).unwrap();
    large.set_len(1 << 30).unwrap();
    assert_eq!(n_images(dir.path()), 2);
    large.set_len((1 << 30) + 1).unwrap();
    assert!(refusal(dir.path()).contains("slide.tif is larger than the limit"));
}

#[test]
fn links_between_folders_add_no_images() {
    let linked = |n: usize| {
        let files = Vec::from_iter((0..n).map(|class| format!("{class}/1.jpg")));
        let dir = folder(&Vec::from_iter(files.iter().map(String::as_str)));
        for (from, to) in (0..n * n)
            .map(|pair| (pair / n, pair % n))
            .filter(|(from, to)| from != to)
        {
            symlink(format!("../{to}"), dir.path().join(format!("{from}/see{to}"))).unwrap();
        }
        dir
    };
    assert_eq!(n_images(linked(3).path()), 3);
    assert!(refusal(linked(8).path()).contains("limit of 64"));

    let dir = folder(&["all/a/1.jpg", "all/b/2.jpg", "train/c/3.jpg"]);
    symlink("../all/a", dir.path().join("train/a")).unwrap();
    assert_eq!(n_images(&dir.path().join("train")), 2);
}

#[test]
fn the_ratio_of_compression_holds_for_all_members_together() {
    let dir = tempfile::tempdir().unwrap();
    let blank = |n| Vec::from_iter((0..n).map(|image| (format!("{image}.ppm"), vec![0; 6 << 20])));
    let archive = |n| put(dir.path(), "set.zip", &zip(&blank(n), ZipKind::Deflated));
    assert_eq!(n_images(&archive(2)), 2);
    assert!(refusal(&archive(3)).contains("limit of 200 times"));
}

#[test]
fn a_list_has_one_image_and_one_class_on_each_line() {
    let dir = folder(&["cat/1.jpg", "cat/2.jpg"]);
    let list = |[one, other]: [&str; 2]| {
        put(
            dir.path(),
            "list.txt",
            format!("cat/1.jpg{one}\ncat/2.jpg{other}").as_bytes(),
        )
    };
    for rests in [
        ["\tcat\tweb", "\tcat\tcamera"],
        [",cat,web", ",cat,web"],
        [" 3 web", " 3 camera"],
        [" cat web", " cat camera"],
        [",\"cat\",\"web\"", ",\"cat\",\"camera\""],
    ] {
        assert!(refusal(&list(rests)).contains("other columns"), "{rests:?}");
    }
    for rests in [
        [" polar bear", " polar fox"],
        ["\ttench, Tinca tinca", "\tfox\t"],
        [",\"tench, Tinca tinca\"", ", fox,"],
        [" 0 tench", " 1 fox"],
    ] {
        assert_eq!(Index::read(&list(rests)).unwrap().n_classes(), 2, "{rests:?}");
    }

    let said = refusal(&list([&" cat/2.jpg".repeat(1_000), ""]));
    assert!(said.contains("limit for a line") && said.len() < 1_000, "{said}");

    let huge = list(["", ""]);
    File::create(&huge).unwrap().set_len(2 << 30).unwrap();
    assert!(refusal(&huge).contains("limit of 1.5 GiB"), "{}", refusal(&huge));
}
