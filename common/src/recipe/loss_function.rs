//! A user's loss as a list of operators, which `m2t.save_loss` writes.
//!
//! ```text
//! m2t-loss 1 closeness      the format's version, and the name
//! prediction                node 0
//! target                    node 1
//! sub %0 %1                 an operator, whose arguments are earlier nodes and numbers
//! pow_by %2 2
//! mean %3 0 1
//! term distance %4          a term of the loss, with its name
//! end
//! ```
//! Users set the key `loss_function` to the file's path, and a run replaces that by the text, with semicolons between the lines. So
//! whatever carries the recipe also carries the loss. People and digests see the [`label`]. Only the trainer knows the operators.

use itertools::Itertools;

use super::{Loss, Training};

pub(super) const KEY: &str = "loss_function";
const MAGIC: &str = "m2t-loss ";
const MOST_TERMS: usize = 16;
/// Larger integers could overflow in libtorch's arithmetic on sizes.
const LARGEST_INTEGER: u64 = 1 << 40;

#[derive(Clone, Debug, PartialEq)]
pub struct LossFunction {
    pub name: String,
    pub nodes: Vec<LossNode>,
    /// The name and the node of each term.
    pub terms: Vec<(String, usize)>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct LossNode {
    pub operator: String,
    pub arguments: Vec<LossArgument>,
    /// What follows `#`. A requirement has its condition there.
    pub comment: String,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum LossArgument {
    Node(usize),
    Integer(i64),
    Float(f64),
}

impl LossFunction {
    /// A recipe must fit into an environment variable and into a manifest.
    const MOST_BYTES: usize = 48 << 10;

    /// The error is a clause about the file.
    pub fn parse(text: &str) -> Result<Self, String> {
        if !is_text(text) {
            return Err("is not a file of m2t.save_loss".to_owned());
        }
        if text.len() > Self::MOST_BYTES {
            return Err(format!(
                "has more than {} bytes; unroll fewer iterations",
                Self::MOST_BYTES
            ));
        }

        let lines = text.trim_end().split(['\n', ';']).map(str::trim).collect_vec();
        let [header, lines @ .., "end"] = &lines[..] else {
            return Err("is cut off; save it again".to_owned());
        };
        let Some(name) = header.strip_prefix("m2t-loss 1 ").filter(|name| is_name(name)) else {
            return Err("is damaged, or from a newer m2t; save it again with this release".to_owned());
        };

        let mut function = Self {
            name: name.to_owned(),
            nodes: Vec::new(),
            terms: Vec::new(),
        };
        for (number, line) in (2..).zip(lines) {
            function
                .add(line)
                .ok_or_else(|| format!("is damaged in line {number}; save it again"))?;
        }
        if !(1..=MOST_TERMS).contains(&function.terms.len()) {
            return Err(format!("must have 1 to {MOST_TERMS} terms"));
        }
        Ok(function)
    }

    /// Whether it has this operator or input.
    pub fn uses(&self, operator: &str) -> bool {
        self.nodes.iter().any(|node| node.operator == operator)
    }

    fn add(&mut self, line: &str) -> Option<()> {
        if !line.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic()) {
            return None;
        }

        let (code, comment) = line.split_once(" # ").unwrap_or((line, ""));
        match code.split(' ').collect_vec()[..] {
            ["term", name, node] => {
                let LossArgument::Node(node) = self.argument(node)? else {
                    return None;
                };
                // The losses of the kinds of views have such names.
                let is_taken = name.ends_with("_views") || self.terms.iter().any(|(other, _)| other == name);
                (is_name(name) && !is_taken).then(|| self.terms.push((name.to_owned(), node)))
            }
            [operator, ref words @ ..] if is_name(operator) => {
                let arguments = words
                    .iter()
                    .map(|word| self.argument(word))
                    .collect::<Option<_>>()?;
                self.nodes.push(LossNode {
                    operator: operator.to_owned(),
                    arguments,
                    comment: comment.to_owned(),
                });
                Some(())
            }
            _ => None,
        }
    }

    fn argument(&self, word: &str) -> Option<LossArgument> {
        if let Some(node) = word.strip_prefix('%') {
            let earlier = node.parse().ok().filter(|node| *node < self.nodes.len());
            return earlier.map(LossArgument::Node);
        }
        match word.parse::<i64>() {
            Ok(integer) if integer.unsigned_abs() <= LARGEST_INTEGER => Some(LossArgument::Integer(integer)),
            _ => word.parse().ok().map(LossArgument::Float),
        }
    }
}

impl Training {
    /// Returns the user's loss, if the run has one. The error is a clause about the value of `loss_function`.
    pub fn function(&self) -> Result<Option<LossFunction>, String> {
        if !self.loss.is_function() {
            return Ok(None);
        }
        if self.loss_function.is_empty() {
            return Err("must name a file of m2t.save_loss".to_owned());
        }

        let function = LossFunction::parse(&self.loss_function)?;
        if self.loss == Loss::FunctionStudent && function.uses("prediction") {
            return Err(
                "takes a prediction, but a student without a teacher has no predictor; take its projection"
                    .to_owned(),
            );
        }
        Ok(Some(function))
    }

    /// Returns the name and the digest of the user's loss.
    pub fn loss_label(&self) -> String {
        label(&self.loss_function)
    }
}

/// Whether a value of the key is the loss itself, rather than a path.
pub(super) fn is_text(value: &str) -> bool {
    value.starts_with(MAGIC)
}

/// Returns name and digest of a loss, as in `vicreg@5d41402abc4b2a76`. A path stays as it is.
pub(super) fn label(value: &str) -> String {
    if !is_text(value) {
        return value.to_owned();
    }
    let name = value.split([' ', ';', '\n']).nth(2).filter(|name| is_name(name));
    let digest = blake3::hash(value.as_bytes()).to_hex();
    format!("{}@{}", name.unwrap_or("loss"), &digest[..16])
}

/// Returns the value of any key as people see it.
pub(super) fn shown(key: &str, value: toml::Value) -> toml::Value {
    match value.as_str() {
        Some(text) if key == KEY => label(text).into(),
        _ => value,
    }
}

fn is_name(name: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
    (1..=40).contains(&name.len()) && name.chars().all(is_plain)
}
