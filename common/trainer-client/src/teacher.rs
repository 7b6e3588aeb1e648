//! Questions about the frozen teacher of a distillation.

use std::path::Path;

use m2t_common::UsageError;
use m2t_common::recipe::TeacherFacts;

use crate::call::{Trainer, TrainerError};

impl Trainer {
    /// Fetches and reads the model of `--distill`. A terminal shows the progress of a download. A file of features must
    /// have a row for each image of `data`.
    pub fn describe_teacher(&self, source: &str, data: Option<&Path>) -> Result<TeacherFacts, UsageError> {
        let mut command = self.command(["teacher"]);
        if let Some(data) = data {
            command.arg("--data").arg(data);
        }
        command.args(["--", source]);
        self.describe(command, "--distill", source)
    }

    /// Writes the teacher's file into `folder`, if the model of `source` has this `digest`.
    pub fn copy_teacher(
        &self,
        source: &str,
        digest: &str,
        folder: &Path,
    ) -> Result<TeacherFacts, TrainerError> {
        let mut command = self.command(["teacher", "--digest", digest, "--to"]);
        self.json(command.arg(folder).args(["--", source]))
    }
}
