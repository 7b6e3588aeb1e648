//! Formats of an export.

use std::io::{BufWriter, Write};
use std::path::Path;

use m2t_common::Recipe;
use serde_json::json;

use super::about::About;
use super::{ExportError, NamedTensor, Subject, onnx, timm, transformers};
use crate::output_path::write_atomically;
use crate::pth;
use crate::safetensors_file;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, derive_more::Display)]
#[display(rename_all = "lowercase")]
pub enum ExportFormat {
    /// safetensors: tensors and text, nothing that can be executed
    Safetensors,
    /// PyTorch's format for `torch.load(FILE, weights_only=True)`
    Pth,
    /// ONNX: the whole network, for onnxruntime and other runtimes
    Onnx,
    /// A folder for `timm.create_model("local-dir:FOLDER", pretrained=True)`
    Timm,
    /// A folder for `from_pretrained` of transformers
    Transformers,
}

pub(super) const ENDINGS: [(&str, ExportFormat); 5] = [
    (".safetensors", ExportFormat::Safetensors),
    (".pth", ExportFormat::Pth),
    (".pt", ExportFormat::Pth),
    (".pth.tar", ExportFormat::Pth),
    (".onnx", ExportFormat::Onnx),
];

impl ExportFormat {
    pub fn by_ending(file: &Path) -> Option<Self> {
        let name = file.file_name()?.to_str()?;
        let (_, format) = ENDINGS.into_iter().find(|(ending, _)| name.ends_with(ending))?;
        Some(format)
    }

    pub(super) fn is_folder(self) -> bool {
        matches!(self, Self::Timm | Self::Transformers)
    }

    /// `tensors` include those of the head.
    pub(super) fn write(
        self,
        subject: Subject<'_>,
        recipe: &Recipe,
        tensors: Vec<NamedTensor>,
        about: &About,
    ) -> Result<(), ExportError> {
        let to = &subject.export.to;
        let head = subject.head;

        let written = match self {
            Self::Safetensors => write_atomically(to, |file| safetensors_file::write(&tensors, about, file)),
            Self::Pth => write_atomically(to, |file| {
                let into = BufWriter::with_capacity(1 << 20, file);
                pth::write(into, "archive", &tensors, &format!("{:#}", json!(about)))
            }),
            Self::Onnx => write_atomically(to, |file| {
                file.write_all(&onnx::of_convnet(subject, &recipe.model, tensors, about))
            }),
            Self::Timm => timm::folder(recipe, tensors, head)?.write(about, to),
            Self::Transformers => transformers::folder(recipe, tensors, head)?.write(about, to),
        };
        Ok(written?)
    }
}
