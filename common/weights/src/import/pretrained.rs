//! Reads a pretrained model for the commands that compute its features, distil it or export it. Writes only to the hub's cache.

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use m2t_common::network::Network;
use m2t_common::recipe::{Augment, Framing, ImageRules, Recipe, ValueRanges, weights_pixels};
use m2t_data::augment::Normalization;
use m2t_data::decode::DecodeRules;
use m2t_data::loader::CenterCrop;

use super::content::{Content, unreadable};
use super::location::{self, Holder, Location};
use super::processor::Normalisation;
use super::source::ImportSource;
use super::tensor_mapping::{self, TensorMapping};
use super::{ImportError, Request, recipe, warnings};
use crate::head::Head;
use crate::health::Defect;
use crate::hub::HubSettings;
use crate::initial;
use crate::snapshot::NamedBytes;
use crate::source_tensors::{SourceTensor, SourceTensors};

/// The last layer of a classifier in torchvision, timm and transformers.
const HEADS: [&str; 6] = [
    "fc",
    "classifier",
    "classifier.1",
    "classifier.3",
    "head",
    "head.fc",
];

pub struct Pretrained {
    pub network: Arc<Network>,
    /// With the names of the layout. They stay in their file until they are needed.
    pub(super) tensors: SourceTensors,
    pub view: ModelView,
    pub origin: Origin,
}

#[derive(Default)]
pub struct Origin {
    /// Digest of the file.
    pub blake3: String,
    /// What may give the user other features than they expect.
    pub warnings: Vec<String>,
    /// What is wrong with the encoder. It is among the warnings.
    pub defect: Option<Defect>,
    /// The size that the run of an export trained at, if the export has its source's.
    pub trained_pixels: Option<u32>,
    /// Whether the source states the image size.
    pub states_pixels: bool,
    /// Whether it is a ViT in its library's files, and not the state of a run. Stored teachers and exports tell the two apart.
    pub is_published_vit: bool,
}

impl Pretrained {
    /// Reads the parameters and then the statistics, in the order of the layout and in float32.
    pub fn weights(&self) -> impl Iterator<Item = io::Result<(String, NamedBytes)>> {
        let layout = &self.network.layout;
        let names = layout.tensors(layout.prefix()).into_iter().map(|(name, _)| name);
        names.map(|name| self.tensors[&name].floats().map(|tensor| (name, tensor)))
    }

    /// Returns what the metadata of files call its network, such as `resnet50`.
    pub fn arch(&self) -> String {
        if self.origin.is_published_vit {
            return "vit".to_owned();
        }
        self.network.model.arch.to_string()
    }
}

/// How a model or the encoder of a run sees images.
#[derive(Clone, Debug)]
pub struct ModelView {
    pub pixels: u32,
    pub framing: Framing,
    pub images: ImageRules,
    /// The ranges that `images` leaves to the data.
    pub measured: ValueRanges,
    pub(crate) normalisation: Normalisation,
}

impl ModelView {
    /// Returns what is subtracted from red, green and blue between 0 and 1, and what then divides them.
    pub(crate) fn mean_and_std(&self) -> [[f64; 3]; 2] {
        [self.normalisation.mean, self.normalisation.std]
    }

    pub(crate) fn value_ranges(&self) -> ValueRanges {
        self.images.fixed_ranges().or(self.measured)
    }

    pub fn of(recipe: &Recipe) -> Self {
        Self {
            pixels: recipe.training.pixels,
            framing: recipe.augment.framing(),
            images: recipe.images,
            measured: recipe.measured,
            normalisation: Normalisation::of_recipe(&recipe.augment),
        }
    }

    pub fn crop(&self, threads: u32) -> CenterCrop {
        let Normalisation { mean, std } = self.normalisation;
        CenterCrop {
            decoding: DecodeRules::new(&self.images, self.measured),
            pixels: self.pixels,
            framing: self.framing,
            squeezes_strips: false,
            normalization: Normalization::of(&Augment {
                mean,
                std,
                ..Augment::default()
            }),
            threads,
        }
    }
}

/// Whether `path` names a model rather than a run of m2t: a file, a folder with weights, or a model on the hub.
/// Fails for a name that may be either.
pub fn is_model(path: &Path) -> Result<bool, ImportError> {
    let file = Request::frozen(path).with_choices()?.file;
    Ok(match fs::metadata(&file) {
        Ok(found) if found.is_dir() => location::has_model(&file),
        Ok(_) => true,
        Err(_) => location::meant_model(&file, HubSettings::from_environment)?.is_some(),
    })
}

/// Reads the model that `path` names.
pub fn read(path: &Path) -> Result<Pretrained, ImportError> {
    let request = &Request::frozen(path).with_choices()?;
    let location = Location::find(request, HubSettings::from_environment)?;
    read_at(request, &location)
}

