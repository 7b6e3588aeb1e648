//! Finds the key and the prefix under which a file has its networks, and chooses where the choice is clear.

use std::collections::BTreeSet;

use itertools::Itertools;
use m2t_common::some_of;

use super::state_dicts::USUAL_KEYS;
use super::{ImportError, Purpose, Request, names};
use crate::source_tensors::SourceTensors;
use m2t_common::network::family::vit::TimmVit;

/// Prefixes of both networks in the published `M2Teacher`.
pub(super) const PUBLISHED: [&str; 2] = ["student_encoder.", "teacher_encoder."];
/// Prefixes in a state of m2t: both networks, and the optimizer's buffer.
pub(super) const OWN: [&str; 3] = ["student.", "teacher.", "momentum."];
/// Words in the names of the encoders that methods with two of them deliver: the teacher of DINO, and the network that BYOL and MoCo
/// train. A predictor tells these methods apart.
const TEACHER: &[&str] = &["teacher"];
const TRAINED: &[&str] = &["online", "q", "query", "base"];
const PREDICTOR: &[&str] = &["predictor", "prediction"];
/// Words in the names of the other encoder.
const AUXILIARY: [&str; 9] = [
    "momentum", "target", "k", "key", "m", "ema", "moving", "average", "swa",
];
const MAX_LISTED: usize = 8;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, derive_more::Display)]
pub(super) enum SourceKind {
    /// An encoder with the names of torchvision, timm or transformers.
    #[default]
    #[display("an encoder alone")]
    Encoder,
    /// Student and teacher with their heads, from the published implementation.
    #[display("student and teacher of the published implementation")]
    Published,
    /// A whole state of m2t, from `m2t export --what all`.
    #[display("the whole state of a run of m2t")]
    Whole,
}

/// A part of a file that can be imported.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Candidate {
    /// Of the state dict in a `.pth` file, unless that is the outermost dict.
    pub(super) key: Option<String>,
    pub(super) prefix: String,
    pub(super) kind: SourceKind,
    /// Blocks without a first convolution may be a decoder.
    has_stem: bool,
    /// Whether its state dict has the predictor of BYOL.
    has_predictor: bool,
}

#[derive(Default)]
pub(super) struct Selection {
    pub(super) taken: Candidate,
    /// Those that would have fitted, too.
    pub(super) others: Vec<Candidate>,
}

/// Returns the parts of a state dict whose prefix begins with the requested one.
pub(super) fn candidates(tensors: &SourceTensors, key: Option<&str>, request: &Request) -> Vec<Candidate> {
    let within = request.prefix.as_deref().unwrap_or_default();
    let mut prefixes = names::encoder_prefixes(tensors);
    prefixes.retain(|prefix| prefix.starts_with(within));
    let candidate = |prefix: &str, kind| Candidate {
        key: key.map(str::to_owned),
        prefix: prefix.to_owned(),
        kind,
        has_stem: kind != SourceKind::Encoder || names::has_stem(tensors, prefix),
        has_predictor: has_predictor(tensors),
    };

    let mut found = Vec::new();
    let mut grouped = BTreeSet::new();
    for (kind, parts) in [
        (SourceKind::Published, &PUBLISHED[..]),
        (SourceKind::Whole, &OWN[..]),
    ] {
        for outer in prefixes.iter().filter_map(|prefix| prefix.strip_suffix(parts[0])) {
            let members: Vec<String> = parts.iter().map(|part| format!("{outer}{part}")).collect();
            if outer.starts_with(within) && members.iter().all(|member| prefixes.contains(member.as_str())) {
                found.push(candidate(outer, kind));
                // An optimizer's further buffers lie below its first.
                let is_member = |prefix: &&&str| members.iter().any(|member| prefix.starts_with(member));
                grouped.extend(prefixes.iter().filter(is_member).map(ToString::to_string));
            }
        }
    }

    let single = prefixes.iter().filter(|prefix| !grouped.contains(**prefix));
    found.extend(single.map(|prefix| candidate(prefix, SourceKind::Encoder)));
    found
}

/// Returns the ViTs of a state dict whose prefix begins with the requested one.
pub(super) fn vit_candidates(
    tensors: &SourceTensors,
    key: Option<&str>,
    request: &Request,
) -> Vec<Candidate> {
    let within = request.prefix.as_deref().unwrap_or_default();
    let prefixes = TimmVit::prefixes(tensors).filter(|prefix| prefix.starts_with(within));
    let candidate = |prefix: &str| Candidate {
        key: key.map(str::to_owned),
        prefix: prefix.to_owned(),
        has_predictor: has_predictor(tensors),
        ..Candidate::default()
    };
    prefixes.map(candidate).collect()
}

