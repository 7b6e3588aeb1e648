//! When a folder counts as complete, and what becomes of leftovers.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;

use super::*;
use crate::SILENT;

fn names(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).unwrap();
    let mut names: Vec<_> = entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

fn fill(folder: &Path) -> Result<(), SetUpError> {
    fs::create_dir_all(folder.join("lib")).map_err(SetUpError::writing(folder))
}

#[test]
fn a_folder_is_filled_once_and_an_older_one_replaced() {
    let root = tempfile::tempdir().unwrap();
    let folder = root.path().join(".thing");
    provide(&folder, "1", SILENT, |draft| fill(&draft.join("old"))).unwrap();
    provide(&folder, "2", SILENT, fill).unwrap();
    assert_eq!(names(&folder), ["lib", STAMP]);
    provide::<SetUpError>(&folder, "2", SILENT, |_| panic!("it is complete")).unwrap();
}

#[test]
fn a_failure_leaves_the_older_folder_and_no_half_of_a_new_one() {
    let root = tempfile::tempdir().unwrap();
    let folder = root.path().join(".thing");
    let fail = |draft: &Path| fill(draft).and(Err(SetUpError::NoInstaller));

    provide(&folder, "1", SILENT, fail).unwrap_err();
    assert_eq!(names(root.path()), [".thing.lock"]);

    provide(&folder, "1", SILENT, fill).unwrap();
    provide(&folder, "2", SILENT, fail).unwrap_err();
    assert!(is_complete(&folder, "1"));
}

#[test]
fn what_an_interrupted_set_up_left_is_removed_and_nothing_else() {
    let root = tempfile::tempdir().unwrap();
    let [folder, left, kept] = ["a.b", "a.b.partial/77", "a.partial"].map(|name| root.path().join(name));
    fill(&left).and(fill(&kept)).unwrap();
    std::os::unix::fs::symlink(&kept, &folder).unwrap();
    provide(&folder, "1", SILENT, fill).unwrap();
    assert_eq!(names(root.path()), ["a.b", "a.b.lock", "a.partial"]);
    assert_eq!(names(&kept), ["lib"], "removing follows no link");
}

#[test]
fn the_second_of_two_set_ups_waits_and_fills_nothing() {
    static N_MESSAGES: AtomicUsize = AtomicUsize::new(0);
    let counting = Console {
        say: |_| _ = N_MESSAGES.fetch_add(1, Ordering::SeqCst),
        ..SILENT
    };
    let root = tempfile::tempdir().unwrap();
    let folder = root.path().join("thing");
    let (begun, has_begun) = mpsc::channel();

    std::thread::scope(|scope| {
        let first = scope.spawn(|| {
            provide(&folder, "1", SILENT, |draft| {
                begun.send(()).unwrap();
                while N_MESSAGES.load(Ordering::SeqCst) == 0 {
                    std::thread::yield_now();
                }
                fill(draft)
            })
        });

        has_begun.recv().unwrap();
        provide::<SetUpError>(&folder, "1", counting, |_| panic!("the first fills it")).unwrap();
        first.join().unwrap().unwrap();
    });
    assert_eq!(names(&folder), ["lib", STAMP]);
}
