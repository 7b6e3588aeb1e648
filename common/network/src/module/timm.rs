//! Recognises a module that is a plain ViT of timm, which `timm.create_model` can therefore build again.
//!
//! timm does not record the arguments of a model, and its tensors do not show an activation or a pooling. So the module's graph must
//! have the layers of the ViT that its tensors describe.

use std::io;

use itertools::Itertools;
use serde_json::{Value, json};

use super::Module;
use crate::family::{Described, Library, StateDict};
use crate::graph::{Graph, Op, Size};
use crate::tensors::source::SourceTensor;

/// What a graph does, without the moves of its values.
#[derive(PartialEq)]
enum Layer<'a> {
    /// It is spelt in float32 or in float64, so its scale is rounded.
    Attention(f32),
    Other(&'a Op),
}

impl Module {
    /// Describes the module for timm and for images of this size; `None` unless it is a plain ViT. `name` is its architecture.
    pub fn as_timm_vit(&self, name: &str, state_dict: &StateDict, pixels: u32) -> Option<Library> {
        let graph = &self.graphs[0];
        let attention = graph
            .nodes
            .iter()
            .find(|node| matches!(node.op, Op::Attention { .. }))?;
        let &[_, n_heads, _, _] = &attention.shape[..] else {
            return None;
        };

        let shapes = state_dict.iter().map(|(name, tensor)| {
            let unread = SourceTensor::new(tensor.shape.clone(), || Err(io::ErrorKind::Unsupported.into()));
            (name.clone(), unread)
        });
        let stated = json!({ "architecture": name, "pretrained_cfg": {} });
        let config = match Described::of(&stated) {
            Some(Ok(Described::Vit)) => stated,
            _ => Value::Null,
        };
        let (vit, tensors) = Described::Vit
            .read(&config, shapes.collect(), u32::try_from(n_heads).ok())
            .ok()?;

        let family = vit.family();
        if !vit.shapes().ok()?.keys().eq(tensors.keys()) || !pixels.is_multiple_of(family.stride()) {
            return None;
        }
        let plain = family.build(Size::square(graph.pixels)).finish().ok()?;
        let library = family.library(None);
        (layers(&plain) == layers(graph) && matches!(library, Library::Timm { .. })).then_some(library)
    }
}

/// Returns the layers that depend on the images, in order. Queries, keys and values may come from one layer or from three.
fn layers(graph: &Graph) -> Vec<Layer<'_>> {
    let mut sees_images: Vec<bool> = Vec::new();
    let mut layers = Vec::new();
    for node in &graph.nodes {
        let is_seen = node.op == Op::Images || node.inputs.iter().any(|&input| sees_images[input]);
        sees_images.push(is_seen);
        match node.op {
            _ if !is_seen => {}
            Op::Reshape { .. } | Op::Permute { .. } | Op::Slice { .. } | Op::Cat { .. } => {}
            Op::Attention { scale } => layers.push(Layer::Attention(scale as f32)),
            ref op => layers.push(Layer::Other(op)),
        }
    }
    layers.into_iter().dedup().collect()
}
