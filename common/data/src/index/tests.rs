//! Which files are indexed, their order, and the errors for folders that cannot be used.

mod combined;
mod downloads;
mod kept;
mod limits;
mod ordinary;
mod scale;

use std::fs::{self, File};

use super::cache::Key;
use super::*;

impl Cache {
    /// Assumes that the file system's times are exact, so that tests need not wait.
    fn exact(folder: &Path) -> Self {
        let mut cache = Self::at(folder);
        cache.coarsest = std::time::Duration::ZERO;
        cache
    }
}

/// What the training images of a whole folder are cached under.
fn key(folder: &Path) -> Key {
    let request = crate::index::scan::Request {
        takes_masks: false,
        purpose: Purpose::Training,
        spool: None,
        progress: &|_, _| {},
    };
    Key::of(&Location::resolve(folder, &Cache::none()).unwrap()[0], request).unwrap()
}

fn notes(index: &Index) -> String {
    index.notes().iter().map(|note| format!("{note}\n")).collect()
}

/// Creates a folder with these files. The size of a file is its position in the list.
fn folder(files: &[&str]) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    for (length, file) in files.iter().enumerate() {
        let path = dir.path().join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, vec![0; length]).unwrap();
    }
    dir
}

#[test]
fn files_are_sorted_by_class_and_bytes() {
    let dir = folder(&[
        "b/2.JPEG",
        "b/10.jpg",
        "a-b/x.png",
        "a/sub/1.Png",
        "a/sub-1.jpeg",
        "a/.hidden.jpg",
        "a/notes.txt",
        ".cache/1.jpg",
    ]);
    let index = Index::read(dir.path()).unwrap();
    assert_eq!(index.classes().collect::<Vec<_>>(), ["a", "a-b", "b"]);
    let files: Vec<_> = index
        .entries()
        .map(|entry| (entry.path().to_str().unwrap().to_owned(), entry.class, entry.size))
        .collect();
    let expected = [
        ("a/sub-1.jpeg", 0, 4),
        ("a/sub/1.Png", 0, 3),
        ("a-b/x.png", 1, 2),
        ("b/10.jpg", 2, 1),
        ("b/2.JPEG", 2, 0),
    ];
    let expected = expected.map(|(path, class, size)| (path.to_owned(), class, size));
    assert_eq!(files, expected);
    assert!(index.locate(Sample(0)).is_file());
}

#[test]
fn facts_tell_folders_apart() {
    let info = |files: &[&str]| Index::read(folder(files).path()).unwrap().facts();
    let base = info(&["a/1.jpg", "b/2.jpg"]);
    assert_eq!(base.n_samples, 2);
    assert_eq!(
        base,
        info(&["a/1.jpg", "b/2.jpg"]),
        "the folder's own path does not count"
    );
    assert_ne!(
        base.fingerprint,
        info(&["a/2.jpg", "b/2.jpg"]).fingerprint,
        "a name"
    );
    assert_ne!(
        base.fingerprint,
        info(&["b/2.jpg", "a/1.jpg"]).fingerprint,
        "sizes"
    );
    assert_ne!(
        base.fingerprint,
        info(&["a/1.jpg", "c/2.jpg"]).fingerprint,
        "a class"
    );
}

#[test]
fn errors_name_the_place_and_the_cure() {
    let error = |files: &[&str], below: &str| {
        let dir = folder(files);
        let error = Index::read(&dir.path().join(below)).unwrap_err().to_string();
        assert!(error.contains(dir.path().to_str().unwrap()), "{error}");
        error
    };
    assert!(error(&[], "nowhere").contains("does not exist"));
    assert!(error(&["1.pdf"], "1.pdf").contains("is a file"));
    assert!(error(&["1.txt"], "").contains("no class folder and no image"));
    assert!(
        error(&["a/1.heic", "b/1.txt"], "").contains("heic (1), txt (1); leaving out 1 image: HEIC files")
    );
    assert!(error(&["test/a/1.jpg", "val/a/1.jpg"], "").contains("(test, val)"));
}

#[test]
fn images_directly_in_the_folder_have_no_labels() {
    for files in [&["2.png", "1.jpg"][..], &["2.png", "notes/1.txt", "1.jpg"]] {
        let dir = folder(files);
        let index = Index::read(dir.path()).unwrap();
        assert_eq!((index.n_class_folders(), index.has_labels()), (0, false));
        assert!(
            index
                .entries()
                .map(|entry| entry.path())
                .eq(["1.jpg", "2.png"].map(PathBuf::from))
        );
        assert!(index.locate(Sample(0)).is_file());
        index.read_file(Sample(1), &mut Vec::new()).unwrap();
        let listing = dir.path().join("listing.gz");
        fs::write(&listing, crate::index::listing::encode(&index)).unwrap();
        assert_eq!(
            crate::index::listing::read(&listing).unwrap().facts(),
            index.facts()
        );
    }
}

