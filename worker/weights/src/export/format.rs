//! File formats of an export.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;

use serde_json::json;

use super::NamedTensor;
use crate::checkpoint::file::{arrange, framed};
use crate::pth;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum ExportFormat {
    /// safetensors: tensors and text, nothing that can be executed
    Safetensors,
    /// PyTorch's format for `torch.load(FILE, weights_only=True)`
    Pth,
}

pub(super) const ENDINGS: [(&str, ExportFormat); 4] = [
    (".safetensors", ExportFormat::Safetensors),
    (".pth", ExportFormat::Pth),
    (".pt", ExportFormat::Pth),
    (".pth.tar", ExportFormat::Pth),
];

impl ExportFormat {
    pub fn by_ending(file: &Path) -> Option<Self> {
        let name = file.file_name()?.to_str()?;
        let (_, format) = ENDINGS.into_iter().find(|(ending, _)| name.ends_with(ending))?;
        Some(format)
    }

    pub(super) fn write(
        self,
        tensors: &[NamedTensor],
        about: &BTreeMap<&str, String>,
        into: &mut File,
    ) -> io::Result<()> {
        let mut into = BufWriter::with_capacity(1 << 20, into);
        match self {
            Self::Safetensors => {
                // The library writes the metadata in random order, but equal exports must be equal files.
                let mut header = BTreeMap::from([("__metadata__".to_owned(), json!(about))]);
                let mut tensors: Vec<_> = tensors.iter().map(|(name, tensor)| tensor.named(name)).collect();
                for (name, info) in arrange(&mut tensors) {
                    header.insert(name, json!(info));
                }
                into.write_all(&framed(serde_json::to_vec(&header)?))?;
                for tensor in tensors {
                    into.write_all(tensor.bytes)?;
                }
            }
            Self::Pth => pth::write(&mut into, "archive", tensors, &format!("{:#}", json!(about)))?,
        }
        into.flush()
    }
}
