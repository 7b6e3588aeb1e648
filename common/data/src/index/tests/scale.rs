//! A quarter of ImageNet's index: its size, and the memory of the processes that share it.

use std::process::Command;

use super::*;
use crate::base::mapped::map_file;

const N: u64 = 320_292;
const CLASSES: u64 = 250;
/// Environment variable with the path of the cached index, which the test sets for its child processes.
const CHILD: &str = "M2T_TEST_KEPT_INDEX";
/// Limit of the memory that a process may use for itself, in bytes.
const OF_ITS_OWN: u64 = 4 << 20;

/// An index with classes as large, and names as long, as ImageNet's.
fn imagenet() -> IndexDraft {
    let mut draft = IndexDraft::default();
    for class in 0..CLASSES {
        let noun = 1_440_764 + class * 13_001;
        let files = draft.classes.entry(format!("n{noun:08}")).or_default();
        let n = N / CLASSES + u64::from(class < N % CLASSES);
        for file in 0..n {
            let size = 100_000 + file * class % 20_011;
            let below = format!("n{noun:08}_{file:05}.JPEG").into();
            files.push(DraftFile { below, size });
        }
    }
    draft
}

/// Returns the memory of this process in KiB, without that of mapped files.
fn own_memory() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"))
        .unwrap();
    line.trim().trim_end_matches(" kB").parse().unwrap()
}

/// Opens the index and visits every entry, as a trainer does.
fn look_at(kept: &Path) {
    let before = own_memory();
    let bytes = map_file(&File::open(kept).unwrap()).unwrap();
    let columns = IndexColumns::parse(bytes).unwrap();
    let location = Location::resolve(Path::new("."), &Cache::none())
        .unwrap()
        .remove(0);
    let index = Opener::new(&Cache::none()).of_columns(location, columns, IndexOrigin::Kept);
    let length: usize = index.entries().map(|entry| entry.path().as_os_str().len()).sum();
    assert_eq!(length as u64 / N, 30);

    let own = own_memory().saturating_sub(before);
    assert!(own << 10 < OF_ITS_OWN, "{own} KiB");
}

#[test]
fn imagenets_index_is_small_and_shared() {
    if let Some(kept) = std::env::var_os(CHILD) {
        return look_at(kept.as_ref());
    }
    let dir = tempfile::tempdir().unwrap();
    let (data, cache) = (dir.path().to_owned(), Cache::exact(&dir.path().join("kept")));
    let mut draft = imagenet();
    draft.root.clone_from(&data);
    let columns = cache.keep(&key(&data), &draft.finish()).unwrap();
    let kept = cache.file_of(&key(&data)).unwrap();
    let n_bytes = fs::metadata(&kept).unwrap().len();
    assert!((2 * OF_ITS_OWN..52 * N).contains(&n_bytes), "{n_bytes}");
    assert_eq!((columns.n_samples(), columns.classes().len()), (N, 250));
    let last = columns.entry(N - 1);
    assert_eq!((last.class, last.class_name), (249, "n04678013"));

    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args([
        "--exact",
        "index::tests::scale::imagenets_index_is_small_and_shared",
    ]);
    let output = child.env(CHILD, &kept).output().unwrap();
    let said = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success() && said.contains("1 passed"), "{said}");
}

/// All files are in one class, and their sizes are read in parallel. The files are sparse and take no space.
#[test]
fn a_large_class_is_walked_whole_and_in_order() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir_all(dir.path().join("all")).unwrap();
    for file in 0..5_000u64 {
        let opened = File::create(dir.path().join(format!("all/{file:05}.jpg"))).unwrap();
        opened.set_len(file).unwrap();
    }
    let index = Index::read(dir.path()).unwrap();
    assert!(index.entries().map(|entry| entry.size).eq(0..5_000));
}