#[test]
fn images_beside_class_folders_are_trained_on_and_have_no_class() {
    let dir = folder(&["a/1.jpg", "b/2.jpg", "3.jpg"]);
    let index = Index::read(dir.path()).unwrap();
    assert!(index.n_samples() == 3 && index.classes().eq(["", "a", "b"]));
    assert!(notes(&index).contains("no class for 1 image, such as 3.jpg"));
    let labelled = index.labelled();
    let without = Index::read(folder(&["a/1.jpg", "b/2.jpg"]).path()).unwrap();
    assert_eq!(labelled.facts(), without.facts());
    assert_eq!(labelled.locate(Sample(1)), dir.path().join("b/2.jpg"));
    assert!(
        !Index::read(folder(&["1.jpg", "edited/2.jpg"]).path())
            .unwrap()
            .has_labels()
    );
}

#[test]
fn what_may_be_held_out_and_is_used_is_told() {
    for (files, warning) in [
        (&["train_1.jpg", "test_1.jpg"][..], "test_1.jpg may be held out"),
        (
            &["a/1.jpg", "b/2.jpg", "meta/test.txt"],
            "meta/test.txt may name held-out images",
        ),
        (
            &["cats/1.jpg", "more test images/2.jpg"],
            "parts of a data set: more test images",
        ),
    ] {
        let notes = notes(&Index::read(folder(files).path()).unwrap());
        assert!(notes.contains(warning), "{notes}");
    }
}

#[test]
fn the_parts_of_a_data_set_are_no_classes() {
    for (files, part) in [
        (&["train/a/1.jpg", "val/a/1.jpg"][..], "train"),
        (&["Train/1.jpg", "TEST/1.jpg", "notes.txt"], "Train"),
        (&["train/a/1.jpg", "val/a/1.jpg", "annotations/1.xml"], "train"),
        (&["bus/1.jpg", "car/1.jpg", "train/1.jpg"], ""),
    ] {
        let dir = folder(files);
        let kept = tempfile::tempdir().unwrap();
        for cache in [
            Cache::none(),
            Cache::exact(kept.path()),
            Cache::exact(kept.path()),
        ] {
            let index = Index::open(dir.path(), &cache).unwrap();
            assert_eq!(index.root(), dir.path().join(part), "{files:?}");
            let notes = notes(&index);
            assert_eq!(
                notes.contains("the parts of a data set"),
                !part.is_empty(),
                "{notes}"
            );
        }
    }
}

#[test]
fn the_outputs_of_runs_are_no_class() {
    for plain in [&["a/1.jpg", "b/2.jpg"][..], &["1.jpg", "2.jpg"]] {
        let outputs = ["outputs/run/.probe", "outputs/run/report/1.png"];
        let dir = folder(&[plain, &outputs].concat());
        let index = Index::read(dir.path()).unwrap();
        assert_eq!(index.facts(), Index::read(folder(plain).path()).unwrap().facts());
    }
}

#[test]
fn folders_of_systems_are_left_out_wherever_they_are() {
    let plain = ["a/1.jpg", "a/below/2.jpg", "b/3.jpg"];
    let others = [
        "@eaDir/a/1.jpg",
        "a/@eaDir/1.jpg/thumb.jpg",
        "__MACOSX/a/1.jpg",
        "lost+found/1.jpg",
        "$RECYCLE.BIN/1.jpg",
        ".thumbnails/1.jpg",
        "a/scan.dcm",
        "a/more.DCM",
        "annotations/1.xml",
    ];
    let dir = folder(&[&plain[..], &others].concat());
    let kept = tempfile::tempdir().unwrap();
    for _ in 0..2 {
        let index = Index::open(dir.path(), &Cache::exact(kept.path())).unwrap();
        assert_eq!(index.facts(), Index::read(folder(&plain).path()).unwrap().facts());
        let notes = notes(&index);
        for expected in [
            "@eaDir (2)",
            "__MACOSX",
            ".thumbnails",
            "dcm (2)",
            "leaving out 2 images: DICOM",
            "not classes: annotations",
        ] {
            assert!(notes.contains(expected), "{expected}: {notes}");
        }
    }
}

