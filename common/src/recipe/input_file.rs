//! The file that a run needs beside its recipe: a frozen teacher, or a loss with large tensors. The output folder has a copy, which
//! machines without that folder fetch, and the mirror keeps.

use super::{Distillation, Recipe};

const LOSS_NAME: [&str; 2] = ["loss-", ".loss"];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InputFile {
    /// In the output folder.
    pub name: String,
    /// BLAKE3 of its bytes.
    pub digest: String,
}

impl InputFile {
    /// Returns the digest that a file must have, if `name` is that of such a file.
    pub fn digest_of(name: &str) -> Option<&str> {
        let of_loss = || name.strip_prefix(LOSS_NAME[0])?.strip_suffix(LOSS_NAME[1]);
        Distillation::digest_of_file(name)
            .or_else(|| of_loss().filter(|digest| blake3::Hash::from_hex(digest).is_ok()))
    }
}

impl Distillation {
    pub fn file(&self) -> InputFile {
        InputFile {
            name: self.file_name(),
            digest: self.digest.clone(),
        }
    }
}

impl Recipe {
    pub fn input_file(&self) -> Option<InputFile> {
        if let Some(distill) = &self.training.distill {
            return Some(distill.file());
        }
        let digest = self.training.function().ok()??.file?;
        Some(InputFile {
            name: LOSS_NAME.join(&digest),
            digest,
        })
    }
}
