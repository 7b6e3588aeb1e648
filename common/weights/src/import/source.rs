//! Reads the tensors that an import takes from its source, and what the source says about them.

use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use itertools::Itertools;
use m2t_common::Step;
use m2t_common::network::family::{CONFIG_KEY, Described};
use m2t_common::network::{Arch, BackboneError, DEFINITION, Model, Network, PREFIX, module};
use m2t_common::protocol::manifest::STATE_FILE;
use m2t_common::recipe::facts::EarlierRun;
use m2t_common::recipe::{
    EncoderKind, Framing, ImageRules, Recipe, USUAL_PIXELS, ValueRanges, WeightsOrigin,
};
use m2t_run_files::checkpoints::run_of;
use m2t_run_files::imported::{ImportRecord, OriginalWeights};

use super::content::{About, Content, unreadable};
use super::inputs::{self, Inputs};
use super::location::{Holder, Location};
use super::model_config::CONFIG;
use super::named::{self, Found};
use super::processor::{Normalisation, StatedView, side};
use super::selection::{self, OWN, PUBLISHED, Selection, SourceKind};
use super::state_dicts::{self, StateDict, USUAL_KEYS};
use super::{ImportError, InputKind, Request, continuation, names, recognition};
use crate::health::{self, Defect, DefectKind, OpenedCheckpoint};
use crate::pth::Archive;
use crate::source_form::{FILES_KEY, Original, SourceFiles, SourceForm};
use crate::source_tensors::{self, SourceTensors, take_prefix, traced};
use crate::state_spec::StateSpec;

/// Prefix of the teacher's statistics that count, in a state where each rank has its own.
const FIRST_RANKS_TEACHER: &str = "rank0.teacher.";

/// The run from which m2t exported a file, according to its metadata.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct ExportedRun {
    pub(super) recipe: Recipe,
    pub(super) step: Step,
    pub(super) n_samples: u64,
}

#[derive(Default)]
pub(super) struct ImportSource {
    pub(super) kind: SourceKind,
    /// With m2t's names.
    pub(super) tensors: SourceTensors,
    /// Entries of the file that are not tensors, and tensors without the prefix.
    pub(super) beside: Vec<String>,
    /// What the import chose or assumed, one sentence each.
    pub(super) notes: Vec<String>,
    /// What may give the user another encoder than they expect.
    pub(super) warnings: Vec<String>,
    /// Epoch after which the file was saved.
    pub(super) epoch: Option<i64>,
    pub(super) exported_run: Option<ExportedRun>,
    /// Black and white of the images that the weights have learnt from, if m2t exported them.
    pub(super) ranges: ValueRanges,
    /// Their background and bands, as for `--set`.
    pub(super) image_sets: Vec<String>,
    /// Of the images that the weights have learnt from, if the source states it.
    pub(super) normalisation: Option<Normalisation>,
    /// Whether the file's first convolution takes blue first.
    is_bgr: bool,
    /// Side of these images, if the source states it.
    pub(super) pixels: Option<u32>,
    /// The size that the run of an export trained at, if the export has its source's.
    pub(super) trained_pixels: Option<u32>,
    /// What is wrong with the encoder. It is among the warnings.
    pub(super) defect: Option<Defect>,
    /// Digest of the file.
    pub(super) blake3: String,
    /// Digest of the tensors that decide the features of a backbone file.
    pub(super) used_blake3: Option<String>,
    /// The network, if the source brings its own.
    pub(super) backbone: Option<Arc<Network>>,
    /// Whether that is a ViT in its library's files.
    pub(super) is_published_vit: bool,
    /// The part of an image that the weights see.
    pub(super) framing: Option<Framing>,
    /// Empty for a checkpoint and for a module, whose definition has all its tensors.
    pub(super) original: Original,
    /// What came with the weights.
    pub(super) files: SourceFiles,
    /// The form of the source of the run whose checkpoint this is.
    pub(super) inherited_form: Option<SourceForm>,
    pub(super) inherited_original: Option<OriginalWeights>,
    /// These two are set by `#continue`.
    pub(super) earlier: Option<EarlierRun>,
    pub(super) lineage: Vec<String>,
    is_random: bool,
}

