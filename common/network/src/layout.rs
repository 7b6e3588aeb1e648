//! The positions of parameters and normalisation layers in the flat vectors.
//!
//! All parameters of a network are in one long vector, each at a multiple of 64 bytes. The teacher's update,
//! the optimizer, reductions, digests and snapshots therefore need few operations. Parameters are in the
//! order of the forward pass: the teacher's are a prefix of the student's, and a backward pass fills the
//! gradient from its end.

use itertools::iproduct;

/// Of the BatchNorm layers in the heads and the built-in networks.
pub const EPSILON: f64 = 1e-5;

/// Precedes the names of a network with a definition in a state, where they could otherwise collide with those of the heads.
pub const PREFIX: &str = "module.";
/// Names of the statistics of a normalisation layer.
pub const STATISTICS: [&str; 2] = ["running_mean", "running_var"];

/// Index in [`ParameterLayout::parameters`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ParameterId(pub usize);

/// Index in [`ParameterLayout::norms`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NormId(pub usize);

/// Decides how a parameter is initialised and whether LARS adapts its rate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ParameterRole {
    /// `[out, in / groups, k, k]`.
    Convolution,
    ConvolutionBias,
    /// `[out, in]`.
    Linear,
    LinearBias {
        fan_in: i64,
    },
    /// The same in DINO's projector, which starts like a ViT.
    DinoWeight,
    /// `[classes, in]`.
    ClassifierWeight,
    ClassifierBias,
    NormWeight,
    NormBias,
    /// Any other parameter of a backbone, such as a token or the weight of a LayerNorm.
    Other,
}

#[derive(Clone, Debug)]
pub struct Parameter {
    /// timm's name in the encoder, the published name in the heads.
    pub name: String,
    pub shape: Vec<i64>,
    pub role: ParameterRole,
    /// First element in the flat vector.
    pub offset: i64,
}

impl Parameter {
    pub fn len(&self) -> i64 {
        self.shape.iter().product()
    }

    /// Always `false`; exists because clippy asks for it beside `len`.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

#[derive(Clone, Debug)]
pub struct NormLayer {
    /// Such as `layer1.0.bn1`.
    pub name: String,
    pub channels: i64,
    /// First channel in the flat vectors of statistics.
    pub offset: i64,
    pub epsilon: f64,
    /// Weight and bias, if both are trained and no other layer uses them.
    pub affine: Option<[ParameterId; 2]>,
}

/// All parameters and normalisation layers, in the order of the forward pass.
#[derive(Clone, Debug, Default)]
pub struct ParameterLayout {
    pub parameters: Vec<Parameter>,
    pub norms: Vec<NormLayer>,
    n_elements: i64,
    n_channels: i64,
}

/// The size of a layout, or of its first part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LayoutPrefix {
    pub n_parameters: usize,
    /// Elements of the flat vector, with padding.
    pub n_elements: i64,
    pub n_norms: usize,
    pub n_channels: i64,
}

/// Alignment of parameters, in elements: 64 bytes of float32.
pub const ALIGNMENT: i64 = 16;

impl LayoutPrefix {
    /// Returns this prefix in the layout that [`ParameterLayout::after`] gives.
    #[must_use]
    pub fn after(self, omitted: Self) -> Self {
        Self {
            n_parameters: self.n_parameters - omitted.n_parameters,
            n_elements: self.n_elements - omitted.n_elements,
            ..self
        }
    }
}

impl ParameterLayout {
    /// Returns the size of the layout so far.
    pub fn prefix(&self) -> LayoutPrefix {
        LayoutPrefix {
            n_parameters: self.parameters.len(),
            n_elements: self.n_elements,
            n_norms: self.norms.len(),
            n_channels: self.n_channels,
        }
    }

    /// Returns the names and shapes of the tensors in the first `part`: parameters, then statistics.
    pub fn tensors(&self, part: LayoutPrefix) -> Vec<(String, Vec<usize>)> {
        let parameters = self.parameters[..part.n_parameters].iter();
        let parameters = parameters.map(|parameter| (parameter.name.clone(), sides(&parameter.shape)));
        let statistics = iproduct!(&self.norms[..part.n_norms], STATISTICS)
            .map(|(layer, what)| (format!("{}.{what}", layer.name), sides(&[layer.channels])));
        parameters.chain(statistics).collect()
    }

    /// Appends a parameter.
    pub fn parameter(&mut self, name: String, shape: &[i64], role: ParameterRole) -> ParameterId {
        let offset = self.n_elements;
        let parameter = Parameter {
            name,
            shape: shape.to_vec(),
            role,
            offset,
        };
        self.n_elements += (parameter.len() + ALIGNMENT - 1) / ALIGNMENT * ALIGNMENT;
        self.parameters.push(parameter);
        ParameterId(self.parameters.len() - 1)
    }

    /// Appends a BatchNorm layer with its weight and bias.
    pub fn affine_norm(&mut self, name: &str, channels: i64) -> (NormId, [ParameterId; 2]) {
        let weight = self.parameter(format!("{name}.weight"), &[channels], ParameterRole::NormWeight);
        let bias = self.parameter(format!("{name}.bias"), &[channels], ParameterRole::NormBias);
        let layer = self.norm(name.to_owned(), channels, EPSILON, Some([weight, bias]));
        (layer, [weight, bias])
    }

    /// Returns the first parameters, which lie within so many elements. The result has no norms.
    pub fn within(&self, n_elements: i64) -> LayoutPrefix {
        let n_parameters = self
            .parameters
            .partition_point(|parameter| parameter.offset + parameter.len() <= n_elements);
        LayoutPrefix {
            n_parameters,
            n_elements: self
                .parameters
                .get(n_parameters)
                .map_or(self.n_elements, |next| next.offset),
            n_norms: 0,
            n_channels: 0,
        }
    }

    /// Returns the layout of vectors that lack the first parameters. It keeps the statistics of all norms.
    #[must_use]
    pub fn after(&self, omitted: LayoutPrefix) -> Self {
        let mut rest = Self::default();
        for parameter in &self.parameters[omitted.n_parameters..] {
            rest.parameter(parameter.name.clone(), &parameter.shape, parameter.role);
        }
        for norm in &self.norms {
            rest.norm(norm.name.clone(), norm.channels, norm.epsilon, None);
        }
        rest
    }

    /// Appends the statistics of a normalisation layer.
    pub fn norm(
        &mut self,
        name: String,
        channels: i64,
        epsilon: f64,
        affine: Option<[ParameterId; 2]>,
    ) -> NormId {
        self.norms.push(NormLayer {
            name,
            channels,
            offset: self.n_channels,
            epsilon,
            affine,
        });
        self.n_channels += channels;
        NormId(self.norms.len() - 1)
    }
}

pub fn sides(shape: &[i64]) -> Vec<usize> {
    shape.iter().map(|side| side.unsigned_abs() as usize).collect()
}
