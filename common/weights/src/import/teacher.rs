//! The file in which a run keeps its frozen teacher: safetensors in float32, whose metadata describe the network, or a
//! [table of features](crate::features).
//!
//! It has only what the features depend on. Equal networks therefore have equal files, whatever their source, and the
//! file's digest stands for the teacher in a recipe.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use m2t_common::recipe::{Distillation, Framing, TeacherCost, TeacherFacts, TeacherView, USUAL_PIXELS};
use m2t_data::{Cache, Index};
use m2t_system::{OutputError, replace_file};
use safetensors::Dtype;
use serde::{Deserialize, Serialize};

use super::content::{Content, unreadable};
use super::location::Location;
use super::pretrained::{self, ModelView, Origin, Pretrained};
use super::source::image_sets;
use super::{ImportError, Request, continuation, named, recipe};
use crate::features::{FeatureFile, FeaturesError, LOST};
use crate::hub::HubSettings;
use crate::safetensors_file;
use crate::source_tensors::{self, SourceTensors};
use m2t_common::network::family::NamedNetwork;
use m2t_common::network::family::vit::{Vit, VitConfig};
use m2t_common::network::graph::cost;
use m2t_common::network::{DEFINITION, Network, PREFIX};

/// The key of the metadata, with the version of the format.
const KEY: &str = "m2t_teacher_1";
/// Precedes the names of the tensors, unless the teacher is a published ViT.
const SIDE: &str = "teacher.";

#[derive(Serialize, Deserialize)]
struct Stored {
    /// The normalisation, and the network unless it is a ViT or a backbone, as for `--set`.
    sets: Vec<String>,
    vit: Option<VitConfig>,
}

/// The command that reads a teacher for a run.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct TeacherOptions {
    pub source: String,
    /// Also write the run's copy into this folder
    #[arg(long, value_name = "DIR", requires = "digest")]
    pub to: Option<PathBuf>,
    /// The digest that the copy must have
    #[arg(long, requires = "to")]
    pub digest: Option<String>,
    /// The training images, for each of which a file of features must have a row
    #[arg(long, value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// The run that a new one continues, whose rows must not be taken for other images
    #[arg(long, value_name = "RUN", requires = "data")]
    pub earlier: Option<PathBuf>,
}

impl TeacherOptions {
    pub fn run(&self) -> Result<TeacherFacts, ImportError> {
        let mut teacher = Teacher::of_source(&self.source)?;
        if let Some(data) = &self.data {
            teacher.check_images(
                || Ok(Index::open(data, &Cache::usual())?),
                self.earlier.as_deref(),
            )?;
        }
        if let Some((folder, digest)) = self.to.as_ref().zip(self.digest.as_ref()) {
            teacher.write(folder, digest)?;
        }
        Ok(teacher.facts)
    }
}

/// A teacher that was checked, and can be written. Its numbers stay in the source until then.
pub struct Teacher {
    pub facts: TeacherFacts,
    content: TeacherContent,
}

enum TeacherContent {
    Network(Box<Stored>, SourceTensors),
    Features(Box<FeatureFile>),
}

