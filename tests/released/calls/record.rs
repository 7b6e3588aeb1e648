//! Describes what a call does to a folder, in words that depend on neither the machine nor the time.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::time::SystemTime;

use safetensors::SafeTensors;

use crate::folder::Folder;

/// The stored image that cannot be decoded.
const DAMAGED: &str = "cut.jpg";

/// The inode and the time of the last change of each file.
type Files = BTreeMap<String, (u64, SystemTime)>;
/// By file name, without folders.
type Images = Vec<(String, Vec<u8>)>;

/// Runs the call. Returns its exit code, and a line for each file that it wrote or deleted.
pub(super) fn of(folder: &Folder, call: &str) -> String {
    let read = |name: &str| fs::read(folder.path(name)).unwrap();
    let before = files(folder);
    let images = before
        .keys()
        .filter(|name| name.ends_with(".jpg") || name.ends_with(".png"));
    let images = images.map(|name| (name.rsplit('/').next().unwrap().to_owned(), read(name)));
    let images = Vec::from_iter(BTreeSet::from_iter(images));
    let code = folder.start(call).wait().unwrap();
    let after = files(folder);
    let mut lines = BTreeSet::new();
    for name in after.keys().filter(|name| before.get(*name) != after.get(*name)) {
        let verb = if before.contains_key(name) {
            "changed"
        } else {
            "wrote"
        };
        let content = read(name);
        let mut facts = facts(folder, name, &content, &images);
        facts.extend(form(name, &content));
        lines.insert(format!("{verb} {}: {}", without_chance(name), facts.join("; ")));
    }
    let deleted = before.keys().filter(|name| !after.contains_key(*name));
    lines.extend(deleted.map(|name| format!("deleted {name}")));
    let mut record = format!("exit {code}\n");
    for line in lines {
        writeln!(record, "{}", line.trim_end_matches([':', ' '])).unwrap();
    }
    record
}

/// Leaves out caches, which are no part of the promises.
fn files(folder: &Folder) -> Files {
    let mut names = folder.files(".");
    names.retain(|name| !name.starts_with('.') && !name.contains("/features/"));
    let stamped = |name: String| {
        let about = fs::metadata(folder.path(&name)).unwrap();
        (name, (about.ino(), about.modified().unwrap()))
    };
    names.into_iter().map(stamped).collect()
}

/// What a file gives away to somebody who gets it.
fn facts(folder: &Folder, name: &str, content: &[u8], images: &Images) -> Vec<String> {
    // Weights are large, and hold no text after their header.
    let length = if name.ends_with(".safetensors") {
        1 << 16
    } else {
        usize::MAX
    };
    let text = String::from_utf8_lossy(&content[..content.len().min(length)]);
    let has_picture = |kind: &&str| text.contains(&format!("data:image/{kind};base64,"));
    let names = |is_damaged| {
        images
            .iter()
            .any(|(name, _)| (name == DAMAGED) == is_damaged && text.contains(name))
    };
    let facts = [
        (
            "a copy of an image",
            images.iter().any(|(_, image)| image == content),
        ),
        ("has pictures", ["jpeg", "png", "webp"].iter().any(has_picture)),
        ("names images", names(false)),
        ("names the damaged image", names(true)),
        (
            "has absolute paths",
            text.contains(folder.path("").to_str().unwrap()),
        ),
        (
            "private",
            fs::metadata(folder.path(name)).unwrap().mode() & 0o077 == 0,
        ),
    ];
    let holding = facts.into_iter().filter(|(_, holds)| *holds);
    holding.map(|(fact, _)| fact.to_owned()).collect()
}

/// What a program finds that reads the file. `names` holds the names of its fields.
fn form(name: &str, content: &[u8]) -> Option<String> {
    let text = || String::from_utf8_lossy(content);
    match name.rsplit('.').next()? {
        "safetensors" => {
            let tensors = SafeTensors::deserialize(content).unwrap().tensors();
            let described = tensors
                .iter()
                .map(|(name, view)| format!("{name} {:?} {:?}", view.dtype(), view.shape()));
            let hash = blake3::hash(String::from_iter(BTreeSet::from_iter(described)).as_bytes());
            Some(format!(
                "{} tensors, with names and shapes {:.8}",
                tensors.len(),
                hash.to_hex()
            ))
        }
        "npy" => Some(text().split(['{', '}']).nth(1)?.to_owned()),
        // The number of events depends on timing.
        "jsonl" | "csv" | "txt" if !name.ends_with("events.jsonl") && !name.ends_with("train_log.txt") => {
            Some(format!("{} lines", text().lines().count()))
        }
        _ => None,
    }
}

/// TensorBoard's files are named after the time and the machine.
fn without_chance(name: &str) -> &str {
    name.split_inclusive("tfevents").next().unwrap()
}
