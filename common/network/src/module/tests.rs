//! Reads the feature map of a stored file of version 3, whole and damaged.

use serde_json::{Value, json};

use super::*;
use crate::graph::feature_map::MapLayout;

/// Two stages for 16 and 8 pixels: a convolution to 4 channels, and 6 channels as tokens behind a class token.
const STORED: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../tests/released/backbone-3/stages.safetensors"
);

fn metadata(file: &[u8]) -> BTreeMap<String, String> {
    let (_, header) = SafeTensors::read_metadata(file).unwrap();
    header.metadata().clone().unwrap().into_iter().collect()
}

fn read(change: impl FnOnce(&mut Value)) -> Result<(Module, BackboneSummary), BackboneError> {
    let file = std::fs::read(STORED)?;
    let mut description: Value = metadata(&file)[KEY].parse().unwrap();
    change(&mut description);

    let tensors = SafeTensors::deserialize(&file).unwrap().tensors();
    let shapes = tensors.iter().map(|(name, view)| (name.as_str(), view.shape()));
    let definition = definition(&description.to_string(), shapes, |name| {
        panic!("{name} is frozen")
    })?;

    let about = metadata(&definition);
    let (module, _, summary) = Module::parse(&definition, |key| &about[key])?;
    Ok((module, summary))
}

#[test]
fn a_stored_file_of_version_3_keeps_its_map() {
    let (module, summary) = read(|_| ()).unwrap();
    assert_eq!(summary.map.as_deref(), Some("the maps of stem and norm"));
    assert_eq!(summary.map_width, Some(10));

    for (graph, expected) in module.graphs.iter().zip([[[4, 4], [6, 2]], [[4, 2], [6, 1]]]) {
        let shapes = graph.map_shapes().unwrap();
        assert_eq!(
            Vec::from_iter(shapes.iter().map(|shape| [shape.width, shape.side])),
            expected
        );
        assert_eq!(graph.map[0].layout, MapLayout::ChannelsFirst);
        assert_eq!(graph.map[1].layout, MapLayout::Tokens { skipped: 1 });
    }
}

#[test]
fn rejects_a_map_that_does_not_fit_every_graph() {
    for (pointer, value, words) in [
        ("/graphs/1/map/0/node", json!(9999), "at 8 pixels"),
        ("/graphs/1/map/0/layout", json!("channels_last"), "at 8 pixels"),
        (
            "/graphs/0/map/1/layout/tokens/skipped",
            json!(u32::MAX),
            "at 16 pixels",
        ),
        ("/graphs/1/map/0/node", json!(0), "the same channels"),
        ("/graphs/1/map", json!([]), "the same channels"),
        ("/map_layers", json!(["stem"]), "one layer for each part"),
        ("/version", json!(2), "has no feature map"),
        ("/version", json!(4), "upgrade m2t"),
    ] {
        let result = read(|description| *description.pointer_mut(pointer).unwrap() = value);
        let error = result.err().expect(pointer).to_string();
        assert!(error.contains(words), "{pointer}: {error}");
    }
}
