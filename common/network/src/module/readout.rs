//! Where a user's module has its features. `python/m2t_backbone/_readout.py` has the same type.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::graph::{Graph, Op};

/// The names that classifiers usually have.
const HEADS: [&str; 4] = ["fc", "head", "heads", "classifier"];
const LONGEST_NAME: usize = 200;

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Readout {
    layer: String,
    take: Take,
    entry: String,
    grey: bool,
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
enum Take {
    Output,
    Input,
    PreLogits,
}

impl Readout {
    /// Returns the expression that creates it in Python.
    pub fn in_python(&self) -> String {
        // A backtick could end the fence of a card's code.
        let quoted = |name: &str| json!(name).to_string().replace('`', "\\x60");

        let mut arguments = format!("layer={}, take={}", quoted(&self.layer), json!(self.take));
        if !self.entry.is_empty() {
            arguments += &format!(", entry={}", quoted(&self.entry));
        }
        if self.grey {
            arguments += ", grey=True";
        }
        format!("m2t_backbone.Readout({arguments})")
    }

    pub(super) fn is_whole_module(&self) -> bool {
        self.layer.is_empty() && self.entry.is_empty() && matches!(self.take, Take::Output)
    }
}

impl fmt::Display for Readout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = [&self.layer, &self.entry]
            .into_iter()
            .find(|name| !name.is_empty());
        let name = name.map_or("the module".to_owned(), |name| plain(name));
        match self.take {
            Take::Output => write!(f, "the output of {name}"),
            Take::Input => write!(f, "the input of {name}"),
            Take::PreLogits => write!(f, "{name}, before its classifier"),
        }
    }
}

/// Returns the last layer with weights, as `NAME (CLASS)`.
pub(super) fn last_layer(graph: &Graph) -> String {
    let has_weights = |op: &Op| matches!(op, Op::Tensor { name, .. } if !name.starts_with('#'));
    let last = graph.nodes.iter().rfind(|node| has_weights(&node.op));
    last.map_or_else(String::new, |node| plain(&node.layer))
}

/// Returns the last layer if it is linear, and has the name of a classifier.
pub(super) fn classifier(graph: &Graph) -> Option<String> {
    let last = graph.nodes.last()?;
    let is_head = last.layer.split(['.', ' ']).any(|part| HEADS.contains(&part));
    (last.op == Op::Linear && is_head).then(|| plain(&last.layer))
}

/// Returns a name from the file as text that is safe in terminals, pages and cards.
pub(super) fn plain(name: &str) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "_.-() ".contains(c);
    let chars = name.chars().take(LONGEST_NAME);
    chars.map(|c| if is_plain(c) { c } else { '_' }).collect()
}
