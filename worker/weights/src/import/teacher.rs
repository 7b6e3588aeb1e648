//! The file in which a run keeps its frozen teacher: safetensors in float32, whose metadata describe the network, or a
//! [table of features](crate::features).
//!
//! It has only what the features depend on. Equal networks therefore have equal files, whatever their source, and the
//! file's digest stands for the teacher in a recipe.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, Write};
use std::path::Path;

use m2t_common::recipe::{
    Distillation, Framing, Recipe, TeacherCost, TeacherFacts, TeacherView, USUAL_PIXELS,
};
use m2t_data::Index;
use safetensors::Dtype;
use serde::{Deserialize, Serialize};

use super::content::{Content, unreadable};
use super::frozen::{self, Frozen, FrozenNetwork, ModelView, NO_HEADS, NamedModel};
use super::location::Location;
use super::source::image_sets;
use super::{ImportError, Request, States, continuation, recipe};
use crate::backbone::family::NamedNetwork;
use crate::backbone::family::vit::{Vit, VitConfig};
use crate::backbone::{Backbone, DEFINITION};
use crate::features::{FeatureFile, FeaturesError, LOST};
use crate::hub::HubSettings;
use crate::snapshot::Snapshot;
use crate::source_tensors::{self, SourceTensors};
use crate::{output_path, safetensors_file};

/// The key of the metadata, with the version of the format.
const KEY: &str = "m2t_teacher_1";
/// From this size on, the user is told what a ViT costs.
const COSTLY_PIXELS: u32 = 2 * USUAL_PIXELS;

#[derive(Serialize, Deserialize)]
struct Network {
    /// The normalisation, and the network unless it is a ViT or a backbone, as for `--set`.
    sets: Vec<String>,
    vit: Option<VitConfig>,
}

/// A teacher that was checked, and can be written. Its numbers stay in the source until then.
pub struct Teacher {
    pub facts: TeacherFacts,
    content: TeacherContent,
}

enum TeacherContent {
    Network(Box<Network>, SourceTensors),
    Features(Box<FeatureFile>),
}

impl Teacher {
    /// Reads the model or the features that `source` names.
    pub fn of_source(source: &str, states: States) -> Result<Self, ImportError> {
        let request = &Request::frozen(Path::new(source)).with_choices()?;
        let location = Location::find(request, HubSettings::from_environment)?;
        let mut teacher = match FeatureFile::open(&location.file)? {
            Some(features) => Self::of_features(features),
            None if let Some(digest) = location
                .file
                .file_name()
                .and_then(|name| Distillation::digest_of_file(name.to_str()?)) =>
            {
                let (network, view) = read_copy(request, digest, states)?;
                Self::of_model(
                    request,
                    Frozen {
                        network,
                        view,
                        blake3: digest.to_owned(),
                        warnings: Vec::new(),
                        states_pixels: true,
                    },
                )
            }
            None => {
                let model = frozen::read_at(request, &location, states)?;
                Self::of_model(request, model)
            }
        };

        source.clone_into(&mut teacher.facts.source);
        teacher.facts.licence = location.licence().unwrap_or_default();
        let digest = teacher.write_to(io::sink());
        teacher.facts.digest = digest.map_err(|error| match error.downcast::<FeaturesError>() {
            Ok(of_features) => of_features.into(),
            Err(error) => unreadable(&location.file)(error),
        })?;
        Ok(teacher)
    }

    fn of_features(features: FeatureFile) -> Self {
        let width = features.width() as u32;
        let facts = TeacherFacts {
            view: TeacherView::None,
            ..facts(width, USUAL_PIXELS, Framing::USUAL, TeacherCost::default())
        };
        let content = TeacherContent::Features(Box::new(features));
        Self { facts, content }
    }

