//! The graph of a ViT, whose features are the class token after the last norm. Shapes: B images, T tokens, D channels.

use super::{CLASS_TOKEN, LAYER_SCALES, PATCHES, POSITIONS, REGISTERS, Vit};
use crate::graph::builder::{Builder, IMAGES, Initial, convolution};
use crate::graph::feature_map::MapLayout;
use crate::graph::{Op, Size, Unary};

struct VitGraph<'a> {
    vit: &'a Vit,
    graph: Builder,
    /// Rows and columns of patches.
    grid: [i64; 2],
    n_patches: i64,
    /// Patches of an image, unless it has all.
    n_kept: Option<i64>,
    /// Class token and registers.
    n_leading: i64,
    n_tokens: i64,
    head_width: i64,
    /// Cosines and sines of the rotary positions: [T, D / heads], or [B, 1, T, D / heads] for kept patches.
    rotation: Option<[usize; 2]>,
}

/// Its last block computes only the class token.
pub(super) fn build(vit: &Vit, size: Size, n_kept: Option<i64>) -> Builder {
    let mut own = VitGraph::new(vit, size, n_kept);
    let tokens = own.blocks(1);

    let class_token = own.graph.reshape(tokens, &[-1, vit.width()]);
    own.normalise("layernorm", class_token);
    own.graph
}

pub(super) fn build_with_map(vit: &Vit, size: Size) -> Builder {
    let mut own = VitGraph::new(vit, size, None);
    let tokens = own.blocks(own.n_tokens);
    let tokens = own.normalise("layernorm", tokens);
    own.graph.end_stage(
        tokens,
        MapLayout::Tokens {
            skipped: own.n_leading as u32,
        },
    );

    let class_token = own.graph.narrow(tokens, 1, 0, 1);
    own.graph.reshape(class_token, &[-1, vit.width()]);
    own.graph
}

