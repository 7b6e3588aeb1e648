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

        for part in std::mem::take(&mut self.map) {
            let MapPart { mut node, layout } = part;
            let [rows, columns, width] = part.grid(self).expect("the map is checked");
            let shape = vec![-1, rows, columns, width];
            if let MapLayout::Tokens { skipped: start } = layout {
                let end = start + (rows * columns) as u32;
                node = self.append(
                    Op::Slice {
                        dim: 1,
                        start,
                        end,
                        step: 1,
                    },
                    node,
                    vec![-1, rows * columns, width],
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
    /// Returns its rows, columns and channels.
    fn grid(self, graph: &Graph) -> Option<[i64; 3]> {
        match (self.layout, &graph.nodes.get(self.node)?.shape[..]) {
            (MapLayout::ChannelsFirst, &[-1, width, rows, columns])
            | (MapLayout::ChannelsLast, &[-1, rows, columns, width]) => Some([rows, columns, width]),
            (MapLayout::Tokens { skipped }, &[-1, n_tokens, width]) => {
                // The grid has the proportions of the image.
                let [down, across] = graph.size().sides();
                let n_patches = n_tokens - i64::from(skipped);
                let rows = n_patches
                    .checked_mul(down)?
                    .checked_div(across)?
                    .checked_isqrt()?;
                let columns = rows * across / down.max(1);
                (rows > 0 && rows * columns == n_patches).then_some([rows, columns, width])
            }
            _ => None,
        }
    }

    fn shape(self, graph: &Graph) -> Option<MapShape> {
        let [side, columns, width] = self.grid(graph)?;
        (side == columns).then_some(MapShape { width, side })
    }
}
