//! An export that takes the place of the weights with which its run began.
//!
//! A ViT or a ConvNeXt comes back so by default, and any other network with `--like-source`. Only that option keeps a classifier of timm,
//! with which the model would return logits where programs expect features.

use std::path::Path;

use m2t_common::network::Network;
use m2t_common::network::family::{Library, StateDict, timm_architecture};
use m2t_common::some_of;
use m2t_run_files::checkpoints::run_of;
use m2t_run_files::imported::ImportRecord;
use serde_json::{Value, json};

use super::folder::{CONFIG, ModelFolder, PREPROCESSOR};
use super::{Export, ExportError, ExportFormat, ExportScope, NamedTensor, Subject, named, transformers};
use crate::import::read_form;
use crate::source_form::SourceForm;

/// Returns the form of the run's source, if the export follows it. Options that fix the image size or add a layer ask for the run's own.
pub(super) fn form(subject: Subject<'_>, checkpoint: &Path) -> Result<Option<SourceForm>, ExportError> {
    let Subject { export, format, .. } = subject;
    let is_plain = export.what == ExportScope::Encoder
        && format != ExportFormat::Onnx
        && !export.projector
        && export.pixels.is_none()
        && subject.head.is_none();
    if export.like_source && (!is_plain || export.names.is_some()) {
        return Err(ExportError::NotLikeSource);
    }
    if !is_plain || subject.module().is_some() || !(export.like_source || subject.family().is_some()) {
        return Ok(None);
    }

    let mut form = SourceForm::of_checkpoint(checkpoint)
        .map_err(|lost| ExportError::LostForm(lost, subject.view.pixels))?;
    let original = run_of(checkpoint)
        .and_then(ImportRecord::of)
        .and_then(|record| record.original);
    if let Some((original, network)) = original.zip(subject.network) {
        let read = read_form(&original, network).ok().flatten();
        form = Some(read.ok_or(ExportError::LostSource(original.source))?);
    }
    if let Some(form) = &mut form {
        remove_paths(&mut form.layout.files.config);
        remove_paths(&mut form.layout.files.processor);
    }

    match &form {
        None if export.like_source => Err(ExportError::NoSource),
        Some(form) if export.like_source && !has_names(form, export, format) => {
            Err(ExportError::NoFolderOfSource(format))
        }
        Some(form) if form.layout.files.is_bgr && format.is_folder() => Err(ExportError::BgrFolder),
        _ => Ok(form),
    }
}

/// transformers and timm record in a configuration where they loaded the model from.
fn remove_paths(config: &mut Value) {
    if let Value::Object(fields) = config {
        fields.retain(|key, _| key != "file" && !key.ends_with("name_or_path"));
        fields.values_mut().for_each(remove_paths);
    }
}

/// Whether the export has the source's names. In another library's format, it still has all its positions.
pub(super) fn has_names(form: &SourceForm, export: &Export, format: ExportFormat) -> bool {
    if format.is_folder() {
        return library(form) == Some(format);
    }
    export.names.is_none()
}

/// Returns the library that loads the source's folder.
pub(super) fn library(form: &SourceForm) -> Option<ExportFormat> {
    let config = &form.layout.files.config;
    if config["model_type"].is_string() {
        return Some(ExportFormat::Transformers);
    }
    timm_architecture(config).map(|_| ExportFormat::Timm)
}

pub(super) fn state_dict(
    subject: Subject<'_>,
    form: &SourceForm,
    network: &Network,
    trained: StateDict,
) -> Result<Vec<NamedTensor>, ExportError> {
    let all = form
        .state_dict(network, trained)
        .ok_or(ExportError::OtherSource)?;
    if subject.export.like_source {
        return Ok(all.into_iter().collect());
    }

    let classifier = match subject.library() {
        _ if library(form) == Some(ExportFormat::Transformers) => Vec::new(),
        Some(Library::Timm { classifier, .. }) => vec![classifier],
        _ => vec!["head"],
    };
    let of_encoder = all.into_iter().filter_map(|(name, tensor)| {
        let name = name.strip_prefix(&form.layout.prefix)?;
        let (layer, _) = name.rsplit_once('.').unwrap_or_default();
        (!classifier.contains(&layer)).then(|| (name.to_owned(), tensor))
    });
    Ok(of_encoder.collect())
}

