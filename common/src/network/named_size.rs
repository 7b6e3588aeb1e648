//! The ViTs and ConvNeXts that `arch` names, in timm's sizes. A recipe needs their costs without their graphs, so these are in closed form
//! here, and a test of the weights crate compares the two.

use super::backbone::BackboneSummary;

#[derive(Clone, Copy, Debug)]
pub enum NamedSize {
    Vit(VitSize),
    Convnext(ConvnextSize),
}

#[derive(Clone, Copy, Debug)]
pub struct VitSize {
    pub width: u16,
    pub depth: u16,
}

#[derive(Clone, Copy, Debug)]
pub struct ConvnextSize {
    pub first_width: u16,
    pub depths: [u16; 4],
    pub is_v2: bool,
}

/// Of one image.
#[derive(Default)]
struct Counts {
    multiply_adds: u64,
    activations: u64,
    n_parameters: u64,
}

impl NamedSize {
    /// The summary has no digests, and upper bounds for the header of a checkpoint.
    pub(super) fn summary(self, name: String) -> BackboneSummary {
        let (width, stride, n_blocks) = match self {
            Self::Vit(size) => (size.width, VitSize::PATCH, size.depth),
            Self::Convnext(size) => (size.widths()[3], 32, size.depths.iter().sum()),
        };
        let pixels = BackboneSummary::usual_sizes(stride.into());
        let counts = Vec::from_iter(pixels.iter().map(|&pixels| match self {
            Self::Vit(size) => size.counts(pixels.into()),
            Self::Convnext(size) => size.counts(pixels.into()),
        }));

        BackboneSummary {
            name,
            digest: String::new(),
            graph_digest: String::new(),
            width: width.into(),
            pixels,
            multiply_adds: counts.iter().map(|counts| counts.multiply_adds).collect(),
            activations: counts.iter().map(|counts| counts.activations).collect(),
            n_parameters: counts[0].n_parameters,
            n_channels: 0,
            norm_widths: Vec::new(),
            n_tensors: 16 * u64::from(n_blocks + 1),
            longest_name: 64,
            n_bytes: 4096,
            stride: Some(stride.into()),
            has_layer_norm: true,
            features: None,
            n_frozen: None,
            n_unused: None,
        }
    }
}

impl VitSize {
    pub const PATCH: u16 = 16;
    /// Side of the grid of learnt positions.
    pub const GRID: u16 = 14;

    pub fn n_heads(self) -> u16 {
        self.width / 64
    }

    fn counts(self, pixels: u64) -> Counts {
        let [width, depth, patch, grid] = [self.width, self.depth, Self::PATCH, Self::GRID].map(u64::from);
        let n_tokens = 1 + (pixels / patch).pow(2);
        // The last block has only one query.
        let n_queries = (depth - 1) * n_tokens + 1;
        let n_keys = depth * n_tokens;
        let per_patch = 3 * patch * patch;

        Counts {
            multiply_adds: width
                * ((n_tokens - 1) * per_patch + 2 * n_keys * width + n_queries * (10 * width + 2 * n_tokens)),
            activations: width * (n_tokens + 2 * n_keys + 7 * n_queries)
                + n_queries * n_tokens * u64::from(self.n_heads()) / 2,
            n_parameters: width * (per_patch + grid * grid + 5 + depth * (12 * width + 13)),
        }
    }
}

impl ConvnextSize {
    pub fn widths(self) -> [u16; 4] {
        [1, 2, 4, 8].map(|factor| factor * self.first_width)
    }

    fn counts(self, pixels: u64) -> Counts {
        let widths = self.widths().map(u64::from);
        // Per channel of a block: the parameters that are no weights, and twice the activations.
        let (n_vectors, n_maps) = if self.is_v2 { (16, 16) } else { (9, 13) };

        let mut counts = Counts {
            n_parameters: 2 * widths[0],
            ..Counts::default()
        };
        for (stage, (width, depth)) in widths.into_iter().zip(self.depths.map(u64::from)).enumerate() {
            let n_positions = (pixels >> (stage + 2)).pow(2);
            let of_downsampling = if stage == 0 { 3 * 4 * 4 } else { 2 * width };
            let n_weights = width * (of_downsampling + depth * (49 + 8 * width));

            counts.multiply_adds += n_positions * n_weights;
            counts.activations += n_positions * width * (4 + depth * n_maps) / 2;
            counts.n_parameters += n_weights + width * (3 + depth * n_vectors);
        }
        counts
    }
}
