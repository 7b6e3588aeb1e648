//! Questions about the frozen teacher of a distillation.

use std::path::Path;

use m2t_common::recipe::TeacherFacts;
use m2t_common::{Recipe, UsageError, refuse};

use crate::call::{Trainer, TrainerError};
use crate::weights::weights_source;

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

/// Reads the model of `--distill`, unless the run in `folder` has `begun` with that source. Refuses another teacher than
/// the run began with.
pub fn given_teacher(
    typed: &str,
    begun: Option<&Recipe>,
    folder: &Path,
    data: Option<&Path>,
) -> Result<Option<TeacherFacts>, UsageError> {
    let source = weights_source(typed);
    let Some(begun) = begun else {
        return read_teacher(&source, data).map(Some);
    };

    let shown = folder.display();
    let Some(distill) = &begun.training.distill else {
        refuse!("the run in {shown} began without --distill; leave it out, or use another output folder");
    };

    let stored = &begun.run.distill_source;
    // The file may be gone by now.
    if *stored == source || std::path::absolute(typed).is_ok_and(|path| path == Path::new(stored)) {
        return Ok(None);
    }

    let teacher = read_teacher(&source, data)?;
    if teacher.digest != distill.digest {
        refuse!(
            "the run in {shown} began with --distill {stored}; give the same teacher, or use another output folder"
        );
    }
    Ok(Some(teacher))
}

fn read_teacher(source: &str, data: Option<&Path>) -> Result<TeacherFacts, UsageError> {
    let trainer = Trainer::installed().map_err(UsageError::of)?;
    trainer.describe_teacher(source, data)
}
