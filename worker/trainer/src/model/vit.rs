//! The forward pass of a frozen vision transformer, as transformers computes it. Shapes: B images, T tokens, D channels.

use m2t_weights::import::vit::{Activation, Block, Branch, Layer, Positions, Resizing, Vit};
use tch::Tensor;

/// Returns the number of features.
pub fn width(vit: &Vit<Tensor>) -> i64 {
    vit.class_token.size()[2]
}

/// Returns the side of a patch. No image may be smaller, and what remains beyond the last patch is not seen.
pub fn patch_pixels(vit: &Vit<Tensor>) -> i64 {
    vit.patches.weight.size()[2]
}

/// Returns the class token after the last norm, [B, D], of square images [B, 3, H, W].
pub fn features(vit: &Vit<Tensor>, images: &Tensor) -> Tensor {
    let mut tokens = embed(vit, images);
    let rotation = Rotation::of(vit, &tokens, images.size()[2] / patch_pixels(vit));
    for (number, block) in (1..).zip(&vit.blocks) {
        // Of the last block's results, only the class token is read.
        let n_wanted = if number == vit.blocks.len() {
            1
        } else {
            tokens.size()[1]
        };
        tokens = forward(vit, block, &tokens, rotation.as_ref(), n_wanted);
        crate::progress::made();
    }
    normalise(vit, &vit.norm, &tokens.select(1, 0))
}

/// Returns the class token, the registers and the patches, [B, T, D].
fn embed(vit: &Vit<Tensor>, images: &Tensor) -> Tensor {
    let Layer { weight, bias } = &vit.patches;
    let patches = images.conv2d(weight, bias.as_ref(), [patch_pixels(vit); 2], [0, 0], [1, 1], 1);
    let (n_images, grid) = (patches.size()[0], patches.size()[2]);
    let for_each_image = |tokens: &Tensor| tokens.expand([n_images, -1, -1], false);
    let (class_token, patches) = match &vit.positions {
        Positions::Learnt(all, resizing) => (
            &vit.class_token + all.narrow(1, 0, 1),
            patches + positions(all, *resizing, grid),
        ),
        Positions::Rotary(_) => (vit.class_token.shallow_clone(), patches),
    };
    let mut parts = vec![for_each_image(&class_token)];
    parts.extend(vit.registers.iter().map(for_each_image));
    parts.push(patches.flatten(2, -1).transpose(1, 2));
    Tensor::cat(&parts, 1)
}

/// Returns the position embeddings of the patches, [1, D, grid, grid].
fn positions(all: &Tensor, resizing: Resizing, grid: i64) -> Tensor {
    let n_learnt = all.size()[1] - 1;
    let side = n_learnt.isqrt();
    let learnt = all.narrow(1, 1, n_learnt).view([1, side, side, -1]);
    let learnt = learnt.permute([0, 3, 1, 2]);
    let scale = (grid as f64 + 0.1) / side as f64;
    match resizing {
        _ if side == grid => learnt,
        Resizing::Antialiased => learnt.internal_upsample_bicubic2d_aa([grid, grid], false, None, None),
        Resizing::Offset => learnt.upsample_bicubic2d([grid, grid], false, scale, scale),
        Resizing::Plain => learnt.upsample_bicubic2d([grid, grid], false, None, None),
    }
}

/// Turns channel i of a head's first half against channel i of its second, by an angle that grows with a patch's row or
/// column. Class token and registers are not turned. Both tensors are [T, D / heads].
struct Rotation {
    cos: Tensor,
    sin: Tensor,
}

impl Rotation {
    fn of(vit: &Vit<Tensor>, tokens: &Tensor, grid: i64) -> Option<Self> {
        let Positions::Rotary(base) = vit.positions else {
            return None;
        };
        let n_frequencies = width(vit) / i64::from(vit.n_heads) / 4;
        let of_place = |place: i64| {
            // From -1 to 1 over the image.
            let centre = (2 * place + 1) as f64 / grid as f64 - 1.0;
            (0..n_frequencies)
                .map(move |i| std::f64::consts::TAU * centre / base.powf(i as f64 / n_frequencies as f64))
        };
        let n_tokens = tokens.size()[1];
        let mut angles = vec![0.0; ((n_tokens - grid * grid) * 2 * n_frequencies) as usize];
        angles
            .extend((0..grid * grid).flat_map(|patch| of_place(patch / grid).chain(of_place(patch % grid))));
        let angles = Tensor::from_slice(&angles).view([n_tokens, -1]).repeat([1, 2]);
        let like_tokens = |values: Tensor| values.to_kind(tokens.kind()).to_device(tokens.device());
        Some(Self {
            cos: like_tokens(angles.cos()),
            sin: like_tokens(angles.sin()),
        })
    }

    /// `x` has the first tokens, [B, heads, t, D / heads].
    fn apply(&self, x: &Tensor) -> Tensor {
        let (halves, n_tokens) = (x.chunk(2, -1), x.size()[2]);
        let turned = Tensor::cat(&[&-&halves[1], &halves[0]], -1);
        x * self.cos.narrow(0, 0, n_tokens) + turned * self.sin.narrow(0, 0, n_tokens)
    }
}

/// Returns the first `n_wanted` tokens after a block.
fn forward(
    vit: &Vit<Tensor>,
    block: &Block<Tensor>,
    tokens: &Tensor,
    rotation: Option<&Rotation>,
    n_wanted: i64,
) -> Tensor {
    let normalised = normalise(vit, &block.attention.norm, tokens);
    let [query, key, value] = &block.projections;
    // [B, heads, T, D / heads].
    let heads = |layer, x: &Tensor| {
        linear(layer, x)
            .unflatten(2, [i64::from(vit.n_heads), -1])
            .transpose(1, 2)
    };
    let rotated = |x: Tensor| rotation.map_or_else(|| x.shallow_clone(), |rotation| rotation.apply(&x));
    let attended = Tensor::scaled_dot_product_attention(
        &rotated(heads(query, &normalised.narrow(1, 0, n_wanted))),
        &rotated(heads(key, &normalised)),
        &heads(value, &normalised),
        None::<Tensor>,
        0.0,
        false,
        None,
        false,
    );
    let attended = attended.transpose(1, 2).flatten(2, -1);
    let tokens = add(&block.attention, &attended, &tokens.narrow(1, 0, n_wanted));
    let hidden = linear(&block.hidden, &normalise(vit, &block.mlp.norm, &tokens));
    let activated = |x: &Tensor| match vit.activation {
        Activation::Gelu => x.gelu("none"),
        Activation::Silu => x.silu(),
    };
    let hidden = if block.is_gated {
        let halves = hidden.chunk(2, -1);
        activated(&halves[0]) * &halves[1]
    } else {
        activated(&hidden)
    };
    add(&block.mlp, &hidden, &tokens)
}

/// Ends a branch whose last layer gets `x`.
fn add(branch: &Branch<Tensor>, x: &Tensor, shortcut: &Tensor) -> Tensor {
    let mut sum = linear(&branch.output, x);
    if let Some(scale) = &branch.scale {
        sum *= scale;
    }
    sum += shortcut;
    sum
}

fn linear(layer: &Layer<Tensor>, x: &Tensor) -> Tensor {
    x.linear(&layer.weight, layer.bias.as_ref())
}

fn normalise(vit: &Vit<Tensor>, norm: &Layer<Tensor>, x: &Tensor) -> Tensor {
    x.layer_norm(
        [width(vit)],
        Some(&norm.weight),
        norm.bias.as_ref(),
        vit.epsilon,
        false,
    )
}
