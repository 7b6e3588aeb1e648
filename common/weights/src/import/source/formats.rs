//! Takes the tensors out of each kind of source: a checkpoint, a library's model, a backbone file, or a state dict.

use std::path::Path;
use std::rc::Rc;

use itertools::Itertools;
use m2t_common::network::family::{CONFIG_KEY, Described};
use m2t_common::network::{Arch, BackboneError, DEFINITION, Network, PREFIX, module};
use m2t_common::protocol::manifest::STATE_FILE;
use m2t_common::recipe::{EncoderKind, USUAL_PIXELS};
use m2t_run_files::checkpoints::run_of;
use m2t_run_files::imported::ImportRecord;

use super::metadata::json;
use super::{ImportSource, image_sets};
use crate::checkpoint::Part;
use crate::health::{self, OpenedCheckpoint};
use crate::import::content::{About, Content, unreadable};
use crate::import::inputs::Inputs;
use crate::import::location::{Holder, Location};
use crate::import::named::{self, Found};
use crate::import::processor::{Normalisation, StatedView};
use crate::import::selection::{self, Selection};
use crate::import::state_dicts::{self, StateDict, USUAL_KEYS};
use crate::import::{ImportError, Request, continuation, used_weights_digest};
use crate::pth::Archive;
use crate::source_form::{FILES_KEY, SourceFiles, SourceForm};
use crate::source_tensors::{self, SourceTensors};

impl ImportSource {
    pub(super) fn add_checkpoint(
        &mut self,
        request: &Request,
        folder: &Path,
    ) -> Result<Selection, ImportError> {
        let OpenedCheckpoint {
            manifest,
            snapshot,
            defect,
        } = health::open(folder, EncoderKind::Teacher, request.part())?;
        if let Some(defect) = &defect {
            defect.refuse_as_result(&request.file, folder)?;
        }
        self.defect = defect;
        if manifest.recipe.training.linear.is_some() {
            return Err(
                request.refuse("has a linear head and no encoder; give the run whose encoder it evaluates")
            );
        }

        self.experiment = Some(m2t_run_files::history::experiment_of(folder, &manifest));
        if request.continues {
            self.earlier = Some(continuation::earlier_run(&manifest, folder));
            self.lineage = continuation::lineage(&manifest, folder);
        }

        let state = manifest.files.iter().find(|file| file.name == STATE_FILE);
        self.blake3 = state.map(|file| file.blake3.clone()).unwrap_or_default();
        self.ranges = manifest.recipe.value_ranges();
        self.normalisation = Some(Normalisation::of_recipe(&manifest.recipe.augment));
        self.pixels = Some(manifest.recipe.training.pixels);
        self.framing = Some(manifest.recipe.augment.framing());
        if !request.is_frozen() {
            let record = run_of(folder).and_then(ImportRecord::of);
            self.inherited_original = record.and_then(|record| record.original);
            self.inherited_form = SourceForm::of_checkpoint(folder).unwrap_or_else(|lost| {
                self.warnings.push(format!(
                    "{lost}, so exports will have the names and the size of this run"
                ));
                None
            });
        }
        self.image_sets = image_sets(&manifest.recipe.images).into();

        self.notes
            .push(format!("took the checkpoint of step {}", manifest.step));
        let tensors = source_tensors::in_memory(snapshot.tensors);
        if request.part() == Part::Whole || tensors.contains_key(DEFINITION) {
            return self.add_flat(request, tensors);
        }
        self.tensors = tensors;
        Ok(Selection::of_state())
    }

    pub(super) fn add_file(
        &mut self,
        request: &Request,
        location: &Location,
    ) -> Result<Selection, ImportError> {
        let (content, blake3) = Content::read(request, &location.file)?;
        self.blake3 = blake3;

        let about = content.about();
        if about.contains_key("m2t_version")
            && let Some(config) = json(&about, CONFIG_KEY)
            && let Some(Ok(family)) = Described::of(&config)
        {
            self.add_metadata(&about);
            let stated = StatedView {
                normalisation: self.normalisation,
                pixels: self.pixels,
                framing: self.framing,
                doubt: None,
            };

            // An export with the names of its source is read as that was.
            let mut request = request.clone();
            if let Some(files) = json::<SourceFiles>(&about, FILES_KEY) {
                request.heads = request.heads.or(files.heads);
                self.files = files;
            } else {
                self.files.config = config;
            }
            let found = named::described(&request, family, &self.files.config, &stated, content)?;
            self.add_named(&request, found);
            return Ok(Selection::default());
        }
        if let Holder::Model(config) = &location.holder
            && let Some(family) = config.family
            && !about.contains_key(module::KEY)
        {
            self.add_named(
                request,
                named::described(request, family, &config.json, &config.view, content)?,
            );
            return Ok(Selection::default());
        }

        let arch = about
            .get("arch")
            .and_then(|arch| serde_json::from_value::<Arch>(arch.as_str().into()).ok());
        let selection = match content {
            _ if about.contains_key(module::KEY) => {
                self.add_backbone(request, &about, &content.into_tensors(request)?)?
            }
            _ if arch.is_some_and(|arch| !Arch::with_layers().contains(&arch)) => {
                self.add_flat(request, content.into_tensors(request)?)?
            }
            Content::Safetensors(tensors, _) => self.add_flat(request, tensors)?,
            Content::Pth(archive) => self.add_pth(request, &archive)?,
        };
        self.add_metadata(&about);
        Ok(selection)
    }

