//! Narrows a source's tensors to the selected encoder, and gives them m2t's names.

use super::ImportSource;
use crate::import::location::Holder;
use crate::import::model_config::CONFIG;
use crate::import::selection::{self, OWN, PUBLISHED, Selection, SourceKind};
use crate::import::{ImportError, Request, names, recognition};
use crate::source_form::Original;
use crate::source_tensors::{self, SourceTensors, take_prefix, traced};

/// Prefix of the teacher's statistics that count, in a state where each rank has its own.
const FIRST_RANKS_TEACHER: &str = "rank0.teacher.";

impl ImportSource {
    /// Keeps the tensors of the selection without their prefix, and says what was chosen.
    pub(super) fn take(&mut self, request: &Request, selection: &Selection) -> Result<(), ImportError> {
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

        if self.is_for_cifar_of_solo_learn(request, &outside) {
            return Err(request.refuse_network(
                "has a ResNet for CIFAR of solo-learn, which pads its first convolution by 2 where m2t pads by 1",
                "save the module with m2t_backbone.save, or its own state dict if it does pad by 1",
            ));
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

    /// No tensor shows a padding. solo-learn puts an online classifier and a projector `outside` of each encoder, and its arguments
    /// beside the file.
    fn is_for_cifar_of_solo_learn(&self, request: &Request, outside: &SourceTensors) -> bool {
        let has_small_stem = self
            .tensors
            .get("conv1.weight")
            .is_some_and(|first| first.shape.ends_with(&[3, 3, 3]));
        let has_projector = outside.keys().any(|name| name.starts_with("projector."));
        has_small_stem
            && outside.contains_key("classifier.weight")
            && (has_projector || request.file.with_file_name("args.json").exists())
    }

    pub(super) fn keep_teachers_encoder(&mut self) {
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

    /// Gives the tensors of a built-in network the names and the form that m2t uses.
    pub(super) fn translate(&mut self, request: &Request, holder: &Holder) -> Result<(), ImportError> {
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
}

impl Original {
    pub(in crate::import) fn of(tensors: SourceTensors, prefix: &str) -> Self {
        Self {
            tensors: traced(tensors),
            prefix: prefix.to_owned(),
            has_torchvision_epsilon: false,
        }
    }

    /// A file with several encoders is the checkpoint of a training. No model loads all of it, so only the selected one counts.
    pub(in crate::import) fn selected(mut tensors: SourceTensors, selection: &Selection) -> Self {
        let taken = &selection.taken;
        if selection.others.iter().any(|other| other.key == taken.key) {
            tensors.retain(|name, _| name.starts_with(&taken.prefix));
        }
        Self::of(tensors, &taken.prefix)
    }
}