impl<'a> VitGraph<'a> {
    fn new(vit: &'a Vit, size: Size, n_kept: Option<i64>) -> Self {
        let n_leading = 1 + i64::from(vit.n_registers);
        let grid = size.sides().map(|side| side / i64::from(vit.patch));
        let n_patches = grid[0] * grid[1];
        let mut own = Self {
            vit,
            graph: Builder::new(size),
            grid,
            n_patches,
            n_kept,
            n_leading,
            n_tokens: n_leading + n_kept.unwrap_or(n_patches),
            head_width: vit.width() / i64::from(vit.config.n_heads()),
            rotation: None,
        };
        if let Some(base) = vit.config.rotary_base() {
            let angles = own.angles(base);
            own.rotation = Some([Unary::Cos, Unary::Sin].map(|function| own.table(function, angles)));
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
        let mut patches = match self.n_kept {
            None => self.layer(
                PATCHES,
                convolution(patch, 0, 1),
                IMAGES,
                &[width, 3, patch, patch],
            ),
            Some(n) => self.embed_kept(n),
        };
        let mut class_token = self
            .graph
            .tensor(CLASS_TOKEN, &[1, 1, width], Initial::Constant(0.0));
        if self.rotation.is_none() {
            let [of_class, mut of_patches] = self.positions();
            if let Some(n) = self.n_kept {
                let rows = self.as_tokens(of_patches, 1);
                of_patches = self.graph.node(Op::KeptPatches { n }, &[rows]);
            }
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

        parts.push(match self.n_kept {
            None => self.as_tokens(patches, -1),
            Some(_) => patches,
        });
        self.graph.node(Op::Cat { dim: 1 }, &parts)
    }

    /// Turns [n, D, rows, columns] into [n, patches, D].
    fn as_tokens(&mut self, map: usize, n: i64) -> usize {
        let rows = self.graph.reshape(map, &[n, self.vit.width(), self.n_patches]);
        self.graph.permute(rows, &[0, 2, 1])
    }

    /// Applies the convolution to the kept patches alone, as a linear layer. Returns [B, n, D].
    fn embed_kept(&mut self, n: i64) -> usize {
        let vit = self.vit;
        let [rows, columns] = self.grid;
        let graph = &mut self.graph;
        let patch = i64::from(vit.patch);
        let n_values = 3 * patch * patch;

        let mut x = graph.narrow(IMAGES, 2, 0, rows * patch);
        x = graph.narrow(x, 3, 0, columns * patch);
        x = graph.reshape(x, &[-1, 3, rows, patch, columns, patch]);
        x = graph.permute(x, &[0, 2, 4, 3, 5, 1]);
        x = graph.reshape(x, &[-1, rows * columns, n_values]);
        x = graph.node(Op::KeptPatches { n }, &[x]);

        let shape = [vit.width(), 3, patch, patch];
        let mut weight = graph.tensor(&format!("{PATCHES}.weight"), &shape, Initial::Random);
        weight = graph.permute(weight, &[0, 2, 3, 1]);
        let mut inputs = vec![x, graph.reshape(weight, &[vit.width(), n_values])];

        let bias = format!("{PATCHES}.bias");
        if vit.has(&bias) {
            inputs.push(graph.tensor(&bias, &shape[..1], Initial::Constant(0.0)));
        }
        graph.named(PATCHES, Op::Linear, &inputs)
    }

    /// Returns the position embedding of the class token, and those of the patches, [1, D, rows, columns].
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
        if [side; 2] != self.grid {
            grid = graph.node(
                Op::Resize {
                    sides: self.grid,
                    method: self.vit.config.resizing(),
                },
                &[grid],
            );
        }
        [of_class, grid]
    }

    /// The angles grow with a patch's row or column. Class token and registers are not rotated.
    fn angles(&mut self, base: f64) -> usize {
        let [rows, columns] = self.grid;
        let n_frequencies = self.head_width / 4;
        let usual = (0..n_frequencies).map(|i| base.powf(i as f64 / n_frequencies as f64));
        let stored = self.vit.config.m2t_rope_periods.clone();
        let periods = stored
            .filter(|own| own.len() as i64 == n_frequencies)
            .unwrap_or_else(|| usual.collect());

        let mut angles = vec![0.0; (self.n_leading * self.head_width) as usize];
        let places = (0..self.n_patches).map(|patch| [(patch / columns, rows), (patch % columns, columns)]);
        for (place, n_places) in places.flat_map(|pair| pair.repeat(2)) {
            // From -1 to 1 over the image.
            let centre = (2 * place + 1) as f64 / n_places as f64 - 1.0;
            angles.extend(
                periods
                    .iter()
                    .map(|period| std::f64::consts::TAU * centre / period),
            );
        }
        let width = self.head_width as usize;
        self.graph.constant(vec![angles.len() / width, width], &angles)
    }

    /// Returns one of [`Self::rotation`].
    fn table(&mut self, function: Unary, angles: usize) -> usize {
        let Self {
            n_leading,
            head_width,
            ..
        } = *self;
        let graph = &mut self.graph;
        let mut all = graph.node(Op::Unary(function), &[angles]);
        let Some(n) = self.n_kept else { return all };

        all = graph.reshape(all, &[1, n_leading + self.n_patches, head_width]);
        let leading = graph.narrow(all, 1, 0, n_leading);
        let patches = graph.narrow(all, 1, n_leading, self.n_patches);
        let shape = vec![-1, n_leading, head_width];
        let parts = [
            graph.node(Op::Expand { shape }, &[leading]),
            graph.node(Op::KeptPatches { n }, &[patches]),
        ];

        let joined = graph.node(Op::Cat { dim: 1 }, &parts);
        graph.reshape(joined, &[-1, 1, self.n_tokens, head_width])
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
        let of_tokens = if self.n_kept.is_some() { 2 } else { 0 };
        let [cos, sin] = rotation.map(|table| self.first_tokens(table, of_tokens, n));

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
