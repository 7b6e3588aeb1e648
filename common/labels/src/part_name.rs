//! Names of the parts of a data set, such as `train` and `val`, `imagenet_train` and `imagenet_val`, or
//! `Training Set` and `Test Set`.

use std::ffi::OsStr;

const TRAINING: [&str; 2] = ["train", "training"];
/// In the order in which one of several parts is chosen.
const HELD_OUT: [&str; 11] = [
    "val",
    "valid",
    "validation",
    "dev",
    "test",
    "testing",
    "eval",
    "evaluation",
    "validate",
    "holdout",
    "heldout",
];
const UNLABELLED: [&str; 3] = ["unlabeled", "unlabelled", "unsupervised"];

/// Stands for the word that names the part.
const PART: &str = "*";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    Training,
    /// The position in `HELD_OUT`.
    HeldOut(usize),
    /// More images for pretraining, as in STL-10 and COCO.
    Unlabelled,
}

/// A folder's name, split into the part and the words around it, which all parts of a data set share.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartName {
    pub part: Part,
    pub data_set: Vec<String>,
    /// The digits of the name, such as the year in `train2017`.
    pub digits: String,
}

impl PartName {
    pub fn parse(name: impl AsRef<OsStr>) -> Option<Self> {
        let mut name = name.as_ref().to_string_lossy().to_lowercase();
        for spelling in ["held_out", "held-out", "held out", "hold_out", "hold-out"] {
            name = name.replace(spelling, "heldout");
        }

        let mut words: Vec<&str> = name.split(|c: char| !c.is_alphabetic()).collect();
        let (i, part) = words
            .iter()
            .enumerate()
            .find_map(|(i, word)| Some((i, Part::of(word)?)))?;
        words[i] = PART;

        let data_set = words.into_iter().filter(|word| !word.is_empty());
        Some(Self {
            part,
            data_set: data_set.map(str::to_owned).collect(),
            digits: name.chars().filter(char::is_ascii_digit).collect(),
        })
    }

    /// Whether the name has no other word, unlike the classes `bullet train` and `test tube`.
    pub fn is_plain(&self) -> bool {
        self.data_set == [PART]
    }

    pub fn is_held_out(&self) -> bool {
        matches!(self.part, Part::HeldOut(_))
    }

    /// Orders held-out parts by how well they fit the training part `train`; the best is the smallest.
    pub fn distance(&self, train: Option<&Self>) -> impl Ord + use<> {
        let is_alike = train.is_some_and(|train| train.data_set == self.data_set);
        let has_same_digits = train.is_some_and(|train| train.digits == self.digits);
        (!is_alike, self.part, !has_same_digits)
    }
}

impl Part {
    /// Returns the name under which results report it, whichever spelling a data set has.
    pub fn word(self) -> &'static str {
        match self {
            Self::Training => TRAINING[0],
            Self::Unlabelled => UNLABELLED[1],
            Self::HeldOut(number) => match HELD_OUT[number] {
                word if word.starts_with("val") => "val",
                "testing" => "test",
                word => word,
            },
        }
    }

    fn of(word: &str) -> Option<Self> {
        if TRAINING.contains(&word) {
            return Some(Self::Training);
        }
        if UNLABELLED.contains(&word) {
            return Some(Self::Unlabelled);
        }
        HELD_OUT.iter().position(|part| *part == word).map(Self::HeldOut)
    }
}

/// Returns the one of `names` with the held-out images that belong to the training images called `train`.
pub fn held_out_among<T: AsRef<OsStr> + Ord>(names: impl Iterator<Item = T>, train: &OsStr) -> Option<T> {
    let own = PartName::parse(train);
    let mut fitting = Vec::new();
    for name in names {
        let Some(part) = PartName::parse(&name) else {
            continue;
        };
        let is_alike = own.as_ref().is_some_and(|own| own.data_set == part.data_set);
        if part.is_held_out() && (is_alike || part.is_plain()) && name.as_ref() != train {
            fitting.push((part.distance(own.as_ref()), name));
        }
    }

    fitting.into_iter().min().map(|(_, name)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_of_one_data_set_share_the_rest_of_their_names() {
        for (train, held_out) in [
            ("train", "val"),
            ("Train", "Test"),
            ("imagenet_train", "imagenet_val"),
            ("training", "validation"),
            ("train2017", "val2017"),
            ("seg_train", "seg_test"),
            ("training_set", "test_set"),
            ("train", "held-out"),
            ("My training-images", "My dev images"),
        ] {
            let [train, held_out] = [train, held_out].map(|name| PartName::parse(name).unwrap());
            assert_eq!(
                (train.part, &train.data_set),
                (Part::Training, &held_out.data_set)
            );
            assert!(held_out.is_held_out());
        }
        for class in ["trainer", "n01440764", "devil", "strain", ""] {
            assert_eq!(PartName::parse(class), None, "{class}");
        }
    }

    #[test]
    fn held_out_images_are_found_beside_those_of_training() {
        for (names, train, found) in [
            (&["imagenet_train"][..], "imagenet_train", None),
            (&["test"], "imagenet_train", Some("test")),
            (&["test", "Val"], "photographs", Some("Val")),
            (&["Val", "imagenet_val"], "imagenet_train", Some("imagenet_val")),
            (&["coco_val", "Val"], "train", Some("Val")),
            (&["val2014", "val2017"], "train2017", Some("val2017")),
            (&["val"], "val", None),
        ] {
            assert_eq!(held_out_among(names.iter().copied(), train.as_ref()), found);
        }
    }
}