impl ImportSource {
    pub(super) fn read(request: &Request, location: &Location) -> Result<Self, ImportError> {
        let mut source = Self::read_tensors(request, location)?;

        // A tensor that cannot be read is reported when it is needed.
        if source.defect.is_none() && source.kind == SourceKind::Encoder {
            let mut tensors = source.tensors.iter();
            source.defect =
                tensors.find_map(|(name, tensor)| health::of_tensor(name, &(tensor.read)().ok()?));
        }

        if request.is_random
            && source
                .defect
                .as_ref()
                .is_some_and(|own| own.kind == DefectKind::Untrained)
        {
            source.defect = None;
        }
        source
            .warnings
            .extend(source.defect.iter().map(|defect| defect.warning(&request.file)));
        Ok(source)
    }

    fn read_tensors(request: &Request, location: &Location) -> Result<Self, ImportError> {
        if request.continues && (request.is_random || !matches!(location.holder, Holder::Checkpoint(_))) {
            return Err(request
                .refuse("is not a trained run of m2t; give a run's output folder, or leave out #continue"));
        }

        let read = Self::read_recognised(request, location);
        let is_unknown = match &read {
            Ok(source) => source.model().is_err(),
            Err(error) => matches!(error, ImportError::Content(_)),
        };
        let is_described = match &location.holder {
            Holder::Model(config) => config.is_checked,
            Holder::Checkpoint(_) => true,
            Holder::Nothing => false,
        };

        // Without a configuration, only the tensors can show that the model is a ViT. A pipe cannot be read again.
        if is_unknown
            && !is_described
            && location.file.is_file()
            && let Some((found, blake3)) = named::undescribed(request, location)?
        {
            let mut source = Self {
                blake3,
                ..Self::empty(request, location)
            };
            source.add_named(request, found);
            return Ok(source);
        }
        read
    }

    fn empty(request: &Request, location: &Location) -> Self {
        Self {
            is_random: request.is_random,
            files: files_of(request, &location.holder),
            notes: Vec::from_iter(location.note.clone()),
            warnings: Vec::from_iter(location.warning.clone()),
            ..Self::default()
        }
    }

    fn read_recognised(request: &Request, location: &Location) -> Result<Self, ImportError> {
        let mut source = Self::empty(request, location);
        let selection = match &location.holder {
            Holder::Checkpoint(folder) => source.add_checkpoint(request, folder)?,
            Holder::Nothing | Holder::Model(_) => source.add_file(request, location)?,
        };
        if source.backbone.is_none()
            && !matches!(location.holder, Holder::Checkpoint(_))
            && selection.taken.kind == SourceKind::Encoder
        {
            source.tensors = source_tensors::traced(std::mem::take(&mut source.tensors));
            source.original = Original::selected(source.tensors.clone(), &selection);
        }
        source.take(request, &selection)?;

        if source.backbone.is_none() {
            source.translate(request, &location.holder)?;
        }

        source.expect(request.input.map(InputKind::inputs));
        if source.is_bgr && source.backbone.is_some() {
            return Err(request.refuse(
                "is a backbone, which takes RGB; reverse the channels in the module, and save it again",
            ));
        }
        if source.is_bgr {
            inputs::reverse_channels(&mut source.tensors);
            source.files.is_bgr = true;
            let note =
                "the weights are for BGR, so the channels of the first convolution are reversed for RGB";
            source.notes.push(note.to_owned());
        }

        if request.continues {
            source.tensors = continuation::networks(std::mem::take(&mut source.tensors));
            source.kind = SourceKind::Published;
        } else if request.encoder_only || matches!(location.holder, Holder::Checkpoint(_)) {
            source.keep_teachers_encoder();
        }
        if source.kind != SourceKind::Whole {
            source.exported_run = None;
        }
        Ok(source)
    }

