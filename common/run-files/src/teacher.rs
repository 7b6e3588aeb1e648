//! `teacher-DIGEST.safetensors`: a run's copy of the frozen teacher that it distils.

use std::path::Path;

use m2t_common::recipe::Distillation;

use crate::checkpoints::checksum;

/// Whether `folder` has the teacher's file, with all its bytes.
pub fn is_whole(folder: &Path, distill: &Distillation) -> bool {
    checksum(&folder.join(distill.file_name())).is_ok_and(|found| found == distill.digest)
}