    fn of_model(request: &Request, model: Frozen) -> Self {
        let mut sets = Vec::from(model.view.normalisation.sets());
        let warnings = warnings(request, &model);

        let mut vit = None;
        let mut backbone = None;
        let (width, cost, tensors) = match model.network {
            FrozenNetwork::Vit(own) => {
                vit = own.vit().map(|vit| vit.config.clone());
                (own.backbone.summary.width, own.cost(), own.tensors)
            }
            FrozenNetwork::Convnet(recipe, snapshot) => {
                let own = &recipe.model;
                match &own.backbone {
                    // The estimates in its summary are no part of the teacher's digest.
                    Some(summary) => backbone = Some(summary.clone()),
                    None => sets.extend(own.encoder_sets()),
                }
                (
                    own.feature_width() as u32,
                    cost_of_convnet(&recipe),
                    encoder_of(snapshot),
                )
            }
        };

        Self {
            facts: TeacherFacts {
                backbone,
                warnings,
                ..facts(width, model.view.pixels, model.view.framing, cost)
            },
            content: TeacherContent::Network(Box::new(Network { sets, vit }), tensors),
        }
    }

    /// Refuses a file of features that lacks an image of `train`, which is called only for such a file. `earlier` is the folder of
    /// the run that the new one continues.
    pub fn check_images(
        &mut self,
        train: impl FnOnce() -> Result<Index, ImportError>,
        earlier: Option<&Path>,
    ) -> Result<(), ImportError> {
        let TeacherContent::Features(features) = &self.content else {
            return Ok(());
        };

        let train = train()?;
        self.facts.warnings.extend(features.check(&train)?);
        if let Some(folder) = earlier {
            self.facts.reused_rows = continuation::doubt_rows(features, &self.facts.digest, folder, &train)?;
        }
        Ok(())
    }

    /// Writes the file into `folder`, completely or not at all. Fails unless it has this `digest`.
    pub fn write(&self, folder: &Path, digest: &str) -> Result<(), ImportError> {
        let changed = format!(
            "{} is no longer the teacher that the recipe names; restore it, or give a copy of that teacher with --distill",
            self.facts.source
        );
        if self.facts.digest != digest {
            return Err(ImportError::Content(changed));
        }

        let path = folder.join(Distillation::file_of_digest(digest));
        Ok(output_path::write_atomically(&path, |file| {
            match self.write_to(file)? == digest {
                true => Ok(()),
                false => Err(io::Error::new(io::ErrorKind::InvalidData, changed)),
            }
        })?)
    }

    /// Returns the digest of what was written.
    fn write_to(&self, into: impl Write) -> io::Result<String> {
        let mut into = BufWriter::with_capacity(1 << 20, into);
        let mut hasher = blake3::Hasher::new();
        let mut write = |bytes: &[u8]| {
            hasher.update(bytes);
            into.write_all(bytes)
        };

        match &self.content {
            TeacherContent::Features(features) => features.write_table(&mut write)?,
            TeacherContent::Network(network, tensors) => {
                let about = BTreeMap::from([(KEY, serde_json::to_string(network)?)]);
                let dtype = |name: &str| if name == DEFINITION { Dtype::U8 } else { Dtype::F32 };
                let shapes = tensors
                    .iter()
                    .map(|(name, tensor)| (&**name, dtype(name), &*tensor.shape));
                write(&safetensors_file::header(shapes, &about)?)?;
                for (name, tensor) in tensors {
                    let stored = if name == DEFINITION {
                        (tensor.read)()
                    } else {
                        tensor.floats()
                    };
                    write(&stored?.bytes)?;
                }
            }
        }

        into.flush()?;
        Ok(hasher.finalize().to_string())
    }
}

fn facts(width: u32, pixels: u32, framing: Framing, cost: TeacherCost) -> TeacherFacts {
    TeacherFacts {
        source: String::new(),
        digest: String::new(),
        width,
        pixels,
        view: if framing.is_squeezed {
            TeacherView::Squeezed
        } else {
            TeacherView::Centre
        },
        crop: framing.crop,
        backbone: None,
        cost,
        licence: String::new(),
        warnings: Vec::new(),
        reused_rows: None,
    }
}

/// Reads the file of a teacher that is a network, in `folder`. Of its view, only the normalisation is the teacher's own.
pub fn read(
    folder: &Path,
    distill: &Distillation,
    states: States,
) -> Result<(FrozenNetwork, ModelView), ImportError> {
    read_copy(
        &Request::frozen(&folder.join(distill.file_name())),
        &distill.digest,
        states,
    )
}

