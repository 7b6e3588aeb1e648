//! How earlier releases listed a folder. Their stored runs continue with these rules, so they must never change.
//!
//! All take masks for images. The first two read no archives and no labels, and leave out the images beside class folders.
//! The first rules know no parts, and go into the folders of operating systems.

use std::ffi::{OsStr, OsString};
use std::path::Path;

use m2t_common::recipe::RulesVersion;
use m2t_labels::part_name::{Part, PartName};
use m2t_pictures::formats::{is_among, is_image};

/// The second rules know this many of the words for held-out parts.
const N_HELD_OUT_WORDS: usize = 7;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LayoutRules {
    /// Those of commit 29c85ad.
    First,
    /// Those of release 0.1.0.
    Second,
    /// Those of releases up to 0.14.0.
    Third,
    #[default]
    Current,
}

impl LayoutRules {
    pub(crate) fn of(version: RulesVersion) -> Self {
        match version {
            RulesVersion::V1 => Self::Second,
            RulesVersion::V2 => Self::Current,
        }
    }

    pub(crate) fn is_image(self, path: &Path) -> bool {
        match self {
            Self::First => is_among(path.extension().unwrap_or_default(), &["jpg", "jpeg", "png"]),
            Self::Second => is_image(path, RulesVersion::V1),
            Self::Third | Self::Current => is_image(path, RulesVersion::V2),
        }
    }
}

/// Returns the training part among the sorted `folders` of one folder, if they are parts and not classes.
pub(crate) fn training_part_of_second_rules<'a>(
    folders: &[&'a OsStr],
    holds_images: impl Fn(&OsStr) -> bool,
) -> Option<&'a OsStr> {
    let mut parts = Vec::new();
    for name in folders {
        match parse(name) {
            Some(part) => parts.push((*name, part)),
            None if holds_images(name) => return None,
            None => {}
        }
    }

    let (name, train) = parts.iter().find(|(_, name)| name.part == Part::Training)?;
    let alike = parts.iter().filter(|(_, part)| part.data_set == train.data_set);
    (parts.len() == 1 || alike.count() >= 2).then_some(name)
}

/// Returns the one of the folders `names` that holds out images for the folder called `train`. It may be that itself.
pub(crate) fn earlier_held_out_among(
    names: impl Iterator<Item = OsString>,
    train: &OsStr,
) -> Option<OsString> {
    let own = parse(train).map(|name| name.data_set);
    let mut fitting = Vec::new();
    for name in names {
        let Some(part) = parse(&name) else { continue };
        let is_own = own.as_ref() == Some(&part.data_set);
        if part.is_held_out() && (is_own || part.is_plain()) {
            fitting.push((!is_own, part.part, name));
        }
    }
    fitting.into_iter().min().map(|(.., name)| name)
}

fn parse(name: &OsStr) -> Option<PartName> {
    PartName::parse(name).filter(|name| name.part < Part::HeldOut(N_HELD_OUT_WORDS))
}
