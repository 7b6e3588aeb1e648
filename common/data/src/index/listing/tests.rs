//! Listings on disk, damaged listings, and the description of differences.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;

use super::*;

fn listing(classes: &[&str], files: &[(&str, u64)]) -> IndexColumns {
    let class_of = |path: &str| {
        let class = classes
            .iter()
            .position(|class| path.starts_with(&format!("{class}/")));
        class.unwrap()
    };
    let mut draft = IndexDraft::default();
    for (number, class) in classes.iter().enumerate() {
        let listed = draft.classes.entry((*class).to_owned()).or_default();
        for (path, size) in files.iter().filter(|(path, _)| class_of(path) == number) {
            let below = path[class.len() + 1..].into();
            listed.push(DraftFile { below, size: *size });
        }
    }
    draft.finish()
}

fn message(here: &IndexColumns, there: &IndexColumns) -> String {
    difference(here, there).unwrap()
}

#[test]
fn a_listing_survives_the_disk_with_any_name() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let names = [
        &b"a b.jpg"[..],
        b"new\nline.jpg",
        b"\\x41.jpg",
        b"\xff\xfe.png",
        "\u{e9}\u{85}.jpeg".as_bytes(),
    ];
    for class in ["first class", "second\\", "\u{1f600}"] {
        fs::create_dir_all(data.join(class).join("below")).unwrap();
        for (size, name) in names.into_iter().enumerate() {
            fs::write(data.join(class).join(OsStr::from_bytes(name)), vec![0; size]).unwrap();
        }
        fs::write(data.join(class).join("below/1.png"), "12345").unwrap();
    }
    let index = Index::read(&data).unwrap();
    let to = dir.path().join("data.listing");
    fs::write(&to, encode(&index)).unwrap();

    let back = read(&to).unwrap();
    assert_eq!(back.entries().count(), 18);
    assert!(back.classes().eq(index.classes()));
    assert!(back.entries().eq(index.entries()));
    assert_eq!(back.facts(), index.facts());
    assert_eq!(compare(&index, &to).unwrap(), None);
}

#[test]
fn damaged_listings_are_refused_with_their_place() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("data.listing");
    let refused = |content: &[u8]| {
        fs::write(&path, content).unwrap();
        let error = read(&path).unwrap_err().to_string();
        assert!(error.contains(path.to_str().unwrap()), "{error}");
        error
    };
    let packed = |text: &str| {
        let mut out = GzEncoder::new(Vec::new(), Compression::fast());
        out.write_all(text.as_bytes()).unwrap();
        out.finish().unwrap()
    };
    assert!(refused(b"").contains("not a data listing"));
    assert!(refused(b"class a\n").contains("not a data listing"));
    assert!(refused(&packed("")).contains("not a data listing"));
    assert!(refused(&packed("m2t data listing 3\n")).contains("not a data listing"));
    let whole = packed("m2t data listing 1\nclass a\n1 1.jpg\n2 2.jpg\n");
    assert!(refused(&whole[..whole.len() - 3]).contains("cannot be read"));
    let cases = [
        ("1 1.jpg\n", "line 2 of", "a file precedes the first class"),
        ("class a\nclass a\n", "line 3 of", "class is out of order"),
        ("class \\xff\n", "line 2 of", "the class name is invalid"),
        ("class a\n2 2.jpg\n1 1.jpg\n", "line 4 of", "out of order"),
        ("class a\n1.jpg\n", "line 3 of", "size or path is missing"),
        ("class a\n-1 1.jpg\n", "line 3 of", "size or path is missing"),
        ("class a\n1 \\n.jpg\n", "line 3 of", "size or path is missing"),
    ];
    for (lines, place, what) in cases {
        let error = refused(&packed(&format!("{HEADER}\n{lines}")));
        assert!(error.contains(place) && error.contains(what), "{error}");
    }
    fs::remove_file(&path).unwrap();
    assert!(read(&path).unwrap_err().to_string().contains("cannot be read"));
}

#[test]
fn the_first_difference_is_told_with_how_many_there_are() {
    let base = listing(&["a", "b"], &[("a/1.jpg", 3), ("a/2.jpg", 4), ("b/1.jpg", 5)]);
    assert_eq!(difference(&base, &base), None);

    let shorter = listing(&["a", "b"], &[("a/1.jpg", 3), ("b/1.jpg", 5)]);
    assert_eq!(message(&shorter, &base), "a/2.jpg is missing here");
    assert_eq!(message(&base, &shorter), "a/2.jpg is only here");

    let resized = listing(&["a", "b"], &[("a/1.jpg", 3), ("a/2.jpg", 4), ("b/1.jpg", 6)]);
    assert_eq!(message(&resized, &base), "b/1.jpg has 6 bytes here and 5 there");

    let other = listing(&["a", "b"], &[("a/0.jpg", 3), ("a/2.jpg", 5), ("b/1.jpg", 5)]);
    assert_eq!(
        message(&other, &base),
        "a/0.jpg is only here (files in total: 1 missing here, 1 only here, 1 with another size)"
    );
}

#[test]
fn a_class_that_differs_comes_before_files() {
    let base = listing(&["a", "b"], &[("a/1.jpg", 3), ("b/1.jpg", 5), ("b/2.jpg", 5)]);
    let without = listing(&["a"], &[("a/1.jpg", 4)]);
    assert_eq!(
        message(&without, &base),
        "the class b is missing here (files in total: 2 missing here, 1 with another size)"
    );
    assert!(message(&base, &without).starts_with("the class b is only here"));
    // Only one listing has the second class folder, and that folder is empty.
    let renamed = listing(&["a", "b\n"], &[("a/1.jpg", 3)]);
    let plain = listing(&["a"], &[("a/1.jpg", 3)]);
    assert_eq!(message(&renamed, &plain), "the class b\\x0a is only here");
}