    pub(super) fn add_named(&mut self, request: &Request, found: Found) {
        let Found {
            network,
            tensors,
            view,
            warnings,
            original,
        } = found;
        self.original = original;
        self.files.pixels = view.pixels;
        self.warnings.extend(warnings);
        self.normalisation = view.normalisation;
        self.pixels = match view.pixels {
            Some(named::LEARNT_BY_DINOV2) if !request.is_frozen() => Some(USUAL_PIXELS),
            stated => stated,
        };

        self.is_published_vit = named::vit(&network).is_some();
        self.framing = view.framing;
        // The copy of a teacher has always had the empty tensor of a ViT without registers.
        let kept = tensors.into_iter().filter(|(_, tensor)| {
            !tensor.shape.contains(&0) || (self.is_published_vit && request.is_frozen())
        });
        self.tensors = kept
            .map(|(name, tensor)| (format!("{PREFIX}{name}"), tensor))
            .collect();
        self.backbone = Some(network);
    }

    /// Adds the trained tensors of a backbone file. Its definition keeps the others.
    fn add_backbone(
        &mut self,
        request: &Request,
        about: &About,
        tensors: &SourceTensors,
    ) -> Result<Selection, ImportError> {
        let shapes = tensors.iter().map(|(name, tensor)| (&**name, &*tensor.shape));
        let definition = module::definition(&about[module::KEY], shapes, |name| (tensors[name].read)());
        let found = definition.and_then(|definition| Network::from_definition(&definition));
        let found = found.map_err(of_backbone(request))?;

        self.used_blake3 =
            Some(used_weights_digest(&found, tensors, about).map_err(unreadable(&request.file))?);
        let stated = found.module().and_then(|module| module.mean_and_std);
        self.normalisation = stated.map(|[mean, std]| Normalisation { mean, std });
        self.pixels = found.model.summary().map(|summary| summary.pixels[0]);

        for name in found.trained_names() {
            self.tensors
                .insert(format!("{PREFIX}{name}"), tensors[&name].clone());
        }
        self.backbone = Some(found);
        Ok(Selection::default())
    }

    /// Adds the tensors of a format that has no keys.
    fn add_flat(&mut self, request: &Request, mut tensors: SourceTensors) -> Result<Selection, ImportError> {
        if let Some(definition) = tensors.remove(DEFINITION) {
            let definition = (definition.read)().map_err(unreadable(&request.file))?;
            self.backbone = Some(Network::from_definition(&definition.bytes).map_err(of_backbone(request))?);
            self.tensors = tensors;
            return Ok(Selection::of_state());
        }

        let candidates = selection::candidates(&tensors, None, request);
        self.tensors = tensors;
        Ok(selection::select(&candidates, request)?.unwrap_or_default())
    }

    /// Adds the tensors of the archive's state dict that has the encoder.
    fn add_pth(&mut self, request: &Request, archive: &Rc<Archive>) -> Result<Selection, ImportError> {
        let root = archive.root();
        let all = state_dicts::all(root).map_err(|problem| request.refuse(&problem))?;
        let dicts = state_dicts::under_key(&all, request.key.as_deref());
        let candidates = dicts
            .iter()
            .flat_map(|dict| selection::candidates(&dict.tensors(archive), dict.key().as_deref(), request));
        let selection = selection::select(&candidates.collect::<Vec<_>>(), request)?;

        let dict = match &selection {
            Some(selection) => dicts
                .iter()
                .rfind(|dict| dict.key() == selection.taken.key)
                .copied(),
            None => likeliest(&dicts),
        };
        let Some(dict) = dict else {
            let found = state_dicts::overview(root, &all);
            return Err(request.refuse(&match &request.key {
                Some(key) => format!(
                    "holds no state dict under {key}: it has {found}; leave out {}",
                    request.spelled(&format!("key={key}"))
                ),
                None => format!(
                    "holds no ResNet or MobileNetV3: it has {found}; give a file with the state dict of one"
                ),
            }));
        };

        self.tensors = dict.tensors(archive);
        self.beside = dict.beside(root);
        self.epoch = state_dicts::epoch(root);
        let config = ["cfg", "config"]
            .iter()
            .find_map(|key| root.get("meta")?.get(key)?.long_text());
        self.expect(config.and_then(Inputs::of_openmmlab));
        Ok(selection.unwrap_or_default())
    }
}

fn of_backbone(request: &Request) -> impl FnOnce(BackboneError) -> ImportError {
    let file = request.file.clone();
    |source| ImportError::Backbone { file, source }
}

/// Returns the dict about which a refusal should speak, if none has an encoder.
fn likeliest<'a, 'b>(dicts: &[&'a StateDict<'b>]) -> Option<&'a StateDict<'b>> {
    let usual = dicts
        .iter()
        .find(|dict| dict.key().is_some_and(|key| USUAL_KEYS.contains(&&*key)));
    usual.or(dicts.first()).copied()
}
