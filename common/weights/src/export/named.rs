//! A ViT or a ConvNeXt as a model of the library that it came from.

use serde_json::{Value, json};

use super::folder::{CONFIG, ModelFolder, PREPROCESSOR};
use super::{ExportError, ExportFormat, NamedTensor, NamingScheme, Subject, timm, transformers};
use m2t_common::network::family::{Family, Library, StateDict};

/// `tensors` have the names of the graph. The result includes the classifier.
pub(super) fn state_dict(
    subject: Subject<'_>,
    family: &dyn Family,
    tensors: StateDict,
) -> Result<Vec<NamedTensor>, ExportError> {
    let library = family.library(subject.fixed_pixels());
    let own = format_of(&library);
    let has_other_names = subject
        .export
        .names
        .is_some_and(|names| (names, own) != (NamingScheme::Timm, ExportFormat::Timm));
    if has_other_names || subject.export.projector || (subject.format.is_folder() && subject.format != own) {
        return Err(ExportError::OwnLibrary(own));
    }

    let mut tensors = Vec::from_iter(family.to_library(tensors, subject.fixed_pixels()));
    let Some(head) = subject.head else {
        return Ok(tensors);
    };

    if subject.format.is_folder() && subject.misfit_of_head().is_some() {
        return Err(ExportError::NoPatchClassifier(own));
    }

    match library {
        Library::Timm { classifier, .. } => tensors.extend(head.tensors(classifier)),
        Library::Transformers {
            class,
            n_classifier_inputs: 0,
            ..
        } => return Err(ExportError::NoClassifier(class)),
        Library::Transformers {
            config,
            n_classifier_inputs,
            ..
        } => {
            for (name, _) in &mut tensors {
                *name = format!("{}.{name}", config["model_type"].as_str().unwrap_or_default());
            }
            tensors.extend(
                head.widened(n_classifier_inputs * subject.width() as usize)
                    .tensors("classifier"),
            );
        }
    }
    Ok(tensors)
}

pub(super) fn folder(subject: Subject<'_>, library: &Library, tensors: Vec<NamedTensor>) -> ModelFolder {
    let mut configs = vec![(CONFIG, config(subject, library))];
    if format_of(library) == ExportFormat::Transformers {
        configs.push((PREPROCESSOR, transformers::preprocessor(subject.view)));
    }
    ModelFolder { tensors, configs }
}

/// Returns the whole `config.json`.
pub(super) fn config(subject: Subject<'_>, library: &Library) -> Value {
    match library {
        Library::Timm {
            config,
            first_conv,
            classifier,
        } => timm::config(subject, config.clone(), first_conv, classifier),
        Library::Transformers { config, class, .. } => {
            transformers::with_class(config.clone(), class, subject.head)
        }
    }
}

pub(super) fn format_of(library: &Library) -> ExportFormat {
    match library {
        Library::Timm { .. } => ExportFormat::Timm,
        Library::Transformers { .. } => ExportFormat::Transformers,
    }
}

/// Returns the Python that makes the model `variable` from the state dict `weights`.
pub(super) fn from_weights(subject: Subject<'_>, library: &Library, variable: &str) -> String {
    let n_classes = subject.head.map_or(0, |head| head.classes.len());
    match library {
        Library::Timm { config, .. } => format!(
            "import json, timm\narguments = json.loads({})\n{variable} = timm.create_model({}, num_classes={n_classes}, **arguments).eval()\n\
             {variable}.load_state_dict(weights)",
            json!(config["model_args"].to_string()),
            config["architecture"]
        ),
        Library::Transformers { class, .. } => format!(
            "import json, transformers\nconfig = transformers.{class}Config.from_dict(json.loads({}))\n\
             {variable} = transformers.{}.from_pretrained(None, config=config, state_dict=weights)",
            json!(config(subject, library).to_string()),
            transformers::class_name(class, subject.head)
        ),
    }
}
