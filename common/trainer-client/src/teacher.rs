//! Questions about the frozen teacher of a distillation.

use std::path::Path;

use m2t_common::UsageError;
use m2t_common::recipe::TeacherFacts;

use crate::call::{Trainer, TrainerError};

/// The images of a run that has not begun. One that has begun owns its teacher, and needs no such check.
#[derive(Clone, Copy)]
pub struct NewImages<'a> {
    pub data: &'a Path,
    /// The folder of the run that it continues.
    pub earlier: Option<&'a Path>,
}

impl Trainer {
    /// Fetches and reads the model of `--distill`. A terminal shows the progress of a download. A file of features must
    /// have a row for each of the `images`.
    pub fn describe_teacher(
        &self,
        source: &str,
        images: Option<NewImages<'_>>,
    ) -> Result<TeacherFacts, UsageError> {
        let mut command = self.reader(["teacher"]);
        if let Some(NewImages { data, earlier }) = images {
            command.arg("--data").arg(data);
            if let Some(folder) = earlier {
                command.arg("--earlier").arg(folder);
            }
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
        let mut command = self.reader(["teacher", "--digest", digest, "--to"]);
        self.json(command.arg(folder).args(["--", source]))
    }
}