/// Reads the classifier of `m2t export --labels`; `None` if the model has none.
pub fn read_head(path: &Path) -> Result<Option<Head>, ImportError> {
    let request = &Request::frozen(path).with_choices()?;
    let location = Location::find(request, HubSettings::from_environment)?;
    let (content, _) = Content::read(request, &location.file)?;

    let classes = content.about().remove(Head::KEY);
    let classes: Vec<String> = classes
        .and_then(|json| serde_json::from_str(&json).ok())
        .unwrap_or_default();
    let stated_width = content
        .about()
        .get(Head::WIDTH_KEY)
        .and_then(|width| width.parse().ok());
    let tensors = content.into_tensors(request)?;

    for layer in HEADS {
        let [weight, bias] = ["weight", "bias"].map(|part| tensors.get(&format!("{layer}.{part}")));
        if let Some((weight, bias)) = weight.zip(bias)
            && matches!(weight.shape[..], [n @ (2..), (1..)] if n == classes.len() && bias.shape == [n])
        {
            let read = |tensor: &SourceTensor| tensor.values().map_err(unreadable(&location.file));
            let rows = read(weight)?;
            let used = rows
                .chunks(weight.side(1))
                .flat_map(|row| row.iter().take(stated_width.unwrap_or(row.len())));
            return Ok(Some(Head {
                weight: used.copied().collect(),
                bias: read(bias)?,
                classes,
                expectation: "the card of the earlier export says what accuracy to expect".to_owned(),
            }));
        }
    }
    Ok(None)
}

pub(super) fn read_at(request: &Request, location: &Location) -> Result<Pretrained, ImportError> {
    let mut source = ImportSource::read(request, location)?;
    if let Holder::Model(model) = &location.holder
        && let Some(other) = &model.other_type
        && source.model().is_err()
    {
        return Err(request.refuse_model(&format!("is a model of the type {other:?}")));
    }

    let mut sets = recipe::stated_sets(request, &source)?;
    sets.extend_from_slice(&source.image_sets);
    let mut recipe = recipe::of_sets(request, &sets)?;
    let stated = source.pixels.unwrap_or(weights_pixels(None, recipe.model.stem));
    let is_admitted = recipe.model.admit_option(Some(stated)).is_ok();
    recipe.training.pixels = if is_admitted {
        stated
    } else {
        recipe.model.nearest_size(stated)
    };
    recipe.measured = source.ranges;

    let mut warnings = source.warnings.clone();
    // A ViT's tensors are checked, and its view is settled.
    if !source.is_published_vit {
        let misfit = |mismatch| tensor_mapping::misfit(&mismatch, request, &source, &recipe);
        let spec = source.spec(request, &recipe)?;
        let mapping = TensorMapping::new(&source, &recipe, &spec, request).map_err(misfit)?;
        mapping.check(&source).map_err(misfit)?;

        warnings::refuse_other_scale(request, &source, &recipe)?;
        warnings = warnings::all(request, &source, &recipe);
        if !mapping.missing.is_empty() {
            let file = request.file.display();
            let names = mapping.missing.join(", ");
            warnings.push(format!("{file} lacks {names}, so these have initial values"));
        }
    }

    let network = source.backbone.or_else(|| Network::built_in(&recipe.model));
    let network = network.expect("a source brings every network that is not built in");
    if !source.is_published_vit {
        source.tensors = completed(&network, source.tensors, recipe.training.seed);
    }
    Ok(Pretrained {
        network,
        tensors: source.tensors,
        view: ModelView {
            framing: source.framing.unwrap_or(Framing::USUAL),
            ..ModelView::of(&recipe)
        },
        origin: Origin {
            blake3: source.blake3,
            warnings,
            defect: source.defect,
            trained_pixels: source.trained_pixels,
            states_pixels: source.pixels.is_some(),
            is_published_vit: source.is_published_vit,
        },
    })
}

/// Returns exactly the tensors of the network, with initial values for those that the source lacks.
fn completed(network: &Network, mut found: SourceTensors, seed: u64) -> SourceTensors {
    let layout = &network.layout;
    let mut tensors = SourceTensors::new();
    for (number, (name, shape)) in layout.tensors(layout.prefix()).into_iter().enumerate() {
        let tensor = found.remove(&name).unwrap_or_else(|| {
            let values = match layout.parameters.get(number) {
                Some(parameter) => initial::values(parameter, number, seed, None),
                None => vec![f32::from(name.ends_with("running_var")); shape[0]],
            };
            SourceTensor::computed(shape, move || {
                Ok(values.iter().flat_map(|value| value.to_le_bytes()).collect())
            })
        });
        tensors.insert(name, tensor);
    }
    tensors
}
