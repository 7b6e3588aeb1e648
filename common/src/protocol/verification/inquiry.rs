//! Why two devices differed on a rank, once all devices have loaded and computed it.
//!
//! Results are compared only between equal inputs and equal arithmetic. A device is faulty if it contradicts itself, or if
//! more machines contradict it than agree with it. The devices of one machine share too much to outvote another machine.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use derive_more::Display;
use itertools::Itertools;
use serde::{Deserialize, Serialize};

use crate::{DeviceId, MachineName, Rank, Step, some_of};

/// Hashes of what a device read and computed for a rank.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fingerprint {
    /// Of each image's file; negative if it could not be decoded.
    pub files: Vec<i64>,
    /// Of the tensors that were made from the files.
    pub views: i64,
    /// Of each result, in the order of computation, so that the first difference is the nearest to its cause.
    pub tensors: Vec<i64>,
}

/// What one device says about the rank.
#[derive(Clone, Debug)]
pub struct Testimony {
    pub device: DeviceId,
    /// Equal on devices that agreed in their trial steps.
    pub arithmetic: i64,
    /// Differs between models of hardware if the slice has other shapes than the trial step. Libraries choose their
    /// algorithms by the shape, so two models that agree at one size may round differently at another.
    pub model: i64,
    /// Whether its trial step now gives another result than it did.
    pub has_changed: bool,
    /// Hash of its state.
    pub state: i64,
    /// Its first computation, if it is one of the pair.
    pub earlier: Option<Fingerprint>,
    pub now: Fingerprint,
}

pub struct Inquiry<'a> {
    pub step: Step,
    pub rank: Rank,
    /// The names of what a fingerprint has.
    pub files: &'a [String],
    pub tensors: &'a [String],
    pub testimonies: &'a [Testimony],
}

/// A verified step in which devices that had agreed computed different results from the same inputs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Display)]
#[display("two devices computed different results for rank {rank}, first in {tensor}")]
pub struct Mismatch {
    pub step: Step,
    /// In an elastic generation, the rank of the slice's first image.
    pub rank: Rank,
    pub tensor: String,
    /// Devices that contradicted themselves, or were outvoted.
    pub culprits: BTreeSet<DeviceId>,
    /// Devices that differed without a majority.
    pub undecided: BTreeSet<DeviceId>,
    /// Whether the undecided devices began the step with different states.
    #[serde(default)]
    pub states_differ: bool,
}

/// A verified step in which devices had different inputs. It blames no device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InputDifference {
    pub step: Step,
    pub cause: InputCause,
    /// The file, or the images of a rank.
    pub input: String,
    pub machines: BTreeSet<MachineName>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum InputCause {
    /// The machines cannot decode their copy, or most others have another.
    OddCopy,
    /// Their copies differ, and nothing shows which is right.
    UnequalCopies,
    /// They make different views of equal files.
    UnequalViews,
    /// One device got two different inputs. The devices drop the step, and compute it again.
    Misread,
}

type Witnesses<'a> = Vec<&'a Testimony>;

