//! A run's copy of its frozen teacher, `teacher-DIGEST.safetensors`, or of a loss with large tensors, `loss-DIGEST.loss`.

use std::path::Path;

use m2t_common::recipe::InputFile;

use crate::checkpoints::checksum;

/// Whether `folder` has the file, with all its bytes.
pub fn is_whole(folder: &Path, file: &InputFile) -> bool {
    checksum(&folder.join(&file.name)).is_ok_and(|found| found == file.digest)
}
