//! Lines survive a full disk, a cut and damage.

use super::*;

fn number(line: &str) -> Option<Step> {
    line.split(' ').next()?.parse().ok().map(Step)
}

fn lines_of(text: &str) -> (tempfile::TempDir, AppendFile) {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("lines");
    std::fs::write(&path, text).unwrap();
    let lines = AppendFile::open(&path, number).unwrap();
    (folder, lines)
}

fn text(lines: &AppendFile) -> String {
    std::fs::read_to_string(&lines.path).unwrap()
}

#[test]
fn what_a_full_disk_does_not_take_is_kept_and_written_when_there_is_room() {
    let (_folder, mut lines) = lines_of("1\n");
    let file = std::mem::replace(
        &mut lines.file,
        File::options().write(true).open("/dev/full").unwrap(),
    );
    lines.add("2\n");
    lines.add("3\n");
    let problem = lines.write().unwrap_err().to_string();
    assert!(
        problem.contains("lines: No space left on device") && problem.contains("make room"),
        "{problem}"
    );
    assert_eq!((lines.n_waiting(), lines.n_lost), (2, 0));
    lines.file = file;
    lines.add("4\n");
    lines.write().unwrap();
    assert_eq!((text(&lines).as_str(), lines.n_waiting()), ("1\n2\n3\n4\n", 0));
}

#[test]
fn a_line_that_was_written_in_part_is_written_again() {
    let (_folder, mut lines) = lines_of("1\n");
    lines.file.write_at(b"2 ha", lines.end).unwrap();
    lines.add("2 half\n");
    lines.write().unwrap();
    assert_eq!(text(&lines), "1\n2 half\n");
}

#[test]
fn lines_that_change_on_the_disk_are_mended_also_after_a_cut() {
    let (_folder, mut lines) = lines_of("1\n");
    lines.add("2 a\n3 b\n");
    lines.write().unwrap();
    lines.truncate_after(Step(2));
    lines.add("3 c\n");
    lines.write().unwrap();
    lines.file.write_at(b"x", 4).unwrap();
    lines.mend().unwrap();
    assert_eq!(text(&lines), "1\n2 a\n3 c\n");
    lines.file.set_len(3).unwrap();
    lines.mend().unwrap();
    assert_eq!(text(&lines), "1\n2 a\n3 c\n");
}

#[test]
fn memory_takes_a_day_of_lines_and_counts_the_rest() {
    let (_folder, mut lines) = lines_of("");
    let long = format!("1 {}\n", "x".repeat(MAX_UNWRITTEN_BYTES / 2));
    lines.add(&long);
    lines.add(&long);
    lines.add("2\n");
    assert_eq!((lines.n_waiting(), lines.n_lost), (2, 1));
}

#[test]
fn a_cut_reaches_what_is_only_kept_and_waits_for_the_disk_as_well() {
    let (folder, mut lines) = lines_of("1\n2\n3\n");
    lines.add("4\n");
    // Nothing can be written beside the file.
    let draft = folder.path().join("lines.new");
    std::fs::create_dir(&draft).unwrap();
    lines.truncate_after(Step(2));
    lines.add("3 again\n");
    assert!(lines.write().is_err());
    assert_eq!(text(&lines), "1\n2\n3\n");
    std::fs::remove_dir(draft).unwrap();
    lines.write().unwrap();
    assert_eq!(text(&lines), "1\n2\n3 again\n");
    lines.add("4\n");
    lines.add("5\n");
    lines.truncate_after(Step(4));
    lines.write().unwrap();
    assert_eq!(text(&lines), "1\n2\n3 again\n4\n");
}

#[test]
fn the_last_line_is_found_in_files_of_any_length() {
    for (text, expected) in [
        ("", None),
        ("1", None),
        ("\n", None),
        ("1\n", Some(Step(1))),
        ("1\n2", Some(Step(1))),
    ] {
        assert_eq!(lines_of(text).1.last_step().unwrap(), expected, "{text:?}");
    }
    // Lines shorter than a block, about as long, and several blocks long, with other text after them.
    for length in [0, 10, BLOCK as usize - 3, 3 * BLOCK as usize] {
        let text: String = (1..=5).map(|i| format!("{i} {}\n", "x".repeat(length))).collect();
        for rest in ["", "6", "\n\nnone\n", &"y".repeat(2 * BLOCK as usize)] {
            let (_folder, lines) = lines_of(&(text.clone() + rest));
            let found = |below| {
                let file = File::open(&lines.path).unwrap();
                let found = last_line(&file, |line| number(line).filter(|step| step.0 < below)).unwrap();
                found.map(|(step, _)| step.0)
            };
            assert_eq!(
                [9, 3, 1].map(found),
                [Some(5), Some(2), None],
                "{length} {rest:.9}"
            );
        }
    }
}

#[test]
fn a_cut_writes_a_file_anew_only_where_it_takes_something_out() {
    use std::os::unix::fs::MetadataExt;
    let (_folder, mut lines) = lines_of("1\n2\n3\n4");
    let file = |lines: &AppendFile| (text(lines), std::fs::metadata(&lines.path).unwrap().ino());
    let (whole, before) = file(&lines);
    assert_eq!(whole, "1\n2\n3\n");
    lines.truncate_after(Step(3));
    lines.write().unwrap();
    assert_eq!(file(&lines), (whole, before));
    lines.truncate_after(Step(2));
    lines.add("5\n");
    lines.write().unwrap();
    let (cut, after) = file(&lines);
    assert_eq!(cut, "1\n2\n5\n");
    assert_ne!(
        before, after,
        "programs that follow the file see that it was replaced"
    );
    lines.truncate_after(Step(0));
    lines.add("6\n");
    lines.write().unwrap();
    assert_eq!(text(&lines), "6\n");
}
