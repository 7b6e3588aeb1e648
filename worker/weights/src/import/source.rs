//! Reads the tensors that an import takes from its source, and what the source says about them.

use std::path::Path;
use std::rc::Rc;

use m2t_common::Step;
use m2t_common::protocol::manifest::STATE_FILE;
use m2t_common::recipe::{Recipe, ValueRanges};

use super::content::{About, Content};
use super::inputs::{self, Inputs};
use super::location::{Holder, Location};
use super::model_config::CONFIG;
use super::processor::{Normalisation, side};
use super::selection::{self, OWN, PUBLISHED, Selection, SourceKind};
use super::state_dicts::{self, StateDict, USUAL_KEYS};
use super::tensors::{self, SourceTensors, take_prefix};
use super::{Import, ImportError, InputKind, described, names};
use crate::checkpoint;
use crate::pth::Archive;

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
    /// Digest of the file.
    pub(super) blake3: String,
}

impl ImportSource {
    pub(super) fn read(import: &Import, location: &Location) -> Result<Self, ImportError> {
        let mut source = Self::default();
        source.notes.extend(location.note.clone());
        source.warnings.extend(location.warning.clone());
        let selection = match &location.holder {
            Holder::Checkpoint(folder) => source.add_checkpoint(import, folder)?,
            Holder::Nothing | Holder::Model(_) => source.add_file(import, &location.file)?,
        };
        source.take(import, &selection)?;
        let is_own = source.pixels.is_some();
        source.add_config(&location.holder);
        source.tensors = names::translated(source.tensors);
        let is_unchecked = match &location.holder {
            Holder::Model(config) => !config.is_checked,
            _ => true,
        };
        if !described::from_torchvision(&mut source.tensors) && is_unchecked && !is_own {
            source.doubt_padding(import)?;
        }
        if source.kind == SourceKind::Encoder && described::complete(&mut source.tensors) {
            source.warnings.push(format!(
                "{} lacks the layer that MobileNetV3 has after its pooling, or has a head of its own there; m2t takes the \
                 convolutions, and lets that layer pass their features on",
                import.file.display()
            ));
        }

        source.expect(import.input.map(InputKind::inputs));
        if source.is_bgr {
            inputs::reverse_channels(&mut source.tensors);
            let note =
                "the weights are for BGR, so the channels of the first convolution are reversed for RGB";
            source.notes.push(note.to_owned());
        }
        if import.wants_encoder_only() || matches!(location.holder, Holder::Checkpoint(_)) {
            source.keep_teachers_encoder();
        }
        if source.kind != SourceKind::Whole {
            source.exported_run = None;
        }
        Ok(source)
    }