/// The source's files stay as they are, unless they would now be wrong.
pub(super) fn folder(subject: Subject<'_>, form: &SourceForm, tensors: Vec<NamedTensor>) -> ModelFolder {
    let files = &form.layout.files;
    let has_normalisation = files.normalisation == Some(subject.view.normalisation);
    let mut config = files.config.clone();

    if subject.format == ExportFormat::Timm {
        if !subject.export.like_source {
            config = of_timm_encoder(subject, config);
        }
        if !has_normalisation {
            let inputs = inputs_of(&mut config);
            [inputs["mean"], inputs["std"]] = subject.view.mean_and_std().map(|values| json!(values));
        }
        return ModelFolder {
            tensors,
            configs: vec![(CONFIG, config)],
        };
    }

    // transformers would round the trained weights to this type.
    for key in ["dtype", "torch_dtype"] {
        if let Some(dtype) = config.get_mut(key) {
            *dtype = json!("float32");
        }
    }
    let processor = match &files.processor {
        Value::Object(_) if has_normalisation => files.processor.clone(),
        _ => transformers::preprocessor(subject.view),
    };
    ModelFolder {
        tensors,
        configs: vec![(CONFIG, config), (PREPROCESSOR, processor)],
    }
}

/// Returns the configuration of a model of timm without its classifier, with all arguments and for images of any size.
fn of_timm_encoder(subject: Subject<'_>, mut config: Value) -> Value {
    if let Some(library @ Library::Timm { .. }) = subject.library() {
        let inputs = config.get("pretrained_cfg").cloned();
        config = named::config(subject, &library);
        if let Some(Value::Object(inputs)) = inputs {
            for (key, value) in inputs {
                config["pretrained_cfg"][key] = value;
            }
        }
    }

    config["num_classes"] = json!(0);
    inputs_of(&mut config)["num_classes"] = json!(0);
    config
}

/// Early versions of timm have the keys of the images at the top.
fn inputs_of(config: &mut Value) -> &mut Value {
    if config["pretrained_cfg"].is_object() {
        &mut config["pretrained_cfg"]
    } else {
        config
    }
}

/// Returns what the user should know of an export of a run that trained at `trained_pixels`.
pub(super) fn remarks(subject: Subject<'_>, trained_pixels: u32) -> Vec<String> {
    let pixels = subject.view.pixels;
    let Some(form) = subject.source else {
        let vit = subject.network.and_then(|network| network.named()?.vit());
        let grid = vit
            .and_then(|vit| vit.resized_grid(pixels))
            .filter(|_| subject.library_config().is_some() && subject.export.what == ExportScope::Encoder);
        return Vec::from_iter(grid.map(|grid| {
            format!("its position embeddings are resized to {grid} × {grid}, for {pixels} pixels")
        }));
    };

    let mut remarks = Vec::new();
    if pixels != trained_pixels {
        remarks.push(format!(
            "it keeps its source's {pixels} pixels; the run trained and was evaluated at {trained_pixels}, for which --pixels {trained_pixels} exports it"
        ));
    }
    if subject.in_source().is_some() {
        let files = &form.layout.files;
        if files.is_bgr {
            remarks.push("like its source, it takes images in the order BGR".to_owned());
        }
        if subject.format.is_folder() && files.framing.is_some_and(|own| own != subject.view.framing) {
            remarks.push("its source crops images differently than the run's evaluations did, so check the crop in its configuration".to_owned());
        }

        remarks.push(
            "tensors that the run did not train are the source's, so train any head or classifier again"
                .to_owned(),
        );
        if !form.layout.left_out.is_empty() {
            let names = some_of(form.layout.left_out.iter());
            remarks.push(format!(
                "it lacks tensors that the run or its source has: {names}"
            ));
        }
    }
    remarks
}