impl Inquiry<'_> {
    /// Returns the difference that neither inputs nor arithmetic explain.
    pub fn fault(&self) -> Option<Mismatch> {
        let mut culprits = Witnesses::new();
        let mut undecided = Witnesses::new();

        let classes = grouped(self.testimonies, |of| of.arithmetic);
        for class in classes.into_iter().filter(|class| class.len() > 1) {
            let (erratic, steady): (Witnesses, Witnesses) =
                class.iter().partition(|of| of.contradicts_itself());
            if steady.is_empty() {
                undecided.extend(erratic);
                continue;
            }
            culprits.extend(erratic);

            for comparable in grouped(steady, |of| (of.model, of.now.inputs())) {
                let camps = grouped(comparable.clone(), |of| &of.now.tensors);
                match outvoted(camps) {
                    Some(wrong) => culprits.extend(wrong),
                    None => undecided.extend(comparable),
                }
            }
        }

        let suspect = culprits.first().or(undecided.first())?;
        Some(Mismatch {
            step: self.step,
            rank: self.rank,
            tensor: self.first_difference(suspect).to_owned(),
            culprits: culprits.iter().map(|of| of.device.clone()).collect(),
            undecided: undecided.iter().map(|of| of.device.clone()).collect(),
            states_differ: !undecided.iter().map(|of| of.state).all_equal(),
        })
    }

    /// Returns the gravest difference in the inputs.
    pub fn input_difference(&self) -> Option<InputDifference> {
        self.misreading()
            .or_else(|| self.unequal_copies())
            .or_else(|| self.unequal_views())
    }

    /// It convicts nobody, because the storage may be at fault, or somebody may just have mended the file.
    fn misreading(&self) -> Option<InputDifference> {
        for of in self.testimonies {
            if let Some(earlier) = &of.earlier
                && earlier.inputs() != of.now.inputs()
            {
                let file = (0..self.files.len()).find(|i| earlier.files[*i] != of.now.files[*i]);
                return Some(self.difference(InputCause::Misread, file, &[of]));
            }
        }
        None
    }

    fn unequal_copies(&self) -> Option<InputDifference> {
        let all = Vec::from_iter(self.testimonies);
        let file = (0..self.files.len()).find(|i| !all.iter().map(|of| of.now.files[*i]).all_equal())?;

        let mut odd = all.clone();
        odd.retain(|of| of.now.files[file] < 0);
        if odd.is_empty() || odd.len() == all.len() {
            odd = outvoted(grouped(self.testimonies, |of| of.now.files[file])).unwrap_or_default();
        }

        Some(if odd.is_empty() {
            self.difference(InputCause::UnequalCopies, Some(file), &all)
        } else {
            self.difference(InputCause::OddCopy, Some(file), &odd)
        })
    }

    fn unequal_views(&self) -> Option<InputDifference> {
        let classes = grouped(self.testimonies, |of| of.arithmetic);
        let split = classes
            .iter()
            .find(|class| !class.iter().map(|of| of.now.views).all_equal())?;
        Some(self.difference(InputCause::UnequalViews, None, split))
    }

    fn difference(&self, cause: InputCause, file: Option<usize>, on: &[&Testimony]) -> InputDifference {
        InputDifference {
            step: self.step,
            cause,
            input: match file {
                Some(file) => self.files[file].clone(),
                None => format!("the images of rank {}", self.rank),
            },
            machines: machines(on),
        }
    }

    /// Names the first tensor on which the devices like `suspect` do not all agree.
    fn first_difference(&self, suspect: &Testimony) -> &str {
        let alike = self
            .testimonies
            .iter()
            .filter(|of| of.arithmetic == suspect.arithmetic);
        let results = alike.flat_map(|of| of.earlier.iter().chain([&of.now]));
        let comparable = results.filter(|result| result.files == suspect.now.files);

        let first = (0..self.tensors.len())
            .find(|i| !comparable.clone().map(|result| result.tensors[*i]).all_equal());
        first.map_or("a trial step", |i| &self.tensors[i])
    }
}

impl Fingerprint {
    fn inputs(&self) -> (&[i64], i64) {
        (&self.files, self.views)
    }
}

impl Testimony {
    fn contradicts_itself(&self) -> bool {
        let earlier = self.earlier.as_ref();
        self.has_changed
            || earlier.is_some_and(|earlier| earlier.inputs() == self.now.inputs() && *earlier != self.now)
    }
}

impl fmt::Display for InputDifference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let input = &self.input;
        let noun = if self.machines.len() == 1 {
            "machine"
        } else {
            "machines"
        };
        let on = format!("{noun} {}", some_of(self.machines.iter()));

        match self.cause {
            InputCause::OddCopy => write!(f, "the copy of {input} on {on} differs from that of the others"),
            InputCause::UnequalCopies => write!(f, "the copies of {input} on {on} differ"),
            InputCause::UnequalViews => write!(f, "{on} made different views of {input} from equal files"),
            InputCause::Misread => write!(f, "{on} loaded {input} twice, with different contents"),
        }
    }
}

fn grouped<'a, K: Ord>(
    all: impl IntoIterator<Item = &'a Testimony>,
    key: impl Fn(&'a Testimony) -> K,
) -> Vec<Witnesses<'a>> {
    let mut groups: BTreeMap<K, Witnesses> = BTreeMap::new();
    for testimony in all {
        groups.entry(key(testimony)).or_default().push(testimony);
    }
    groups.into_values().collect()
}

