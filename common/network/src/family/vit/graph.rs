//! The graph of a ViT, whose features are the class token after the last norm. Shapes: B images, T tokens, D channels.

use super::{CLASS_TOKEN, LAYER_SCALES, PATCHES, POSITIONS, REGISTERS, Vit};
use crate::graph::builder::{Builder, IMAGES, Initial, convolution};
use crate::graph::feature_map::MapLayout;
use crate::graph::{Op, Unary};

struct VitGraph<'a> {
    vit: &'a Vit,
    graph: Builder,
    /// Patches along a side.
    grid: i64,
    n_tokens: i64,
    head_width: i64,
    /// Cosines and sines of the rotary positions, [T, D / heads].
    rotation: Option<[usize; 2]>,
}

/// Its last block computes only the class token.
pub(super) fn build(vit: &Vit, pixels: u32) -> Builder {
    let mut own = VitGraph::new(vit, pixels);
    let tokens = own.blocks(1);

    let class_token = own.graph.reshape(tokens, &[-1, vit.width()]);
    own.normalise("layernorm", class_token);
    own.graph
}

pub(super) fn build_with_map(vit: &Vit, pixels: u32) -> Builder {
    let mut own = VitGraph::new(vit, pixels);
    let tokens = own.blocks(own.n_tokens);
    let tokens = own.normalise("layernorm", tokens);
    own.graph.end_stage(
        tokens,
        MapLayout::Tokens {
            skipped: (own.n_tokens - own.grid.pow(2)) as u32,
        },
    );

    let class_token = own.graph.narrow(tokens, 1, 0, 1);
    own.graph.reshape(class_token, &[-1, vit.width()]);
    own.graph
}

impl<'a> VitGraph<'a> {
    fn new(vit: &'a Vit, pixels: u32) -> Self {
        let grid = i64::from(pixels) / i64::from(vit.patch);
        let mut own = Self {
            vit,
            graph: Builder::new(pixels),
            grid,
            n_tokens: 1 + i64::from(vit.n_registers) + grid * grid,
            head_width: vit.width() / i64::from(vit.config.n_heads()),
            rotation: None,
        };
        if let Some(base) = vit.config.rotary_base() {
            let angles = own.angles(base);
            own.rotation =
                Some([Unary::Cos, Unary::Sin].map(|function| own.graph.node(Op::Unary(function), &[angles])));
        }
        own
    }

    /// Returns the first `n_read` tokens after the last block.
    fn blocks(&mut self, n_read: i64) -> usize {
        let hidden_widths = &self.vit.hidden_widths;
        let mut tokens = self.embed();
        for (number, &hidden_width) in hidden_widths.iter().enumerate() {
            let n_queries = if number + 1 == hidden_widths.len() {
                n_read
            } else {
                self.n_tokens
            };
            let block = format!("encoder.layer.{number}");
            tokens = self.attend(&block, tokens, n_queries);
            tokens = self.mlp(&block, tokens, hidden_width.into());
        }
        tokens
    }

    /// Returns the class token, the registers and the patches, [B, T, D].
    fn embed(&mut self) -> usize {
        let width = self.vit.width();
        let patch = i64::from(self.vit.patch);
        let mut patches = self.layer(
            PATCHES,
            convolution(patch, 0, 1),
            IMAGES,
            &[width, 3, patch, patch],
        );
        let mut class_token = self
            .graph
            .tensor(CLASS_TOKEN, &[1, 1, width], Initial::Constant(0.0));
        if self.rotation.is_none() {
            let [of_class, of_patches] = self.positions();
            class_token = self.graph.add(class_token, of_class);
            patches = self.graph.add(patches, of_patches);
        }

        let graph = &mut self.graph;
        let mut parts = vec![graph.node(
            Op::Expand {
                shape: vec![-1, 1, width],
            },
            &[class_token],
        )];
        if let n @ 1.. = i64::from(self.vit.n_registers) {
            let registers = graph.tensor(REGISTERS, &[1, n, width], Initial::Random);
            parts.push(graph.node(
                Op::Expand {
                    shape: vec![-1, n, width],
                },
                &[registers],
            ));
        }

        let rows = graph.reshape(patches, &[-1, width, self.grid.pow(2)]);
        parts.push(graph.permute(rows, &[0, 2, 1]));
        graph.node(Op::Cat { dim: 1 }, &parts)
    }

    /// Returns the position embedding of the class token, and those of the patches, [1, D, grid, grid].
    fn positions(&mut self) -> [usize; 2] {
        let graph = &mut self.graph;
        let side = i64::from(self.vit.grid);
        let all = graph.tensor(
            POSITIONS,
            &[1, 1 + side * side, self.vit.width()],
            Initial::Random,
        );
        let of_class = graph.narrow(all, 1, 0, 1);

        let mut grid = graph.narrow(all, 1, 1, side * side);
        grid = graph.reshape(grid, &[1, side, side, self.vit.width()]);
        grid = graph.permute(grid, &[0, 3, 1, 2]);
        if side != self.grid {
            grid = graph.node(
                Op::Resize {
                    side: self.grid,
                    method: self.vit.config.resizing(),
                },
                &[grid],
            );
        }
        [of_class, grid]
    }

