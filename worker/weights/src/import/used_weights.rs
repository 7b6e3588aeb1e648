//! The digest of those tensors of a backbone file that decide its features.
//!
//! A script may draw the others anew at each start: an unused classifier, or the first matrices of new LoRA adapters. The file
//! then still stands for the weights that a run began with.

use std::collections::BTreeSet;
use std::io;

use super::content::About;
use crate::backbone::Backbone;
use crate::source_tensors::SourceTensors;

/// The key of the metadata that lists the trained parameters on which the features do not depend yet.
const INERT_KEY: &str = "m2t_inert_parameters";

pub(super) fn digest(backbone: &Backbone, tensors: &SourceTensors, about: &About) -> io::Result<String> {
    let inert = about
        .get(INERT_KEY)
        .and_then(|json| serde_json::from_str(json).ok());
    let inert: BTreeSet<String> = inert.unwrap_or_default();

    let mut hasher = blake3::Hasher::new();
    hasher.update(backbone.summary.graph_digest.as_bytes());
    for name in backbone.used_names().difference(&inert) {
        hasher.update(blake3::hash(name.as_bytes()).as_bytes());
        hasher.update(blake3::hash(&(tensors[name].read)()?.bytes).as_bytes());
    }
    Ok(hasher.finalize().to_string())
}