    /// timm's MobileNets from TensorFlow have the tensors of the others, but pad on one side only.
    fn doubt_padding(&mut self, import: &Import) -> Result<(), ImportError> {
        let Some(model) = described::network(&self.tensors, "", |name| &name.own) else {
            return Ok(());
        };
        let (name, file) = (model.arch.timm_name(), import.file.display());
        if file.to_string().contains("tf_mobilenet") {
            return Err(import.refuse(&format!(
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

    fn add_checkpoint(&mut self, import: &Import, folder: &Path) -> Result<Selection, ImportError> {
        let (manifest, snapshot) = checkpoint::read(folder)?;
        if manifest.recipe.training.linear.is_some() {
            return Err(
                import.refuse("has a linear head and no encoder; give the run whose encoder it evaluates")
            );
        }
        let state = manifest.files.iter().find(|file| file.name == STATE_FILE);
        self.blake3 = state.map(|file| file.blake3.clone()).unwrap_or_default();
        self.ranges = manifest.recipe.value_ranges();
        self.normalisation = Some(Normalisation::of_recipe(&manifest.recipe.augment));
        self.pixels = Some(manifest.recipe.training.pixels);
        self.image_sets = image_sets(&manifest.recipe).into();
        self.notes
            .push(format!("took the checkpoint of step {}", manifest.step));
        self.add_flat(import, tensors::in_memory(snapshot.tensors))
    }

    fn add_file(&mut self, import: &Import, file: &Path) -> Result<Selection, ImportError> {
        let (content, blake3) = Content::read(import, file)?;
        self.blake3 = blake3;

        let about = content.about();
        let selection = match content {
            Content::Safetensors(tensors, _) => self.add_flat(import, tensors)?,
            Content::Pth(archive) => self.add_pth(import, &archive)?,
        };
        self.add_metadata(&about);
        Ok(selection)
    }

    /// Adds the tensors of a format that has no keys.
    fn add_flat(&mut self, import: &Import, tensors: SourceTensors) -> Result<Selection, ImportError> {
        let within = import.prefix.as_deref().unwrap_or_default();
        let candidates = selection::candidates(&tensors, None, within);
        self.tensors = tensors;
        let selection = selection::select(&candidates, import).map_err(|problem| import.refuse(&problem))?;
        Ok(selection.unwrap_or_default())
    }

    /// Adds the tensors of the archive's state dict that has the encoder.
    fn add_pth(&mut self, import: &Import, archive: &Rc<Archive>) -> Result<Selection, ImportError> {
        let refuse = |problem: String| import.refuse(&problem);
        let root = archive.root();
        let all = state_dicts::all(root).map_err(refuse)?;
        let dicts = under_key(&all, import.key.as_deref());
        let within = import.prefix.as_deref().unwrap_or_default();
        let candidates = dicts
            .iter()
            .flat_map(|dict| selection::candidates(&dict.tensors(archive), dict.key().as_deref(), within));
        let selection = selection::select(&candidates.collect::<Vec<_>>(), import).map_err(refuse)?;
        let dict = match &selection {
            Some(selection) => dicts
                .iter()
                .rfind(|dict| dict.key() == selection.taken.key)
                .copied(),
            None => likeliest(&dicts),
        };
        let Some(dict) = dict else {
            let found = state_dicts::overview(root, &all);
            return Err(refuse(match &import.key {
                Some(key) => format!(
                    "holds no state dict under {key}: it has {found}; leave out {}",
                    import.spelled(&format!("key={key}"))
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
    fn take(&mut self, import: &Import, selection: &Selection) -> Result<(), ImportError> {
        let taken = &selection.taken;
        let given = import.prefix.as_deref().unwrap_or_default();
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
                import.file.display(),
                outside.into_keys().next().unwrap_or_default(),
                import.spelled(&format!("prefix={prefix}"))
            )));
        }
        if prefix != given {
            let named = outside
                .iter()
                .map(|(name, tensor)| format!("{name} {:?}", tensor.shape));
            self.beside.extend(named);
        } else if !outside.is_empty() {
            self.beside
                .push(format!("{} tensors without {prefix}", outside.len()));
        }
        if prefix != given || taken.key.is_some() && taken.key != import.key {
            self.notes.push(format!("took the tensors {}", taken.place()));
        }
        if selection.others.is_empty() {
            return Ok(());
        }
        let others = selection::options_of(selection.others.iter(), import);
        if import.wants_encoder_only() {
            self.warnings.push(format!(
                "{} holds {} encoders, and m2t takes the one {}; for another, {} {others}",
                import.file.display(),
                selection.others.len() + 1,
                taken.place(),
                if import.is_frozen {
                    "give"
                } else {
                    "begin a new run with"
                }
            ));
        } else {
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

/// Returns the recipe's background and bands, as for `--set`.
pub(super) fn image_sets(recipe: &Recipe) -> [String; 2] {
    [
        format!("images.background={:?}", recipe.images.background),
        format!("images.bands={}", recipe.images.bands),
    ]
}

fn json<T: serde::de::DeserializeOwned>(about: &About, key: &str) -> Option<T> {
    serde_json::from_str(about.get(key)?).ok()
}

/// Returns the dict that `--key` names, and those below it.
pub(super) fn under_key<'a, 'b>(all: &'a [StateDict<'b>], key: Option<&str>) -> Vec<&'a StateDict<'b>> {
    let Some(key) = key else {
        return all.iter().collect();
    };
    let below = format!("{key}.");
    let is_under = |dict: &&StateDict<'_>| {
        dict.key()
            .is_some_and(|own| own == key || own.starts_with(&below))
    };
    all.iter().filter(is_under).collect()
}

/// Returns the dict about which a refusal should speak, if none has an encoder.
fn likeliest<'a, 'b>(dicts: &[&'a StateDict<'b>]) -> Option<&'a StateDict<'b>> {
    let usual = dicts
        .iter()
        .find(|dict| dict.key().is_some_and(|key| USUAL_KEYS.contains(&&*key)));
    usual.or(dicts.first()).copied()
}
