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
//!
//! Version 2 adds numbers and state. Its first graph computes the state's first values, and the second counts its nodes anew.
//! ```text
//! key rate 0.1              the key loss_options.rate with its default; the operator `number 0` reads the first key
//! full 0.0 256
//! buffer centre %0 low_dim  or `parameter`: name, first value and shape, in numbers, sizes and keys
//! forward
//! state 0                   the first tensor of the state
//! …
//! update 0 %7               the value that this buffer has after the step
//! ```
//! Large tensors follow `end` as little-endian float32, and `stored` reads them. The text in a recipe then has the line `file DIGEST`.

mod fitting;
mod slices;

use itertools::Itertools;
use serde_json::Number;

pub use fitting::LossTensor;
pub use slices::WholeRanks;

pub(super) const KEY: &str = super::key::loss_function.key.name;
const MAGIC: &str = "m2t-loss ";
const END: &[u8] = b"\nend\n";
const MOST_TERMS: usize = 16;
/// Larger integers could overflow in libtorch's arithmetic on sizes.
const LARGEST_INTEGER: u64 = 1 << 40;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct LossFunction {
    pub name: String,
    pub nodes: Vec<LossNode>,
    /// The name and the node of each term.
    pub terms: Vec<(String, usize)>,
    /// The numbers that a recipe can set, with their values.
    pub keys: Vec<(String, Number)>,
    /// Computes the first values of the state.
    pub start: Vec<LossNode>,
    pub state: Vec<DeclaredTensor>,
    /// The place in the state and the node of each buffer that a step changes.
    pub updates: Vec<(usize, usize)>,
    /// BLAKE3 of the file, if that has tensors.
    pub file: Option<String>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct DeclaredTensor {
    name: String,
    pub is_parameter: bool,
    /// Of [`LossFunction::start`].
    pub node: usize,
    /// Numbers, or the names of sizes and keys.
    shape: Vec<String>,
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

    /// Of the largest tensor that it may compute, which has 4 GiB in float32.
    pub const MOST_ELEMENTS: f64 = (1 << 30) as f64;

    /// With its tensors.
    pub const MOST_FILE_BYTES: u64 = (1 << 30) + Self::MOST_BYTES as u64;

    /// Splits the content of a file into its text and its tensors.
    pub fn split_file(content: &[u8]) -> (&[u8], &[u8]) {
        let head = &content[..content.len().min(2 * Self::MOST_BYTES)];
        let end = head.windows(END.len()).position(|bytes| bytes == END);
        let (text, tensors) = content.split_at(end.map_or(content.len(), |end| end + END.len()));
        (
            text,
            if tensors.trim_ascii().is_empty() {
                &[]
            } else {
                tensors
            },
        )
    }

    /// Returns the value of `loss_function` for the content of a file. The error is a clause about the file.
    pub fn text_of_file(content: &[u8]) -> Result<String, String> {
        let (text, tensors) = Self::split_file(content);
        let text = String::from_utf8_lossy(text);
        let text = text.trim_start_matches('\u{feff}').trim_end();
        let mut lines = text.lines().map(str::to_owned).collect_vec();
        let n_needed = Self::parse(text)?.n_stored_bytes();
        let n_needed = n_needed.ok_or("has a damaged description of its tensors; save it again")?;

        // The text in a recipe comes without its tensors.
        if n_needed > 0 && !tensors.is_empty() {
            if tensors.len() < n_needed {
                return Err(format!(
                    "is cut off after {} of the {n_needed} bytes of its tensors; copy or save it again",
                    tensors.len()
                ));
            }
            lines.insert(1, format!("file {}", blake3::hash(content).to_hex()));
        }
        Ok(lines.join(";"))
    }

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
        let name = header
            .strip_prefix("m2t-loss 1 ")
            .or(header.strip_prefix("m2t-loss 2 "));
        let Some(name) = name.filter(|name| is_name(name)) else {
            return Err("is damaged, or from a newer m2t; save it again with this release".to_owned());
        };

        let mut function = Self {
            name: name.to_owned(),
            ..Self::default()
        };
        for (number, line) in (2..).zip(lines) {
            function
                .add(line)
                .ok_or_else(|| format!("is damaged in line {number}; save it again"))?;
        }
        if !(1..=MOST_TERMS).contains(&function.terms.len()) {
            return Err(format!("must have 1 to {MOST_TERMS} terms"));
        }
        if function
            .state
            .iter()
            .any(|tensor| tensor.node >= function.start.len())
        {
            return Err("lacks the first values of its state; save it again".to_owned());
        }
        Ok(function)
    }

    /// Whether it has this operator or input.
    pub fn uses(&self, operator: &str) -> bool {
        self.nodes.iter().any(|node| node.operator == operator)
    }

    /// Whether it is called once per step, and not for each pair of views.
    pub fn takes_all_views(&self) -> bool {
        self.uses("views")
    }

    /// Whether both differ only in the numbers that their state was saved with, as those of a module with random weights do.
    pub fn differs_only_in_saved_state(&self, other: &Self) -> bool {
        self != other && self.without_saved_state() == other.without_saved_state()
    }

    fn without_saved_state(&self) -> Self {
        let mut own = Self {
            file: None,
            ..self.clone()
        };
        for node in own.start.iter_mut().filter(|node| node.operator == "constant") {
            node.arguments.clear();
        }
        own
    }

    /// Whether the first values or the shapes of the state depend on a key.
    pub(super) fn starts_from(&self, key: &str) -> bool {
        let Some(place) = self.keys.iter().position(|(name, _)| name == key) else {
            return false;
        };
        let reads = |node: &LossNode| {
            node.operator == "number" && node.arguments == [LossArgument::Integer(place as i64)]
        };
        self.start.iter().any(reads)
    }

    /// Returns the bytes that must follow the text, or `None` if a `stored` has no valid offset and shape.
    fn n_stored_bytes(&self) -> Option<usize> {
        let size = |argument: &LossArgument| match *argument {
            LossArgument::Integer(size) => usize::try_from(size).ok(),
            LossArgument::Node(_) | LossArgument::Float(_) => None,
        };

        let mut n_numbers = 0;
        for node in self.start.iter().filter(|node| node.operator == "stored") {
            let (offset, shape) = node.arguments.split_first()?;
            let n_elements = shape
                .iter()
                .try_fold(1, |n: usize, side| n.checked_mul(size(side)?))?;
            n_numbers = n_numbers.max(n_elements.checked_add(size(offset)?)?);
        }
        n_numbers.checked_mul(size_of::<f32>())
    }

    fn add(&mut self, line: &str) -> Option<()> {
        if !line.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic()) {
            return None;
        }

        let (code, comment) = line.split_once(" # ").unwrap_or((line, ""));
        match code.split(' ').collect_vec()[..] {
            ["term", name, node] => {
                let node = self.node(node)?;
                // The losses of the kinds of views have such names.
                let is_taken = name.ends_with("_views") || self.terms.iter().any(|(other, _)| other == name);
                (is_name(name) && !is_taken).then(|| self.terms.push((name.to_owned(), node)))
            }
            ["key", name, default] => {
                let default = default.parse().ok()?;
                let is_new = self.keys.iter().all(|(other, _)| other != name);
                (is_name(name) && is_new).then(|| self.keys.push((name.to_owned(), default)))
            }
            ["file", digest] => {
                self.file = Some(blake3::Hash::from_hex(digest).ok()?.to_string());
                Some(())
            }
            [kind @ ("parameter" | "buffer"), name, node, ref shape @ ..] => {
                let tensor = DeclaredTensor {
                    name: name.to_owned(),
                    is_parameter: kind == "parameter",
                    node: self.node(node)?,
                    shape: shape.iter().map(ToString::to_string).collect(),
                };
                let is_new = self.start.is_empty() && self.state.iter().all(|other| other.name != name);
                (is_name(name) && is_new).then(|| self.state.push(tensor))
            }
            ["forward"] => {
                let is_first = self.start.is_empty() && self.terms.is_empty() && self.updates.is_empty();
                is_first.then(|| self.start = std::mem::take(&mut self.nodes))
            }
            ["update", place, node] => {
                let update = (place.parse::<usize>().ok()?, self.node(node)?);
                (!self.state.get(update.0)?.is_parameter).then(|| self.updates.push(update))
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

    fn node(&self, word: &str) -> Option<usize> {
        let number = word.strip_prefix('%')?.parse().ok();
        number.filter(|node| *node < self.nodes.len())
    }

    fn argument(&self, word: &str) -> Option<LossArgument> {
        if word.starts_with('%') {
            return self.node(word).map(LossArgument::Node);
        }
        match word.parse::<i64>() {
            Ok(integer) if integer.unsigned_abs() <= LARGEST_INTEGER => Some(LossArgument::Integer(integer)),
            _ => word.parse().ok().map(LossArgument::Float),
        }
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
