//! Formats of an export.

use std::io::{BufWriter, Write};
use std::path::Path;

use serde_json::json;

use super::about::About;
use super::{ExportError, NamedTensor, Subject, like_source, named, onnx, timm, transformers};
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
        tensors: Vec<NamedTensor>,
        about: &About,
    ) -> Result<(), ExportError> {
        let to = &subject.export.to;
        let kind = subject.export.kind();

        let written = match self {
            Self::Safetensors => kind.write(to, |file| safetensors_file::write(&tensors, about, file)),
            Self::Pth => kind.write(to, |file| {
                let into = BufWriter::with_capacity(1 << 20, file);
                pth::write(into, "archive", &tensors, &format!("{:#}", json!(about)))
            }),
            Self::Onnx => {
                let bytes = onnx::file(subject, tensors, about)?;
                kind.write(to, |file| file.write_all(&bytes))
            }
            Self::Timm | Self::Transformers => {
                let folder = match (subject.library(), subject.model) {
                    _ if let Some(form) = subject.in_source() => like_source::folder(subject, form, tensors),
                    _ if let Some(module) = subject.module() => {
                        timm::folder_of_module(subject, module, tensors)?
                    }
                    (Some(library), _) => named::folder(subject, &library, tensors),
                    (None, Some(model)) if self == Self::Timm => timm::folder(subject, model, tensors)?,
                    (None, Some(model)) => transformers::folder(subject, model, tensors)?,
                    (None, None) => unreachable!("a ViT has a library"),
                };
                folder.write(about, to)
            }
        };
        Ok(written?)
    }
}