/// If the fingerprint of unchanged data changed, every existing run would refuse its data.
#[test]
fn a_fingerprint_is_what_it_always_was() {
    let dir = folder(&["none.txt", "b/.hidden", "b/10.jpg", "a/sub/1.Png", "a/sub-1.jpeg"]);
    let info = Index::read(dir.path()).unwrap().facts();
    let expected = "ee501652d83550502f23224a47744446d75d78a1f3f8884a7ce934da667e0e51";
    assert_eq!((info.n_samples, info.fingerprint.as_str()), (3, expected));
}

#[test]
fn a_file_of_another_size_is_an_error_that_says_so() {
    let dir = folder(&["a/0.jpg", "a/1.jpg", "a/2.jpg"]);
    let index = Index::read(dir.path()).unwrap();
    let mut bytes = vec![9];
    index.read_file(Sample(2), &mut bytes).unwrap();
    assert_eq!(bytes, [0, 0]);
    for (now, found) in [(&b"longer"[..], 6), (b"", 0)] {
        fs::write(dir.path().join("a/2.jpg"), now).unwrap();
        let error = index.read_file(Sample(2), &mut bytes).unwrap_err();
        let changed = error.get_ref().unwrap().downcast_ref::<ChangedSize>();
        assert_eq!(changed, Some(&ChangedSize { indexed: 2, found }), "{error}");
    }
    fs::remove_file(dir.path().join("a/2.jpg")).unwrap();
    let error = index.read_file(Sample(2), &mut bytes).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::NotFound);
}

#[test]
fn some_samples_are_numbered_anew() {
    let dir = folder(&["a/0.jpg", "a/1.jpg", "b/2.jpg", "b/3.jpg"]);
    let picked = Index::read(dir.path())
        .unwrap()
        .pick([3, 0].map(Sample).into_iter());
    assert_eq!(picked.n_samples(), 2);
    let again = picked.pick([1, 1, 0].map(Sample).into_iter());
    let sizes: Vec<_> = again.entries().map(|entry| (entry.class, entry.size)).collect();
    assert_eq!(sizes, [(0, 0), (0, 0), (1, 3)]);
    let mut bytes = Vec::new();
    again.read_file(Sample(2), &mut bytes).unwrap();
    assert_eq!(bytes, [0; 3]);
}

#[cfg(unix)]
#[test]
fn links_are_followed_and_broken_ones_named() {
    let dir = folder(&["a/1.jpg"]);
    let elsewhere = folder(&["1.jpg"]);
    std::os::unix::fs::symlink(elsewhere.path(), dir.path().join("b")).unwrap();
    let index = Index::read(dir.path()).unwrap();
    assert_eq!(index.classes().collect::<Vec<_>>(), ["a", "b"]);
    for (target, link) in [
        ("nowhere", "a/2.jpg"),
        ("3.jpg", "a/3.jpg"),
        ("..", "a/circle"),
        (".", "c"),
        ("nowhere", "d"),
    ] {
        std::os::unix::fs::symlink(target, dir.path().join(link)).unwrap();
    }
    let index = Index::read(dir.path()).unwrap();
    assert_eq!(index.n_samples(), 2);
    let broken = ["a/2.jpg", "a/3.jpg", "a/circle", "c", "d"];
    assert_eq!(index.left_out().unwrap().links, broken.map(PathBuf::from).into());
    assert!(notes(&index).contains("5 symbolic links"));
}

#[test]
fn many_folders_are_read_in_order_and_their_first_trouble_is_told() {
    let names: Vec<String> = (0..50)
        .map(|class| format!("{class:02}/{}.jpg", class * 7 % 50))
        .collect();
    let dir = folder(&names.iter().map(String::as_str).collect::<Vec<_>>());
    let index = Index::read(dir.path()).unwrap();
    let read: Vec<_> = index
        .entries()
        .map(|entry| (entry.path().to_str().unwrap().to_owned(), entry.class))
        .collect();
    let expected: Vec<_> = names.iter().cloned().zip(0..).collect();
    assert_eq!(read, expected);

    fs::remove_file(dir.path().join(&names[20])).unwrap();
    fs::remove_file(dir.path().join(&names[3])).unwrap();
    let error = Index::read(dir.path()).unwrap_err();
    assert!(
        matches!(&error, IndexError::EmptyClass(path) if path.ends_with("03")),
        "{error}"
    );
}
