//! Splits a name into the words that give its role, such as `images` or `mask`, and those that identify it.
//!
//! An image and its annotation differ only in the former: `train/img_7.jpg` and `trainannot/7_mask.png`.

use std::ffi::OsStr;

use unicode_normalization::UnicodeNormalization;

/// Words that mark an annotation. Like the others, they may have a plural s and be joined, as in `gtFine`.
const MARKS: [&str; 18] = [
    "ann",
    "anno",
    "annot",
    "annotation",
    "groundtruth",
    "gt",
    "instance",
    "label",
    "lbl",
    "mask",
    "panoptic",
    "pixelmap",
    "seg",
    "segmentation",
    "semantic",
    "target",
    "trimap",
    "truth",
];
/// Words for images, and for variants of annotations.
const OTHER_ROLES: [&str; 29] = [
    "aug",
    "binary",
    "class",
    "coarse",
    "color",
    "colour",
    "dir",
    "fine",
    "frame",
    "ground",
    "id",
    "image",
    "img",
    "input",
    "jpeg",
    "jpg",
    "map",
    "object",
    "original",
    "photo",
    "picture",
    "png",
    "raw",
    "rgb",
    "sat",
    "tif",
    "trainid",
    "visualization",
    "xml",
];
/// Splits that are joined with a role, as in `trainannot`.
const SPLITS: [&str; 4] = ["train", "valid", "val", "test"];
/// A longer word is no compound of roles.
const MAX_LETTERS: usize = 32;

#[derive(Clone, Default)]
pub(super) struct Words {
    pub(super) roles: Vec<&'static str>,
    /// The other words and the numbers, in lower case.
    pub(super) identity: Vec<String>,
}

impl Words {
    pub(super) fn of(name: &OsStr) -> Self {
        let name = name
            .to_string_lossy()
            .to_lowercase()
            .replace("leftimg8bit", "img");
        let letters = Vec::from_iter(name.nfc());
        let kind = |letter: &char| (letter.is_alphabetic(), letter.is_numeric());

        let mut words = Self::default();
        for word in letters.chunk_by(|a, b| kind(a) == kind(b)) {
            if word[0].is_alphanumeric() {
                words.add(String::from_iter(word));
            }
        }
        words
    }

    pub(super) fn marks(&self) -> impl Iterator<Item = &'static str> {
        self.roles.iter().copied().filter(|role| MARKS.contains(role))
    }

    fn add(&mut self, word: String) {
        let after_split = |split: &'static str| Some((split, roles_in(word.strip_prefix(split)?)?));
        if let Some(roles) = roles_in(&word) {
            self.roles.extend(roles);
        } else if let Some((split, roles)) = SPLITS.into_iter().find_map(after_split) {
            self.roles.extend(roles);
            self.identity.push(split.to_owned());
        } else {
            self.identity.push(word);
        }
    }
}

/// A quick test, which every name with a mark passes.
pub(super) fn may_have_mark(name: &OsStr) -> bool {
    let words = name.as_encoded_bytes().split(|byte| !byte.is_ascii_alphabetic());
    words.filter(|word| word.len() > 1).any(|word| {
        MARKS.iter().any(|mark| {
            word.windows(mark.len())
                .any(|part| part.eq_ignore_ascii_case(mark.as_bytes()))
        })
    })
}

/// Returns `None` unless the whole word consists of roles.
fn roles_in(word: &str) -> Option<Vec<&'static str>> {
    if word.is_empty() {
        return Some(Vec::new());
    }
    if word.len() > MAX_LETTERS {
        return None;
    }

    MARKS.iter().chain(&OTHER_ROLES).find_map(|role| {
        let rest = word.strip_prefix(role)?;
        let mut roles = roles_in(rest).or_else(|| roles_in(rest.strip_prefix('s')?))?;
        roles.insert(0, role);
        Some(roles)
    })
}