    /// Gives the tensors of a built-in network the names and the form that m2t uses.
    fn translate(&mut self, request: &Request, holder: &Holder) -> Result<(), ImportError> {
        let is_own = self.pixels.is_some();
        self.add_config(holder);
        self.tensors = names::translated(std::mem::take(&mut self.tensors));
        let is_unchecked = match holder {
            Holder::Model(config) => !config.is_checked,
            _ => true,
        };
        self.original.has_torchvision_epsilon = recognition::from_torchvision(&mut self.tensors);
        if !self.original.has_torchvision_epsilon && is_unchecked && !is_own {
            self.doubt_padding(request)?;
        }
        if self.kind == SourceKind::Encoder && recognition::complete(&mut self.tensors) {
            self.warnings.push(format!(
                "{} lacks the layer that MobileNetV3 has after its pooling, or has a head of its own there; m2t takes the \
                 convolutions, and lets that layer pass their features on",
                request.file.display()
            ));
        }
        Ok(())
    }

    /// Describes what was taken.
    pub(super) fn held(&self) -> String {
        self.earlier.as_ref().map_or_else(
            || self.kind.to_string(),
            |_| "an earlier run with its heads".to_owned(),
        )
    }

    /// Returns the network, or a clause that says why it is unknown.
    pub(super) fn model(&self) -> Result<Model, String> {
        recognition::network(&self.tensors, self.kind, self.backbone.as_deref())
    }

    /// Returns what a state of `recipe` with these weights consists of. Refuses a recipe with another backbone.
    pub(super) fn spec(&self, request: &Request, recipe: &Recipe) -> Result<Arc<StateSpec>, ImportError> {
        let fits = match &self.backbone {
            Some(backbone) => backbone.is_in(&recipe.model),
            None => recipe.model.summary().is_none(),
        };
        let spec = StateSpec::of(recipe, self.backbone.as_ref())
            .ok()
            .filter(|_| fits);
        spec.ok_or_else(|| {
            request.refuse(&format!(
                "is not the {} of the recipe; give that file, or leave arch and [backbone] out of the recipe",
                recipe.model.name()
            ))
        })
    }

    /// Like [`Self::model`], with the normalisation and as they are recorded: as values of `--set`.
    pub(super) fn sets(&self) -> Result<Vec<String>, String> {
        let mut sets = self.model()?.sets();
        sets.extend(self.normalisation.into_iter().flat_map(Normalisation::sets));
        if self.is_random {
            // The run starts from the file's weights, so no rule may choose an initialisation.
            sets.extend([WeightsOrigin::UNTRAINED, "initial_blocks=random"].map(str::to_owned));
        }
        Ok(sets)
    }

    /// timm's MobileNets from TensorFlow have the tensors of the others, but pad on one side only.
    fn doubt_padding(&mut self, request: &Request) -> Result<(), ImportError> {
        let Some(model) = recognition::described(&self.tensors, "", |name| &name.own) else {
            return Ok(());
        };

        let name = model.arch.timm_name();
        let file = request.file.display();
        if file.to_string().contains("tf_mobilenet") {
            return Err(request.refuse(&format!(
                "has the name of a model with TensorFlow's padding, which m2t does not compute; give the weights of timm's {name}"
            )));
        }
        self.warnings.push(format!(
            "no {CONFIG} came with {file}, so m2t takes it for timm's {name}; the features of a tf_{name} would be wrong, \
             so give the model's folder to be sure"
        ));
        Ok(())
    }

    fn expect(&mut self, inputs: Option<Inputs>) {
        if let Some(inputs) = inputs {
            self.normalisation = Some(inputs.normalisation);
            self.is_bgr = inputs.is_bgr;
        }
    }

