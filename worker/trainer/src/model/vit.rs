//! The forward pass of a frozen vision transformer, as transformers computes it. Shapes: B images, T tokens, D channels.

use m2t_common::recipe::CpuKernels;
use m2t_weights::export::VitConstants;
use m2t_weights::import::vit::{Activation, Block, Branch, Layer, Positions, Resizing, Vit};
use m2t_weights::snapshot::NamedBytes;
use tch::{Device, Kind, Tensor};

use super::product::linear_by;

/// Returns the number of features.
pub fn width(vit: &Vit<Tensor>) -> i64 {
    vit.class_token.size()[2]
}

/// Returns the side of a patch. No image may be smaller, and what remains beyond the last patch is not seen.
pub fn patch_pixels(vit: &Vit<Tensor>) -> i64 {
    vit.patches.weight.size()[2]
}

/// Returns the class token after the last norm, [B, D], of square images [B, 3, H, W]. m2t's own kernels need a CPU,
/// and with them no bit of an image's features depends on the other images.
pub fn features(vit: &Vit<Tensor>, images: &Tensor, kernels: CpuKernels) -> Tensor {
    let products = Products(kernels);
    let mut tokens = embed(vit, images, products);
    let rotation = Rotation::of(vit, &tokens, images.size()[2] / patch_pixels(vit));

    for (number, block) in (1..).zip(&vit.blocks) {
        // Of the last block's results, only the class token is read.
        let n_wanted = if number == vit.blocks.len() {
            1
        } else {
            tokens.size()[1]
        };
        let queries = Queries {
            rotation: rotation.as_ref(),
            n_wanted,
        };

        tokens = mix(
            vit,
            block,
            &attend(vit, block, &tokens, queries, products),
            products,
        );
        crate::progress::made();
    }

    normalise(vit, &vit.norm, &tokens.select(1, 0))
}

/// Returns what a graph of ONNX needs for images of this size, which are no smaller than a patch.
pub fn constants(vit: &Vit<NamedBytes>, pixels: u32) -> VitConstants {
    let grid = i64::from(pixels) / vit.patches.weight.shape[2] as i64;
    let mut class_token = tensor(&vit.class_token);
    let width = class_token.size()[2];

    let mut patches = Tensor::zeros([1, grid * grid, width], (Kind::Float, Device::Cpu));
    if let Positions::Learnt(all, resizing) = &vit.positions {
        let all = tensor(all);
        class_token += all.narrow(1, 0, 1);
        patches = positions(&all, *resizing, grid).flatten(2, -1).transpose(1, 2);
    }
    let mut parts = vec![class_token];
    parts.extend(vit.registers.iter().map(tensor));
    parts.push(patches);
    let embeddings = Tensor::cat(&parts, 1);
    let n_tokens = embeddings.size()[1];

    let mut rotation = None;
    if let Positions::Rotary(base) = vit.positions {
        let angles = angles(base, width / i64::from(vit.n_heads), n_tokens, grid);
        rotation = Some([floats(&angles.cos()), floats(&angles.sin())]);
    }
    VitConstants {
        n_leading: n_tokens - grid * grid,
        embeddings: floats(&embeddings),
        rotation,
    }
}

/// `floats` are float32.
pub fn tensor(floats: &NamedBytes) -> Tensor {
    let size: Vec<i64> = floats.shape.iter().map(|side| *side as i64).collect();
    Tensor::from_data_size(&floats.bytes, &size, Kind::Float)
}

fn floats(tensor: &Tensor) -> NamedBytes {
    NamedBytes {
        dtype: safetensors::Dtype::F32,
        shape: tensor.size().into_iter().map(|side| side as usize).collect(),
        bytes: m2t_torch::bytes_of(&tensor.to_kind(Kind::Float).contiguous()),
    }
}

/// Returns the class token, the registers and the patches, [B, T, D].
fn embed(vit: &Vit<Tensor>, images: &Tensor, products: Products) -> Tensor {
    let _first = crate::progress::first_time(images.device(), images.size());
    let Layer { weight, bias } = &vit.patches;
    let patches = products.by_image([images], |[images]| {
        images.conv2d(weight, bias.as_ref(), [patch_pixels(vit); 2], [0, 0], [1, 1], 1)
    });

    let n_images = patches.size()[0];
    let grid = patches.size()[2];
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
        let angles = angles(base, width(vit) / i64::from(vit.n_heads), tokens.size()[1], grid);
        let like_tokens = |values: Tensor| values.to_kind(tokens.kind()).to_device(tokens.device());
        Some(Self {
            cos: like_tokens(angles.cos()),
            sin: like_tokens(angles.sin()),
        })
    }

    /// `x` has the first tokens, [B, heads, t, D / heads].
    fn apply(&self, x: &Tensor) -> Tensor {
        let halves = x.chunk(2, -1);
        let n_tokens = x.size()[2];
        let turned = Tensor::cat(&[&-&halves[1], &halves[0]], -1);
        x * self.cos.narrow(0, 0, n_tokens) + turned * self.sin.narrow(0, 0, n_tokens)
    }
}