fn read_copy(
    request: &Request,
    expected: &str,
    states: States,
) -> Result<(FrozenNetwork, ModelView), ImportError> {
    let damaged = || request.refuse(LOST);
    let (tensors, about) = match Content::read(request, &request.file) {
        Ok((Content::Safetensors(tensors, about), digest)) if digest == expected => (tensors, about),
        Err(ImportError::Read { file, source }) if source.kind() != io::ErrorKind::NotFound => {
            return Err(ImportError::Read { file, source });
        }
        _ => return Err(damaged()),
    };

    let network = about.get(KEY).and_then(|json| serde_json::from_str(json).ok());
    let Network { mut sets, vit } = network.ok_or_else(damaged)?;
    sets.extend(NO_HEADS.map(str::to_owned));
    if let Some(definition) = tensors.get(DEFINITION) {
        let definition = (definition.read)().map_err(unreadable(&request.file))?;
        sets.extend(
            Backbone::from_definition(&definition.bytes)
                .map_err(|_| damaged())?
                .summary
                .sets(),
        );
    }
    let recipe = recipe::of_sets(request, &sets)?;
    let view = ModelView::of(&recipe);

    if let Some(config) = vit {
        let network = NamedNetwork::Vit(Box::new(Vit::of_tensors(config, &tensors)));
        network.require_tensors(&tensors).map_err(|_| damaged())?;
        let backbone = Backbone::from_named(&network).map_err(|_| damaged())?;
        return Ok((FrozenNetwork::Vit(NamedModel { backbone, tensors }), view));
    }

    let mut snapshot = (states.initial)(&recipe).map_err(ImportError::State)?;
    for (name, tensor) in tensors {
        *snapshot.tensors.get_mut(&name).ok_or_else(damaged)? =
            (tensor.read)().map_err(unreadable(&request.file))?;
    }
    Ok((FrozenNetwork::Convnet(Box::new(recipe), snapshot), view))
}

fn encoder_of(snapshot: Snapshot) -> SourceTensors {
    let is_of_encoder = |name: &str| name.starts_with("teacher.") && !name.starts_with("teacher.fc.");
    let all = snapshot.tensors.into_iter();
    source_tensors::in_memory(all.filter(|(name, _)| is_of_encoder(name) || name == DEFINITION))
}

fn warnings(request: &Request, model: &Frozen) -> Vec<String> {
    let mut warnings = model.warnings.clone();
    let file = request.file.display();
    let pixels = model.view.pixels;
    if !model.states_pixels {
        warnings.push(format!(
            "{file} does not state its image size, so it sees {pixels} pixels unless --set distill.pixels=N says otherwise"
        ));
    }

    if let FrozenNetwork::Vit(vit) = &model.network
        && pixels >= COSTLY_PIXELS
    {
        let [own, usual] = [pixels, USUAL_PIXELS].map(|pixels| vit.cost().at(pixels));
        warnings.push(format!(
            "{file} states {pixels} pixels, which cost {:.0} times as much as --set distill.pixels={USUAL_PIXELS}",
            own / usual
        ));
    }

    let mut own = Vec::from(image_sets(&model.view.images));
    if let Ok(usual) = recipe::of_sets(request, &[]) {
        own.retain(|set| !image_sets(&usual.images).contains(set));
    }
    let ranges = model.view.value_ranges().by_key();
    own.extend(ranges.map(|(key, range)| format!("images.{key}={range}")));
    if !own.is_empty() {
        warnings.push(format!(
            "{file} has learnt with {}, but a teacher sees images as the run reads them; give the run these keys if its \
             images are of the same kind",
            own.join(" and ")
        ));
    }
    warnings
}

fn cost_of_convnet(recipe: &Recipe) -> TeacherCost {
    let pixels = recipe.training.pixels;
    TeacherCost {
        patch: 1,
        n_other_tokens: 0,
        a_token: recipe.model.multiply_adds(pixels) / f64::from(pixels).powi(2),
        a_pair: 0.0,
    }
}