impl Teacher {
    /// Reads the model or the features that `source` names.
    pub fn of_source(source: &str) -> Result<Self, ImportError> {
        let request = &Request::frozen(Path::new(source)).with_choices()?;
        let location = Location::find(request, HubSettings::from_environment)?;
        let mut teacher = match FeatureFile::open(&location.file)? {
            Some(features) => Self::of_features(features),
            None if let Some(digest) = location
                .file
                .file_name()
                .and_then(|name| Distillation::digest_of_file(name.to_str()?)) =>
            {
                Self::of_model(request, read_copy(request, digest)?)
            }
            None => Self::of_model(request, pretrained::read_at(request, &location)?),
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

    fn of_model(request: &Request, model: Pretrained) -> Self {
        let network = &model.network;
        let width = network.model.feature_width() as u32;
        let mut facts = TeacherFacts {
            warnings: warnings(request, &model),
            ..facts(width, model.view.pixels, model.view.framing, cost_of(&model))
        };

        let mut stored = Stored {
            sets: model.view.normalisation.sets().into(),
            vit: None,
        };
        let mut tensors = model.tensors;
        if let Some(vit) = named::vit(network).filter(|_| model.origin.is_published_vit) {
            stored.vit = Some(vit.config.clone());
            tensors = source_tensors::take_prefix(&mut tensors, PREFIX);
        } else {
            tensors = with_prefix(SIDE, tensors);
            if let Some(definition) = &network.definition {
                // The estimates in its summary are no part of the teacher's digest.
                facts.backbone.clone_from(&network.model.backbone);
                tensors.extend(source_tensors::in_memory([(
                    DEFINITION.to_owned(),
                    (**definition).clone(),
                )]));
            } else {
                stored.sets.extend(network.model.encoder_sets());
            }
        }

        let content = TeacherContent::Network(Box::new(stored), tensors);
        Self { facts, content }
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
        let written = replace_file(&path, |file| match self.write_to(file)? == digest {
            true => Ok(()),
            false => Err(io::Error::new(io::ErrorKind::InvalidData, changed)),
        });
        Ok(written.map_err(OutputError::of_write(&path))?)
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
pub fn read(folder: &Path, distill: &Distillation) -> Result<Pretrained, ImportError> {
    read_copy(
        &Request::frozen(&folder.join(distill.file_name())),
        &distill.digest,
    )
}

fn read_copy(request: &Request, expected: &str) -> Result<Pretrained, ImportError> {
    let damaged = || request.refuse(LOST);
    let (mut tensors, about) = match Content::read(request, &request.file) {
        Ok((Content::Safetensors(tensors, about), digest)) if digest == expected => (tensors, about),
        Err(ImportError::Read { file, source }) if source.kind() != io::ErrorKind::NotFound => {
            return Err(ImportError::Read { file, source });
        }
        _ => return Err(damaged()),
    };

    let stored = about.get(KEY).and_then(|json| serde_json::from_str(json).ok());
    let Stored { sets, vit } = stored.ok_or_else(damaged)?;
    let recipe = recipe::of_sets(request, &sets)?;
    let origin = Origin {
        blake3: expected.to_owned(),
        states_pixels: true,
        is_published_vit: vit.is_some(),
        ..Origin::default()
    };

    let network = if let Some(config) = vit {
        let vit = NamedNetwork::Vit(Box::new(Vit::of_tensors(config, &tensors)));
        tensors = with_prefix(PREFIX, tensors);
        Network::from_named(&vit).ok()
    } else {
        let definition = tensors.get(DEFINITION).map(|definition| (definition.read)());
        tensors = source_tensors::take_prefix(&mut tensors, SIDE);
        match definition.transpose().map_err(unreadable(&request.file))? {
            Some(definition) => Network::from_definition(&definition.bytes).ok(),
            None => Network::built_in(&recipe.model),
        }
    };
    let is_whole = |network: &Arc<Network>| {
        let mut needed = network.layout.tensors(network.layout.prefix()).into_iter();
        needed.all(|(name, shape)| tensors.get(&name).is_some_and(|found| found.shape == shape))
    };
    let network = network.filter(is_whole).ok_or_else(damaged)?;

    let mut view = ModelView::of(&recipe);
    if !origin.is_published_vit {
        view.pixels = network.model.nearest_size(view.pixels);
    }
    Ok(Pretrained {
        network,
        tensors,
        view,
        origin,
    })
}

fn with_prefix(prefix: &str, tensors: SourceTensors) -> SourceTensors {
    let all = tensors.into_iter();
    all.map(|(name, tensor)| (format!("{prefix}{name}"), tensor))
        .collect()
}

fn warnings(request: &Request, model: &Pretrained) -> Vec<String> {
    let mut warnings = model.origin.warnings.clone();
    let file = request.file.display();
    let pixels = model.view.pixels;
    if !model.origin.states_pixels {
        warnings.push(format!(
            "{file} does not state its image size, so it sees {pixels} pixels unless --set distill.pixels=N says otherwise"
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

/// Returns the curve through the costs of the network's graphs: of two for a ViT, whose attention grows faster than the image.
fn cost_of(model: &Pretrained) -> TeacherCost {
    let Pretrained { network, view, .. } = model;
    let Some(named) = network.named().filter(|_| model.origin.is_published_vit) else {
        return TeacherCost {
            patch: 1,
            a_token: network.model.multiply_adds(view.pixels) / f64::from(view.pixels).powi(2),
            ..TeacherCost::default()
        };
    };

    let patch = named.family().stride();
    let [(few, of_few), (many, of_many)] = [8, 16].map(|grid: u32| {
        let n_tokens = f64::from(grid * grid + 1);
        (
            n_tokens,
            cost::multiply_adds(&network.graph(grid * patch)) as f64 / n_tokens,
        )
    });
    let a_pair = ((of_many - of_few) / (many - few)).max(0.0);
    TeacherCost {
        patch,
        n_other_tokens: 1,
        a_token: of_many - many * a_pair,
        a_pair,
    }
}