    /// The angles grow with a patch's row or column. Class token and registers are not rotated.
    fn angles(&mut self, base: f64) -> usize {
        let grid = self.grid;
        let n_frequencies = self.head_width / 4;
        let usual = (0..n_frequencies).map(|i| base.powf(i as f64 / n_frequencies as f64));
        let stored = self.vit.config.m2t_rope_periods.clone();
        let periods = stored
            .filter(|own| own.len() as i64 == n_frequencies)
            .unwrap_or_else(|| usual.collect());

        let mut angles = vec![0.0; ((self.n_tokens - grid * grid) * self.head_width) as usize];
        for place in (0..grid * grid).flat_map(|patch| [patch / grid, patch % grid].repeat(2)) {
            // From -1 to 1 over the image.
            let centre = (2 * place + 1) as f64 / grid as f64 - 1.0;
            angles.extend(
                periods
                    .iter()
                    .map(|period| std::f64::consts::TAU * centre / period),
            );
        }
        self.graph
            .constant(vec![self.n_tokens as usize, self.head_width as usize], &angles)
    }

    /// Returns the first `n_queries` tokens after a block's attention.
    fn attend(&mut self, block: &str, tokens: usize, n_queries: i64) -> usize {
        let width = self.vit.width();
        let normalised = self.normalise(
            &format!("{block}.{}", self.vit.config.names_in_block()[0]),
            tokens,
        );
        let roles = [
            ("query", n_queries),
            ("key", self.n_tokens),
            ("value", self.n_tokens),
        ];
        let [query, key, value] = roles
            .map(|(role, n)| self.project(&format!("{block}.attention.attention.{role}"), normalised, n));
        let query = self.rotate(query, n_queries);
        let key = self.rotate(key, self.n_tokens);

        let scale = (self.head_width as f64).sqrt().recip();
        let mut x = self.graph.node(Op::Attention { scale }, &[query, key, value]);
        x = self.graph.permute(x, &[0, 2, 1, 3]);
        x = self.graph.reshape(x, &[-1, n_queries, width]);
        x = self.layer(
            &format!("{block}.attention.output.dense"),
            Op::Linear,
            x,
            &[width, width],
        );

        let shortcut = self.first_tokens(tokens, 1, n_queries);
        self.end_branch(&format!("{block}.{}", LAYER_SCALES[0]), x, shortcut)
    }

    /// Returns [B, heads, n, D / heads].
    fn project(&mut self, name: &str, tokens: usize, n: i64) -> usize {
        let width = self.vit.width();
        let mut x = self.first_tokens(tokens, 1, n);
        x = self.layer(name, Op::Linear, x, &[width, width]);
        x = self
            .graph
            .reshape(x, &[-1, n, width / self.head_width, self.head_width]);
        self.graph.permute(x, &[0, 2, 1, 3])
    }

    /// Rotates channel i of a head's first half against channel i of its second. `x` has the first `n` tokens.
    fn rotate(&mut self, x: usize, n: i64) -> usize {
        let Some(rotation) = self.rotation else {
            return x;
        };
        let [cos, sin] = rotation.map(|table| self.first_tokens(table, 0, n));

        let graph = &mut self.graph;
        let half = self.head_width / 2;
        let [first, second] = [0, half].map(|start| graph.narrow(x, 3, start, half));
        let negated = graph.node(Op::Unary(Unary::Neg), &[second]);
        let turned = graph.node(Op::Cat { dim: 3 }, &[negated, first]);

        let along = graph.multiply(x, cos);
        let across = graph.multiply(turned, sin);
        graph.add(along, across)
    }

    fn mlp(&mut self, block: &str, tokens: usize, hidden_width: i64) -> usize {
        let config = &self.vit.config;
        let width = self.vit.width();
        let [_, norm, hidden, output] = config.names_in_block().map(|layer| format!("{block}.{layer}"));
        let activation = Op::Unary(config.activation());

        let mut x = self.normalise(&norm, tokens);
        if config.is_gated() {
            x = self.layer(&hidden, Op::Linear, x, &[2 * hidden_width, width]);
            let [gate, values] = [0, hidden_width].map(|start| self.graph.narrow(x, 2, start, hidden_width));
            x = self.graph.node(activation, &[gate]);
            x = self.graph.multiply(x, values);
        } else {
            x = self.layer(&hidden, Op::Linear, x, &[hidden_width, width]);
            x = self.graph.node(activation, &[x]);
        }

        x = self.layer(&output, Op::Linear, x, &[width, hidden_width]);
        self.end_branch(&format!("{block}.{}", LAYER_SCALES[1]), x, tokens)
    }

    fn end_branch(&mut self, scale: &str, mut x: usize, shortcut: usize) -> usize {
        if self.vit.has(scale) {
            let scale = self
                .graph
                .tensor(scale, &[self.vit.width()], Initial::Constant(1.0));
            x = self.graph.multiply(x, scale);
        }
        self.graph.add(x, shortcut)
    }

    fn first_tokens(&mut self, x: usize, dim: u8, n: i64) -> usize {
        if n == self.n_tokens {
            x
        } else {
            self.graph.narrow(x, dim, 0, n)
        }
    }

    fn normalise(&mut self, name: &str, x: usize) -> usize {
        let epsilon = self.vit.config.epsilon();
        self.graph
            .layer(name, Op::LayerNorm { epsilon }, x, &[self.vit.width()])
    }

    fn layer(&mut self, name: &str, op: Op, x: usize, shape: &[i64]) -> usize {
        if self.vit.has(&format!("{name}.bias")) {
            self.graph.layer(name, op, x, shape)
        } else {
            self.graph.layer_without_bias(name, op, x, shape)
        }
    }
}
