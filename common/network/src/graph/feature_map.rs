//! The feature map of a network: the values before its pooling, which have a position in the image.
//!
//! A ViT's map is its patch tokens. That of a convnet has two parts, its last two stages, because the last alone is too coarse.

use serde::Deserialize;

use super::{Graph, Node, Op, Shape};

const MOST_PARTS: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MapPart {
    pub node: usize,
    pub layout: MapLayout,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
pub enum MapLayout {
    /// [B, C, H, W].
    ChannelsFirst,
    /// [B, H, W, C].
    ChannelsLast,
    /// [B, T, C]. After the `skipped` ones, the tokens are the rows of a grid.
    Tokens { skipped: u32 },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MapShape {
    /// Number of channels.
    pub width: i64,
    pub side: i64,
}

impl Graph {
    /// Fails with a clause unless each part is a square grid for each image, and the finest comes first.
    pub fn map_shapes(&self) -> Result<Vec<MapShape>, String> {
        let shapes: Option<Vec<_>> = self.map.iter().map(|part| part.shape(self)).collect();
        match shapes {
            Some(shapes) if shapes.len() <= MOST_PARTS && shapes.is_sorted_by_key(|shape| -shape.side) => {
                Ok(shapes)
            }
            _ => Err(format!(
                "its feature map at {} pixels is not one or two square grids, the finer first",
                self.pixels
            )),
        }
    }

    /// Adds a node [B, H, W, C] for each part of the map, and makes that the part. No other node reads it, so an interpreter keeps it.
    pub(crate) fn expose_map(&mut self) {
        let features = self.nodes.len() - 1;
        let shapes = self.map_shapes().expect("the map is checked");

        for (MapPart { mut node, layout }, MapShape { width, side }) in
            std::mem::take(&mut self.map).into_iter().zip(shapes)
        {
            let shape = vec![-1, side, side, width];
            if let MapLayout::Tokens { skipped: start } = layout {
                let end = start + (side * side) as u32;
                node = self.append(
                    Op::Slice {
                        dim: 1,
                        start,
                        end,
                        step: 1,
                    },
                    node,
                    vec![-1, side * side, width],
                );
            }

            let op = match layout {
                MapLayout::ChannelsFirst => Op::Permute {
                    order: vec![0, 2, 3, 1],
                },
                _ => Op::Reshape { shape: shape.clone() },
            };
            let node = self.append(op, node, shape);
            self.map.push(MapPart {
                node,
                layout: MapLayout::ChannelsLast,
            });
        }

        let shape = self.nodes[features].shape.clone();
        self.append(Op::Reshape { shape: shape.clone() }, features, shape);
    }

    fn append(&mut self, op: Op, input: usize, shape: Shape) -> usize {
        self.nodes.push(Node {
            op,
            inputs: vec![input],
            layer: String::new(),
            shape,
        });
        self.nodes.len() - 1
    }
}

impl MapPart {
    fn shape(self, graph: &Graph) -> Option<MapShape> {
        match (self.layout, &graph.nodes.get(self.node)?.shape[..]) {
            (MapLayout::ChannelsFirst, &[-1, width, side, across])
            | (MapLayout::ChannelsLast, &[-1, side, across, width]) => {
                (side == across).then_some(MapShape { width, side })
            }
            (MapLayout::Tokens { skipped }, &[-1, n_tokens, width]) => {
                let n_patches = n_tokens - i64::from(skipped);
                let side = n_patches.checked_isqrt()?;
                (side > 0 && side * side == n_patches).then_some(MapShape { width, side })
            }
            _ => None,
        }
    }
}