    fn add_checkpoint(&mut self, request: &Request, folder: &Path) -> Result<Selection, ImportError> {
        let OpenedCheckpoint {
            manifest,
            snapshot,
            defect,
        } = health::open(folder, EncoderKind::Teacher)?;
        self.defect = defect;
        if manifest.recipe.training.linear.is_some() {
            return Err(
                request.refuse("has a linear head and no encoder; give the run whose encoder it evaluates")
            );
        }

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
        self.add_flat(request, source_tensors::in_memory(snapshot.tensors))
    }

    fn add_file(&mut self, request: &Request, location: &Location) -> Result<Selection, ImportError> {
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

    fn add_named(&mut self, request: &Request, found: Found) {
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
            Some(super::used_weights_digest(&found, tensors, about).map_err(unreadable(&request.file))?);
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

            let mut whole = Selection::default();
            whole.taken.kind = SourceKind::Whole;
            return Ok(whole);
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

    /// Reads what `m2t export` wrote.
    fn add_metadata(&mut self, about: &About) {
        self.ranges = ValueRanges {
            integer: json(about, "integer_range"),
            float: json(about, "float_range"),
        };

        if about.contains_key("projector") {
            let warning = "the export has a projector, which m2t leaves out; for its outputs, give m2t features the run and --projector";
            self.warnings.push(warning.to_owned());
        }
        if about.contains_key("m2t_version") {
            let stated = json(about, "mean").zip(json(about, "std"));
            self.normalisation = stated.map(|(mean, std)| Normalisation { mean, std });
            self.pixels = json(about, "pixels").as_ref().and_then(side);
            self.trained_pixels = json(about, "trained_pixels");
            self.defect = health::of_metadata(about);
            self.framing = framing(about);
            let set = |key| Some(format!("images.{key}={}", about.get(key)?));
            self.image_sets = ["background", "bands"].into_iter().filter_map(set).collect();
        }
        self.exported_run = ExportedRun::from_metadata(about);
    }

    fn add_config(&mut self, holder: &Holder) {
        let is_checked = match holder {
            Holder::Model(config) => {
                let is_export = self.normalisation.is_some();
                self.normalisation = config.view.normalisation.or(self.normalisation);
                self.pixels = config.view.pixels.or(self.pixels);
                config.is_checked || is_export
            }
            _ => !self.tensors.contains_key(names::TRANSFORMERS_STEM),
        };
        if !is_checked && !self.tensors.contains_key(names::OWN_STEMS[1]) {
            self.notes.push(format!(
                "no {CONFIG} came with the weights, so they are taken for a plain ResNet with ReLU and torchvision's strides"
            ));
        }
    }

    /// Keeps the tensors of the selection without their prefix, and says what was chosen.
    fn take(&mut self, request: &Request, selection: &Selection) -> Result<(), ImportError> {
        let taken = &selection.taken;
        let given = request.prefix.as_deref().unwrap_or_default();
        // Without a candidate, the error about the tensors follows later.
        let prefix = if taken.prefix.is_empty() {
            given
        } else {
            &taken.prefix
        };
        let mut outside = std::mem::take(&mut self.tensors);
        self.tensors = take_prefix(&mut outside, prefix);
        self.kind = taken.kind;

        if self.tensors.is_empty() && !prefix.is_empty() {
            return Err(ImportError::Content(format!(
                "no tensor of {} has a name that begins with {prefix}; the first is {}; correct or leave out {}",
                request.file.display(),
                outside.into_keys().next().unwrap_or_default(),
                request.spelled(&format!("prefix={prefix}"))
            )));
        }

        if prefix != given {
            self.beside.extend(source_tensors::listed(&outside));
        } else if !outside.is_empty() {
            self.beside
                .push(format!("{} tensors without {prefix}", outside.len()));
        }
        if prefix != given || taken.key.is_some() && taken.key != request.key {
            self.notes.push(format!("took the tensors {}", taken.place()));
        }

        if request.encoder_only {
            self.warnings.extend(selection.warning(request));
        } else if !selection.others.is_empty() {
            let others = selection::options_of(selection.others.iter(), request);
            self.notes
                .push(format!("other encoders of the file are selected by: {others}"));
        }
        Ok(())
    }

    fn keep_teachers_encoder(&mut self) {
        let prefixes: &[&str] = match self.kind {
            SourceKind::Encoder => return,
            SourceKind::Published => &[PUBLISHED[1]],
            SourceKind::Whole => &[OWN[1], FIRST_RANKS_TEACHER],
        };

        let mut others = std::mem::take(&mut self.tensors);
        for prefix in prefixes {
            self.tensors.extend(take_prefix(&mut others, prefix));
        }

        let n_others = others.len() + take_prefix(&mut self.tensors, "fc.").len();
        self.beside
            .push(format!("{n_others} tensors outside the teacher's encoder"));
        self.notes
            .push(format!("took only the teacher's encoder from {}", self.kind));
        self.kind = SourceKind::Encoder;
    }
}

impl ExportedRun {
    fn from_metadata(about: &About) -> Option<Self> {
        Some(Self {
            recipe: json(about, "recipe_json")?,
            step: Step(json(about, "step")?),
            n_samples: json(about, "n_samples")?,
        })
    }
}

/// Returns background and bands, as for `--set`.
pub(super) fn image_sets(images: &ImageRules) -> [String; 2] {
    [
        format!("images.background={:?}", images.background),
        format!("images.bands={}", images.bands),
    ]
}

fn files_of(request: &Request, holder: &Holder) -> SourceFiles {
    let mut files = SourceFiles {
        heads: request.heads,
        ..SourceFiles::default()
    };
    if let Holder::Model(model) = holder {
        files.config.clone_from(&model.json);
        files.processor.clone_from(&model.processor);
        files.normalisation = model.view.normalisation;
        files.pixels = model.view.pixels;
        files.framing = model.view.framing;
    }
    files
}

/// Returns the framing that an export states.
fn framing(about: &About) -> Option<Framing> {
    let pixels: u32 = json(about, "pixels")?;
    let resized: u64 = json(about, "resize")?;
    let crop = if resized == Framing::USUAL.resized_side(pixels) {
        Framing::USUAL.crop
    } else {
        f64::from(pixels) / resized as f64
    };
    (0.1..=1.0).contains(&crop).then_some(Framing {
        is_squeezed: about.contains_key("squeezed"),
        crop,
    })
}

fn of_backbone(request: &Request) -> impl FnOnce(BackboneError) -> ImportError {
    let file = request.file.clone();
    |source| ImportError::Backbone { file, source }
}

fn json<T: serde::de::DeserializeOwned>(about: &About, key: &str) -> Option<T> {
    serde_json::from_str(about.get(key)?).ok()
}

/// Returns the dict about which a refusal should speak, if none has an encoder.
fn likeliest<'a, 'b>(dicts: &[&'a StateDict<'b>]) -> Option<&'a StateDict<'b>> {
    let usual = dicts
        .iter()
        .find(|dict| dict.key().is_some_and(|key| USUAL_KEYS.contains(&&*key)));
    usual.or(dicts.first()).copied()
}

// Selects the part of a source's file from which an import takes the [form](crate::source_form) of later exports.

impl Original {
    pub(super) fn of(tensors: SourceTensors, prefix: &str) -> Self {
        Self {
            tensors: traced(tensors),
            prefix: prefix.to_owned(),
            has_torchvision_epsilon: false,
        }
    }

    /// A file with several encoders is the checkpoint of a training. No model loads all of it, so only the selected one counts.
    pub(super) fn selected(mut tensors: SourceTensors, selection: &Selection) -> Self {
        let taken = &selection.taken;
        if selection.others.iter().any(|other| other.key == taken.key) {
            tensors.retain(|name, _| name.starts_with(&taken.prefix));
        }
        Self::of(tensors, &taken.prefix)
    }
}
