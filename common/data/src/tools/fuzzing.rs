//! What the targets in `fuzz/` run: any bytes give a result or an error. A panic here is a bug of a reader.
//!
//! The checks lie in this crate because the readers are private, and so that the gate runs them on mutants.

use std::collections::BTreeSet;
use std::path::{Component, Path};

use m2t_labels::{self as labels, LabelFile, TableOptions};

use crate::names::bundled_labels;
use crate::names::tree::as_unpacked;
use crate::storage::archive::members::{Content, Member};
use crate::storage::archive::{tar, zip};

/// The images whose classes a table should give.
const IMAGES: [&str; 3] = ["IMG_1.jpg", "IMG_2.jpg", "007.png"];

/// Lists a tar file, after correcting the checksums of its headers so that damage reaches the fields. Returns whether
/// it is accepted.
pub fn tar(bytes: &[u8]) -> bool {
    let mut archive = bytes.to_vec();
    for block in archive.as_chunks_mut::<512>().0 {
        if block[257..].starts_with(b"ustar") {
            let mut header = ::tar::Header::from_byte_slice(block).clone();
            header.set_cksum();
            *block = *header.as_bytes();
        }
    }

    let listed = tar::list(&archive.as_slice(), &mut |_| {});
    listed.map(|members| check_members(members, bytes)).is_ok()
}

/// Lists a zip file. Returns whether it is accepted.
pub fn zip(bytes: &[u8]) -> bool {
    let listed = zip::list(&bytes);
    listed.map(|members| check_members(members, bytes)).is_ok()
}

/// Reads a MAT-file as that of ImageNet's development kit. Returns whether it is accepted.
pub fn mat(bytes: &[u8]) -> bool {
    let classes = bundled_labels::devkit_classes(b"1\n2\n", bytes);
    classes.iter().flatten().for_each(|class| check_class(class));
    classes.is_ok()
}

/// Reads a table of labels. Returns whether it is accepted.
pub fn labels(bytes: &[u8]) -> bool {
    let images = IMAGES.map(str::to_owned);
    let file = LabelFile {
        name: "labels.csv",
        bytes,
        options: &TableOptions::default(),
    };
    let Ok(labels) = labels::parse(file, "images", &BTreeSet::from_iter(&images)) else {
        return false;
    };

    for (image, class) in &labels.classes {
        assert!(images.contains(image), "{image:?} is no image");
        check_class(class);
    }
    true
}

fn check_members(members: Vec<Member>, archive: &[u8]) {
    for member in as_unpacked(members).0 {
        let end = member.place.offset.checked_add(member.place.stored);
        let is_within = end.is_some_and(|end| end <= archive.len() as u64);
        assert!(is_within, "{member:?} reaches beyond the archive");
        let stays_inside = member.path.components().all(is_name);
        assert!(
            stays_inside || member.content != Content::File,
            "{member:?} leads outside"
        );
    }
}

/// Each class may become a folder.
fn check_class(class: &str) {
    let is_one_name = !class.contains(['/', '\0']) && Path::new(class).components().any(is_name);
    assert!(
        is_one_name && class.len() <= 255,
        "no folder can be called {class:?}"
    );
}

fn is_name(component: Component<'_>) -> bool {
    matches!(component, Component::Normal(_))
}

#[cfg(test)]
mod tests;
