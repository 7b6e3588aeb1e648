//! The classes of a data set, each with a number and a name, and which classes of two sets are the same.
//!
//! An index sorts its classes as text, which puts 10 before 2. A classifier's outputs follow the labels instead.

use std::collections::HashMap;

use itertools::Itertools;

/// The WordNet ids of ImageNet-1k, in the order of its labels.
const IMAGENET: &str = include_str!("imagenet_classes.txt");
/// Larger numbers identify something, and are no positions among a classifier's outputs.
const MOST_LABELS: u32 = 1 << 16;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClassList {
    /// In the order of the index.
    classes: Vec<Class>,
    /// The name of each label. Some may have no images.
    outputs: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Class {
    label: u32,
    /// The number that the data states. Named folders state none.
    number: Option<u32>,
    /// `None` if the data has only a number.
    name: Option<String>,
}

/// The number of each class, and how many numbers the scheme has.
#[derive(Clone)]
struct Numbering {
    numbers: Vec<Option<u32>>,
    n_numbers: u32,
}

impl ClassList {
    /// Takes the classes as an index spells them, where an empty one stands for images without a class. The `legend` has the name
    /// of each label, if the data states them.
    pub fn new(spelled: &[&str], legend: &[String]) -> Self {
        let present = spelled.iter().copied().filter(|class| !class.is_empty());
        let places: HashMap<&str, u32> = legend.iter().map(String::as_str).zip(0..).collect();
        let by_legend: Option<Vec<u32>> = present.clone().map(|class| places.get(class).copied()).collect();
        let numbers = by_legend.or_else(|| as_numbers(present.clone()));

        let n_labels = if legend.is_empty() {
            present.clone().count()
        } else {
            legend.len()
        };
        let are_labels = |numbers: &&Vec<u32>| numbers.iter().all(|number| (*number as usize) < n_labels);
        let Some(labels) = numbers.as_ref().filter(are_labels) else {
            return Self::in_order(spelled, numbers.as_deref());
        };

        let mut outputs = legend.to_vec();
        outputs.resize(n_labels, String::new());
        for (class, label) in present.zip(labels).filter(|_| legend.is_empty()) {
            class.clone_into(&mut outputs[*label as usize]);
        }

        let class = |&label: &u32| Class {
            label,
            number: Some(label),
            name: Some(outputs[label as usize].clone()).filter(|name| name.parse() != Ok(label)),
        };
        let mut classes = labels.iter().map(class).collect_vec();
        if spelled.first() == Some(&"") {
            classes.insert(0, Class::unlabelled(n_labels as u32));
            outputs.push(String::new());
        }
        Self { classes, outputs }
    }

    /// Numbers folders as torchvision does.
    fn in_order(spelled: &[&str], numbers: Option<&[u32]>) -> Self {
        let mut numbers = numbers.into_iter().flatten().copied();
        let class = |(label, spelling): (u32, &&str)| {
            if spelling.is_empty() {
                return Class::unlabelled(label);
            }
            let number = numbers.next();
            Class {
                label,
                number,
                name: number.is_none().then(|| (*spelling).to_owned()),
            }
        };
        Self {
            classes: (0..).zip(spelled).map(class).collect(),
            outputs: spelled.iter().map(|&class| class.to_owned()).collect(),
        }
    }

    /// Returns the legend that keeps these labels, if they are numbers with gaps. Otherwise it is empty.
    pub fn legend_of_numbers<'a>(labels: impl Iterator<Item = &'a str>) -> Vec<String> {
        let numbers = as_numbers(labels).unwrap_or_default();
        match numbers.iter().max() {
            Some(&last) if last as usize >= numbers.len() && last < MOST_LABELS => {
                (0..=last).map(|number| number.to_string()).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Returns the label of a class of the index.
    pub fn label(&self, class: u32) -> u32 {
        self.classes[class as usize].label
    }

    /// Returns the name of each label, or else its number.
    pub fn outputs(&self) -> &[String] {
        &self.outputs
    }

    pub fn has_names(&self) -> bool {
        self.names().next().is_some()
    }

    /// Returns, for each class of `other`, the same class of this set, if it has one.
    ///
    /// Names decide where both sets have them. Numbers decide only if both count the same classes, which sets of
    /// [`Kinship::Split`] do by definition.
    pub fn matching(&self, other: &Self, kinship: Kinship) -> Vec<Option<u32>> {
        let by_name = self.matching_names(other);
        let has_words_of = |set: &Self| set.has_names() && !set.is_of_wordnet();
        let are_alike = self.has_names() && other.has_names() && has_words_of(self) == has_words_of(other);
        // Two classes of one legend may have the same name.
        let has_same_legend = self.outputs == other.outputs && self.has_numbers() && other.has_numbers();
        let lacks_numbers = !self.has_numbers() && !other.has_numbers();
        let are_all_named = by_name.iter().all(Option::is_some);
        if ((are_alike || are_all_named) && !has_same_legend) || lacks_numbers {
            return by_name;
        }

        // A set that numbers its own classes has no gaps.
        let are_bare = !self.has_names() && !other.has_names();
        let is_same_scheme = self.has_numbers()
            && other.has_numbers()
            && (kinship == Kinship::Split || (are_bare && other.has_gaps()));
        let schemes = self
            .numberings()
            .into_iter()
            .cartesian_product(other.numberings());
        for (own, others) in schemes {
            if is_same_scheme || own.n_numbers == others.n_numbers {
                return pair_up(&own.numbers, &others.numbers);
            }
        }
        by_name
    }

    /// Whether matching would take each class for its neighbour: one set counts from 0 and the other from 1, or a title stands before
    /// the names of one.
    pub fn is_shifted_against(&self, other: &Self) -> bool {
        if self.has_names() && other.has_names() {
            return self.has_title_for(other) || other.has_title_for(self);
        }

        match [self, other].map(|set| set.numbers().minmax().into_option()) {
            [Some((0, last)), Some((1, later))] | [Some((1, later)), Some((0, last))] => last < later,
            _ => false,
        }
    }

    /// Whether the first name has images and is unknown to `other`, while the last has none and `other` has some.
    fn has_title_for(&self, other: &Self) -> bool {
        let Some(last) = self.outputs.iter().rposition(|name| !name.is_empty()) else {
            return false;
        };
        let has_images = |label: usize| self.classes.iter().any(|class| class.label as usize == label);
        has_images(0)
            && !other.outputs.contains(&self.outputs[0])
            && !has_images(last)
            && other.names().any(|name| name == self.outputs[last])
    }

    /// A folder called 7 among named ones has that name.
    fn matching_names(&self, other: &Self) -> Vec<Option<u32>> {
        if !self.has_names() {
            return vec![None; other.classes.len()];
        }

        let [own, others] = [self, other].map(|set| {
            let names = set
                .classes
                .iter()
                .map(|class| set.outputs[class.label as usize].as_str());
            names
                .map(|name| Some(name).filter(|name| !name.is_empty()))
                .collect_vec()
        });
        pair_up(&own, &others)
    }

    /// Returns the set's own numbering, and ImageNet's if it has only classes of that.
    fn numberings(&self) -> Vec<Numbering> {
        let number = |class: &Class| class.number.or(class.name.as_ref().map(|_| class.label));
        let numbers = self.classes.iter().map(number).collect_vec();
        let n_stated = self.outputs.iter().filter(|name| !name.is_empty()).count() as u32;
        let n_used = numbers
            .iter()
            .flatten()
            .max()
            .map_or(0, |last| last.saturating_add(1));
        let mut all = vec![Numbering {
            numbers,
            n_numbers: n_stated.max(n_used),
        }];

        let of_imagenet: HashMap<&str, u32> = IMAGENET.split_whitespace().zip(0..).collect();
        if self.has_names() && self.names().all(|name| of_imagenet.contains_key(name)) {
            let number = |class: &Class| of_imagenet.get(class.name.as_deref()?).copied();
            all.push(Numbering {
                numbers: self.classes.iter().map(number).collect(),
                n_numbers: of_imagenet.len() as u32,
            });
        }
        all
    }

    fn names(&self) -> impl Iterator<Item = &str> {
        self.classes.iter().filter_map(|class| class.name.as_deref())
    }

    fn numbers(&self) -> impl Iterator<Item = u32> {
        self.classes.iter().filter_map(|class| class.number)
    }

    fn has_numbers(&self) -> bool {
        self.numbers().next().is_some()
    }

    /// Numbers may begin with 0 or 1.
    fn has_gaps(&self) -> bool {
        let (first, last) = self.numbers().minmax().into_option().unwrap_or_default();
        first > 1 || (last - first) as usize >= self.numbers().count()
    }

    fn is_of_wordnet(&self) -> bool {
        self.names().all(is_wordnet_id)
    }
}

/// How two sets of images are related.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kinship {
    /// They are splits of one data set.
    Split,
    Unknown,
}

impl Class {
    fn unlabelled(label: u32) -> Self {
        Self {
            label,
            number: None,
            name: None,
        }
    }
}

/// Whether `name` is like `n01440764`.
pub fn is_wordnet_id(name: &str) -> bool {
    let digits = name.strip_prefix('n').unwrap_or_default();
    digits.len() == 8 && digits.bytes().all(|digit| digit.is_ascii_digit())
}

/// Returns `None` unless all are different numbers.
fn as_numbers<'a>(classes: impl Iterator<Item = &'a str>) -> Option<Vec<u32>> {
    let numbers: Option<Vec<u32>> = classes.map(|class| class.parse().ok()).collect();
    numbers.filter(|numbers| numbers.iter().all_unique())
}

/// Returns the position of each of the `others` among the `known`.
fn pair_up<T: Copy + Eq + std::hash::Hash>(known: &[Option<T>], others: &[Option<T>]) -> Vec<Option<u32>> {
    let keys = known
        .iter()
        .zip(0..)
        .filter_map(|(key, place)| Some(((*key)?, place)));
    let places: HashMap<T, u32> = keys.collect();
    others.iter().map(|key| places.get(&(*key)?).copied()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(spelled: &str, legend: &str) -> ClassList {
        let legend = legend.split_whitespace().map(str::to_owned).collect_vec();
        ClassList::new(&spelled.split(' ').sorted().collect_vec(), &legend)
    }

    fn counting(n: u32) -> String {
        (0..n).join(" ")
    }

    /// Returns the label in `known` of each label of `other`, or a dash.
    fn matched(known: &ClassList, other: &ClassList, kinship: Kinship) -> String {
        let pairs = (0..).zip(known.matching(other, kinship));
        let mut found = pairs
            .sorted_by_key(|(class, _)| other.label(*class))
            .map(|(_, class)| class.map_or("-".to_owned(), |class| known.label(class).to_string()));
        found.join(" ")
    }

    #[test]
    fn output_i_is_label_i() {
        let gaps = ClassList::legend_of_numbers(["1", "3"].into_iter()).join(" ");
        for (spelled, legend, outputs, labels) in [
            (&*counting(11), "", &*counting(11), &[0, 1, 10, 2][..]),
            ("cat ant", "", "ant cat", &[0, 1]),
            ("cat ant", "cat bee ant", "cat bee ant", &[2, 0]),
            ("0 1", "cat ant", "cat ant", &[0, 1]),
            ("1 3", &*gaps, "0 1 2 3", &[1, 3]),
            ("2019 300", "", "2019 300", &[0, 1]),
            (" 1 0", "", "0 1 ", &[2, 0, 1]),
        ] {
            let classes = list(spelled, legend);
            assert_eq!(classes.outputs().join(" "), outputs);
            let found = (0..labels.len() as u32).map(|class| classes.label(class));
            assert_eq!(found.collect_vec(), labels, "{spelled}");
        }
    }

    #[test]
    fn classes_match_by_name_and_else_by_numbers_that_fit() {
        let imagenet = IMAGENET.split_whitespace().join(" ");
        let rendition = "n01443537 n01484850";
        for (known, other, expected) in [
            (list("ant bee cat", ""), list("cat emu", ""), "2 -"),
            (list("ant bee cat", "cat ant bee"), list("0 1", "bee cat"), "2 0"),
            (list("0 1", "ant bee"), list("0 1", "cat emu"), "- -"),
            (list("0 1", "crane crane"), list("0 1", "crane crane"), "0 1"),
            (list("ant bee cat", ""), list("0 1 2", ""), "0 1 2"),
            (list("ant bee cat", ""), list("0 1", ""), "- -"),
            (list(&counting(12), ""), list(&counting(3), ""), "- - -"),
            (list(&counting(12), ""), list("2 10", ""), "10 2"),
            (list("1 2 cat", ""), list("1 2", ""), "0 1"),
            (list(&imagenet, ""), list(rendition, ""), "1 2"),
            (list(&counting(1000), ""), list(rendition, ""), "1 2"),
            (list(rendition, ""), list("0 1", "goldfish shark"), "0 1"),
            (list(rendition, ""), list("goldfish shark", ""), "- -"),
        ] {
            assert_eq!(matched(&known, &other, Kinship::Unknown), expected, "{other:?}");
        }

        let [train, val] = [12, 3].map(|n| list(&counting(n), ""));
        assert_eq!(matched(&train, &val, Kinship::Split), "0 1 2");
    }
}