/// Returns all but the largest camp, or `None` after a tie. Each machine has one vote, unless there is only one machine.
fn outvoted(mut camps: Vec<Witnesses<'_>>) -> Option<Witnesses<'_>> {
    let is_one_machine = machines(&camps.concat()).len() == 1;
    let votes = |camp: &Witnesses| {
        if is_one_machine {
            camp.len()
        } else {
            machines(camp).len()
        }
    };

    camps.sort_by_key(|camp| Reverse(votes(camp)));
    let (largest, others) = camps.split_first()?;
    let is_decided = others.iter().all(|camp| votes(camp) < votes(largest));
    is_decided.then(|| others.concat())
}

fn machines(witnesses: &[&Testimony]) -> BTreeSet<MachineName> {
    witnesses.iter().map(|of| of.device.machine.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::DeviceIndex;

    /// Each letter is a device on that machine. `change` alters those in capitals, whose results differ from the others'.
    fn conclusion(devices: &str, change: fn(&mut Testimony)) -> String {
        let mut testimonies = Vec::new();
        for (index, letter) in (0..).zip(devices.chars()) {
            let mut testimony = Testimony {
                device: DeviceId {
                    machine: letter.to_lowercase().to_string().parse().unwrap(),
                    index: DeviceIndex(index),
                },
                arithmetic: 0,
                model: 0,
                has_changed: false,
                state: 0,
                earlier: None,
                now: Fingerprint {
                    files: vec![1],
                    views: 0,
                    tensors: vec![letter.is_uppercase().into()],
                },
            };
            if letter.is_uppercase() {
                change(&mut testimony);
            }
            testimonies.push(testimony);
        }

        let inquiry = Inquiry {
            step: Step(1),
            rank: Rank(0),
            files: &["x.jpg".into()],
            tensors: &["the loss".into()],
            testimonies: &testimonies,
        };
        match (inquiry.fault(), inquiry.input_difference()) {
            (Some(fault), _) if fault.culprits.is_empty() => "undecided".to_owned(),
            (Some(fault), _) => fault.culprits.iter().join(" "),
            (None, Some(found)) => format!("{:?} {}", found.cause, found.machines.iter().join(" ")),
            (None, None) => "nothing".to_owned(),
        }
    }

    #[test]
    fn machines_vote_and_devices_only_within_one_machine() {
        for (devices, expected) in [
            ("abc", "nothing"),
            ("aB", "undecided"),
            ("aBBB", "undecided"),
            ("aaaB", "undecided"),
            ("abB", "b:2"),
            ("abCCC", "c:2 c:3 c:4"),
            ("aaA", "a:2"),
        ] {
            assert_eq!(conclusion(devices, |_| {}), expected, "{devices}");
        }
    }

    #[test]
    fn a_device_that_contradicts_itself_needs_no_vote() {
        assert_eq!(conclusion("aBB", |of| of.has_changed = true), "b:1 b:2");
        assert_eq!(conclusion("AB", |of| of.has_changed = true), "undecided");

        let passing = conclusion("aB", |of| {
            of.earlier = Some(of.now.clone());
            of.now.tensors[0] = 0;
        });
        assert_eq!(passing, "b:1");
    }

    #[test]
    fn another_model_may_round_differently_at_an_untried_size_but_not_contradict_itself() {
        assert_eq!(conclusion("abC", |of| of.model = 1), "nothing");

        let changed = conclusion("abC", |of| {
            of.model = 1;
            of.has_changed = true;
        });
        assert_eq!(changed, "c:2");
    }

    #[test]
    fn other_inputs_or_arithmetic_convict_nobody() {
        assert_eq!(conclusion("abC", |of| of.arithmetic = 1), "nothing");
        assert_eq!(conclusion("abC", |of| of.now.files[0] = 2), "OddCopy c");
        assert_eq!(conclusion("aBC", |of| of.now.files[0] = -2), "OddCopy b c");
        assert_eq!(conclusion("aBB", |of| of.now.files[0] = 2), "UnequalCopies a b");
        assert_eq!(conclusion("abC", |of| of.now.views = 1), "UnequalViews a b c");

        let misread = conclusion("abC", |of| {
            of.earlier = Some(of.now.clone());
            of.now.files[0] = 2;
        });
        assert_eq!(misread, "Misread c");
    }
}
