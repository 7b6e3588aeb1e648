//! Patch features: a grid of features over the whole of an image, and pictures of it.
//!
//! The image is resized, without a crop, to whole multiples of the network's stride. So the grid always divides the image evenly.

use anyhow::Context;
use itertools::Itertools;
use m2t_common::network::graph::Size;
use m2t_common::recipe::sampler::Sample;
use m2t_common::refuse;
use m2t_data::loader::map_pictures;
use m2t_data::{Canvas, Image, Index};
use m2t_encoder::embedding::Encoder;
use m2t_encoder::model::to_vec;
use tch::{Device, Kind, Tensor};

/// Images whose grids are in memory at a time.
const BATCH: usize = 16;
/// A longer image is squeezed to so many times its shorter side, which bounds the memory of a pass.
const MOST_ELONGATION: f64 = 4.0;
/// A picture wants so many cells along its shorter side, and enlarges the encoder's size by up to this factor for them.
const PICTURE_CELLS: u32 = 14;
const MOST_ENLARGEMENT: u32 = 4;

/// How an encoder sees whole images.
#[derive(Clone, Copy)]
pub(super) struct PatchView {
    /// Of the shorter side.
    pixels: u32,
    /// Without one, the network takes only squares.
    stride: Option<u32>,
    /// Number of features of a cell.
    pub(super) width: usize,
}

/// An image as the encoder gets it.
pub(super) struct WholeImage {
    /// Width and height of the upright image, before it was resized.
    pub(super) original: [u32; 2],
    size: Size,
    /// [3, height, width], normalised.
    values: Vec<f32>,
}

impl PatchView {
    /// Refuses an encoder without a feature map.
    pub(super) fn of(encoder: &Encoder) -> anyhow::Result<Self> {
        let pixels = encoder.view.pixels;
        let network = encoder.network().context("the pixels have no patch features")?;
        let Some(last) = network.map_shapes(pixels).pop() else {
            refuse!(
                "the module has no feature map, so it has no patch features; hint: name a layer in feature_map when you save it"
            );
        };
        Ok(Self {
            pixels,
            stride: network.map_stride(),
            width: last.width as usize,
        })
    }

    /// Returns the view for pictures. At the size of its training, a convnet has too few cells to show an object.
    #[must_use]
    pub(super) fn enlarged(self) -> Self {
        let wanted = PICTURE_CELLS * self.stride.unwrap_or(0);
        Self {
            pixels: wanted.clamp(self.pixels, MOST_ENLARGEMENT * self.pixels),
            ..self
        }
    }

    pub(super) fn render(self, image: &Image, canvas: &mut Canvas) -> WholeImage {
        let size = self.size_of(image);
        WholeImage {
            original: [image.width, image.height],
            size,
            values: canvas.whole_view(image, size.height, size.width),
        }
    }

    fn size_of(self, image: &Image) -> Size {
        let Some(stride) = self.stride else {
            return Size::square(self.pixels);
        };

        let shorter = f64::from(image.width.min(image.height));
        let resized = |side: u32| {
            let exact = f64::from(self.pixels) * (f64::from(side) / shorter).min(MOST_ELONGATION);
            stride * ((exact / f64::from(stride)).round() as u32).max(1)
        };
        Size {
            height: resized(image.height),
            width: resized(image.width),
        }
    }

    /// Passes on each image of `index` that can be decoded with its [grid](grids), in order. The log names the others.
    pub(super) fn for_each(
        self,
        encoder: &Encoder,
        index: &Index,
        mut take: impl FnMut(Sample, Tensor) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let crop = encoder.view;
        let render = |image: &mut Image| self.render(image, &mut Canvas::new(0, crop.normalization));
        for batch in &(0..index.n_samples()).map(Sample).chunks(BATCH) {
            let samples = Vec::from_iter(batch);
            let loaded = map_pictures(index, &samples, crop.decoding, crop.threads as usize, render)?;

            let mut decoded = Vec::new();
            let mut images = Vec::new();
            for (sample, image) in samples.into_iter().zip(loaded) {
                match image {
                    Ok(image) => {
                        decoded.push(sample);
                        images.push(image);
                    }
                    Err(file) => file.warn_of_leaving_out(index.root()),
                }
            }

            for (sample, grid) in decoded.into_iter().zip(grids(encoder, &images)) {
                take(sample, grid)?;
            }
        }
        Ok(())
    }
}

/// Returns the features [rows, columns, d] of each image, in float32 on the CPU. Images of one size share a pass.
pub(super) fn grids(encoder: &Encoder, images: &[WholeImage]) -> Vec<Tensor> {
    let mut grids = Vec::from_iter(images.iter().map(|_| Tensor::new()));
    let sizes = images.iter().map(|image| image.size.sides()).sorted().dedup();
    for sides @ [height, width] in sizes {
        let places = Vec::from_iter(images.iter().positions(|image| image.size.sides() == sides));
        for some in places.chunks(BATCH) {
            let views = Vec::from_iter(
                some.iter()
                    .map(|&place| Tensor::from_slice(&images[place].values)),
            );
            let patches = encoder.patches(&Tensor::cat(&views, 0).view([-1, 3, height, width]));
            let patches = patches.expect("only an encoder with a map has a view for patches");
            for (&place, grid) in some.iter().zip(patches.to_device(Device::Cpu).unbind(0)) {
                grids[place] = grid.to_kind(Kind::Float);
            }
        }
    }
    grids
}

/// Shows the first three principal components of a finite `grid` [rows, columns, d] as red, green and blue, with a pixel for each cell.
pub(super) fn picture(grid: &Tensor) -> Image {
    // A convnet has a few cells with far larger features than the rest, which would take all the colours.
    let lengths = grid.norm_scalaropt_dim(2, [2], true).clamp_min(1e-12);
    let cells = (grid / lengths).flatten(0, 1);
    let centred = &cells - cells.mean_dim(0, true, Kind::Float);
    let (scores, _, _) = centred.svd(true, true);
    // A tiny map has fewer than three.
    let scores = scores.constant_pad_nd([0, 3]).narrow(1, 0, 3);

    // A component's sign is arbitrary. Taking it from the skew gives similar maps similar colours.
    let signs = scores
        .pow_tensor_scalar(3)
        .sum_dim_intlist(0, true, Kind::Float)
        .sign();
    stretched(&(scores * signs).reshape([grid.size()[0], -1, 3]))
}

/// Draws `values` [H, W, 3], each channel from its least to its greatest value.
pub(super) fn stretched(values: &Tensor) -> Image {
    let raised = values - values.amin([0, 1], true);
    let levels = &raised / raised.amax([0, 1], true).clamp_min(1e-12) * 255.0;
    Image {
        height: values.size()[0] as u32,
        width: values.size()[1] as u32,
        pixels: to_vec::<u8>(&levels.reshape([-1]).to_kind(Kind::Uint8)),
    }
}