/// Returns the angles of a [`Rotation`] in float64.
fn angles(base: f64, head_width: i64, n_tokens: i64, grid: i64) -> Tensor {
    let n_frequencies = head_width / 4;
    let of_place = |place: i64| {
        // From -1 to 1 over the image.
        let centre = (2 * place + 1) as f64 / grid as f64 - 1.0;
        (0..n_frequencies)
            .map(move |i| std::f64::consts::TAU * centre / base.powf(i as f64 / n_frequencies as f64))
    };

    let mut angles = vec![0.0; ((n_tokens - grid * grid) * 2 * n_frequencies) as usize];
    angles.extend((0..grid * grid).flat_map(|patch| of_place(patch / grid).chain(of_place(patch % grid))));

    Tensor::from_slice(&angles).view([n_tokens, -1]).repeat([1, 2])
}

/// The first tokens, whose results are wanted.
#[derive(Clone, Copy)]
struct Queries<'a> {
    rotation: Option<&'a Rotation>,
    n_wanted: i64,
}

/// Returns the wanted tokens after a block's attention.
fn attend(
    vit: &Vit<Tensor>,
    block: &Block<Tensor>,
    tokens: &Tensor,
    queries: Queries<'_>,
    products: Products,
) -> Tensor {
    let Queries { rotation, n_wanted } = queries;
    let normalised = normalise(vit, &block.attention.norm, tokens);
    let [query, key, value] = &block.projections;
    let query = products.linear(query, &normalised.narrow(1, 0, n_wanted));
    let [key, value] = [key, value].map(|layer| products.linear(layer, &normalised));

    let attended = products.by_image([&query, &key, &value], |all| {
        // [B, heads, T, D / heads].
        let [query, key, value] = all.map(|x| x.unflatten(2, [i64::from(vit.n_heads), -1]).transpose(1, 2));
        let [query, key] =
            [query, key].map(|x| rotation.map_or_else(|| x.shallow_clone(), |rotation| rotation.apply(&x)));
        let attended = Tensor::scaled_dot_product_attention(
            &query,
            &key,
            &value,
            None::<Tensor>,
            0.0,
            false,
            None,
            false,
        );
        attended.transpose(1, 2).flatten(2, -1)
    });

    products.add(&block.attention, &attended, &tokens.narrow(1, 0, n_wanted))
}

/// Returns the tokens after a block's MLP.
fn mix(vit: &Vit<Tensor>, block: &Block<Tensor>, tokens: &Tensor, products: Products) -> Tensor {
    let hidden = products.linear(&block.hidden, &normalise(vit, &block.mlp.norm, tokens));

    let halves = hidden.chunk(if block.is_gated { 2 } else { 1 }, -1);
    let hidden = match (&halves[..], vit.activation) {
        ([gate, values], Activation::Gelu) => products.by_image([gate], |[x]| x.gelu("none")) * values,
        ([gate, values], Activation::Silu) => products.by_image([gate], |[x]| x.silu()) * values,
        (_, activation) => {
            // The elements that fill no vector are rounded differently, so each image is activated alone.
            for mut part in products.parts(&hidden) {
                let _ = match activation {
                    Activation::Gelu => part.gelu_("none"),
                    Activation::Silu => part.silu_(),
                };
            }
            hidden
        }
    };

    products.add(&block.mlp, &hidden, tokens)
}

/// Who multiplies. m2t's kernels take all images at once, and libtorch then gets one image at a time for the rest.
#[derive(Clone, Copy)]
struct Products(CpuKernels);

impl Products {
    /// `x` is [B, T, D].
    fn linear(self, layer: &Layer<Tensor>, x: &Tensor) -> Tensor {
        linear_by(self.0, x, &layer.weight, layer.bias.as_ref())
    }

    /// Ends a branch whose last layer gets `x`.
    fn add(self, branch: &Branch<Tensor>, x: &Tensor, shortcut: &Tensor) -> Tensor {
        let mut sum = self.linear(&branch.output, x);
        if let Some(scale) = &branch.scale {
            sum *= scale;
        }
        sum += shortcut;
        sum
    }

    /// Returns views of the parts of a batch that libtorch gets at a time.
    fn parts(self, x: &Tensor) -> Vec<Tensor> {
        match self.0 {
            CpuKernels::Libtorch => vec![x.shallow_clone()],
            CpuKernels::M2t => x.split(1, 0),
        }
    }

    fn by_image<const N: usize>(
        self,
        inputs: [&Tensor; N],
        compute: impl Fn([Tensor; N]) -> Tensor,
    ) -> Tensor {
        if self.0 == CpuKernels::Libtorch {
            return compute(inputs.map(Tensor::shallow_clone));
        }

        let of_image = |image| compute(inputs.map(|x| aligned(x.narrow(0, image, 1))));
        Tensor::cat(&Vec::from_iter((0..inputs[0].size()[0]).map(of_image)), 0)
    }
}

/// Some kernels round by where in a cache line their input begins.
fn aligned(part: Tensor) -> Tensor {
    if part.data_ptr().addr().is_multiple_of(64) {
        part
    } else {
        part.copy()
    }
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