/// Returns the one candidate that is meant, or `None` if there is none.
pub(super) fn select(all: &[Candidate], request: &Request) -> Result<Option<Selection>, ImportError> {
    let mut fitting: Vec<&Candidate> = all.iter().collect();
    prefer(&mut fitting, |one| one.key.is_some() && one.key == request.key);
    prefer(&mut fitting, |one| Some(&one.prefix) == request.prefix.as_ref());
    prefer(&mut fitting, |one| one.has_stem);

    let mut best = fitting.clone();
    // The documented default of `--key`. The summary names the others, such as an average of the weights.
    prefer(&mut best, |one| {
        one.key.as_deref().is_some_and(|key| USUAL_KEYS.contains(&key))
    });
    prefer(&mut best, |one| one.key.is_none());
    if request.encoder_only {
        prefer(&mut best, |one| one.is_called(TEACHER) != one.has_predictor);
        prefer(&mut best, |one| one.is_called(TRAINED));
        prefer(&mut best, |one| !one.is_called(&AUXILIARY));
    }

    match best[..] {
        [] => Ok(None),
        [taken] => Ok(Some(Selection {
            taken: taken.clone(),
            others: fitting.into_iter().filter(|one| *one != taken).cloned().collect(),
        })),
        _ => Err(request.refuse(&format!(
            "holds {} encoders; choose with one of these options: {}",
            fitting.len(),
            options_of(fitting.iter().copied(), request)
        ))),
    }
}

fn has_predictor(tensors: &SourceTensors) -> bool {
    tensors.keys().any(|name| has_word(name, PREDICTOR))
}

fn has_word(name: &str, any: &[&str]) -> bool {
    let mut words = name.split(|c: char| !c.is_alphanumeric());
    words.any(|word| any.iter().any(|wanted| word.eq_ignore_ascii_case(wanted)))
}

/// Keeps the preferred candidates, if there are any.
fn prefer(candidates: &mut Vec<&Candidate>, is_preferred: impl Fn(&Candidate) -> bool) {
    if candidates.iter().any(|one| is_preferred(one)) {
        candidates.retain(|one| is_preferred(one));
    }
}

impl Selection {
    /// Takes tensors that are known to be those of a state of m2t.
    pub(super) fn of_state() -> Self {
        let mut whole = Self::default();
        whole.taken.kind = SourceKind::Whole;
        whole
    }

    /// Says which encoder is taken and how to select another, if there are others.
    pub(super) fn warning(&self, request: &Request) -> Option<String> {
        if self.others.is_empty() {
            return None;
        }

        let verb = match request.purpose {
            Purpose::Frozen => "give",
            Purpose::Import | Purpose::Init => "begin a new run with",
        };
        Some(format!(
            "{} holds {} encoders, and m2t takes the one {}; for another, {verb} {}",
            request.file.display(),
            self.others.len() + 1,
            self.taken.place(),
            options_of(self.others.iter(), request)
        ))
    }
}

impl Candidate {
    /// Says where in the file it is.
    pub(super) fn place(&self) -> String {
        match (&self.key, self.prefix.as_str()) {
            (None, "") => "without a prefix".to_owned(),
            (None, prefix) => format!("with the prefix {prefix}"),
            (Some(key), "") => format!("under the key {key}"),
            (Some(key), prefix) => format!("under the key {key} with the prefix {prefix}"),
        }
    }

    /// Returns the options that select it, as a shell takes them.
    fn options(&self, request: &Request) -> String {
        let key = self.key.iter().map(|key| format!("key={key}"));
        let options: Vec<String> = key.chain([format!("prefix={}", self.prefix)]).collect();
        request.advice(&options)
    }

    fn is_called(&self, any: &[&str]) -> bool {
        self.key
            .iter()
            .chain([&self.prefix])
            .any(|name| has_word(name, any))
    }
}

/// Lists the options that select each candidate.
pub(super) fn options_of<'a>(candidates: impl Iterator<Item = &'a Candidate>, request: &Request) -> String {
    let mut options = candidates.map(|one| one.options(request));
    if request.purpose != Purpose::Import {
        // A comma would be copied with the word before it.
        return options.by_ref().take(MAX_LISTED).join(" or ");
    }
    some_of(options)
}
