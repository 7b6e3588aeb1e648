//! Reads the weights and the teacher that a command gives, as far as a start needs them.

use std::path::Path;

use m2t_common::recipe::facts::EarlierRun;
use m2t_common::recipe::{TeacherFacts, TeacherView};
use m2t_common::{UsageError, refuse};
use m2t_run_files::imported::model_name;
use m2t_run_files::{DataLocation, WeightsSource};
use m2t_trainer_client::{NewImages, WeightsReader};

use crate::branch::Parent;
use crate::request::RunRequest;
use crate::start::{Given, OtherData, StartRequest};
use crate::stored::StoredRun;

/// A request, with what this program can find out about its models and its images.
pub struct Sources<'a> {
    pub request: &'a RunRequest,
    pub reader: &'a dyn WeightsReader,
    /// Whether this machine has listed the images. A coordinator leaves that to its workers.
    pub is_listed: bool,
    /// Present if they are not those of the run.
    pub other_data: Option<OtherData>,
}

impl Sources<'_> {
    /// A run that has begun needs its own sources no longer, and they may be gone. A new run reads its teacher later,
    /// because the weights may bring one.
    pub(crate) fn read(&self, stored: &StoredRun) -> Result<StartRequest, UsageError> {
        let mut request = StartRequest {
            other_data: self.other_data.clone(),
            extends: self.request.extend,
            ..StartRequest::default()
        };
        if request.other_data.is_some() {
            return Ok(request);
        }

        if let Some(typed) = self.request.branch() {
            request.is_other_branch = match &stored.branch {
                Some(own) if names(typed, &own.source) => false,
                Some(own) => Parent::open(typed)?.manifest.state_digest != own.state_digest,
                None => stored.parent.is_none(),
            };
        } else if let Some(typed) = &self.request.init {
            let source = typed.absolute();
            let is_other = stored
                .init
                .as_ref()
                .is_some_and(|init| !names(typed, init.source.as_str()));
            let mut facts = None;
            if stored.begun.is_none() || is_other {
                facts = Some(self.reader.describe_weights(source.as_str())?);
            }
            request.weights = Some(Given { source, facts });
        }

        if let Some((typed, recipe)) = self.request.distill.as_ref().zip(stored.begun.as_ref()) {
            let source = typed.absolute();
            let mut facts = None;
            if recipe.training.distill.is_some() && !names(typed, &recipe.inputs.teacher) {
                facts = Some(self.reader.describe_teacher(source.as_str(), None)?);
            }
            request.teacher = Some(Given { source, facts });
        }
        Ok(request)
    }

    /// Reads the teacher of a new run. Refuses a file of features that it would take from the `earlier` run for other images.
    pub(crate) fn read_teacher(
        &self,
        source: &str,
        earlier: Option<&EarlierRun>,
    ) -> Result<TeacherFacts, UsageError> {
        let has_features = |run: &&EarlierRun| {
            run.recipe
                .training
                .distill
                .as_ref()
                .is_some_and(|own| own.view == TeacherView::None)
        };
        let earlier = earlier.filter(has_features);
        let data = &m2t_bucket::data_paths::absolute(&self.request.data())?;
        let images = NewImages {
            data,
            earlier: earlier.and_then(|run| run.folder.as_deref()),
        };

        let Some(earlier) = earlier.filter(|_| self.request.distill.is_none()) else {
            let mut teacher = self
                .reader
                .describe_teacher(source, self.is_listed.then_some(images))?;
            if let Some(doubt) = teacher.reused_rows.take() {
                let cure = "compute it again unless they show the same";
                teacher.warnings.push(format!(
                    "{source} is the earlier run's teacher, and {doubt}; {cure}"
                ));
            }
            return Ok(teacher);
        };

        // A coordinator need not see the images of its workers.
        let location = images.earlier.and_then(DataLocation::of);
        if !self.is_listed && !data.exists() && location.is_some_and(|location| location.path == *data) {
            return self.reader.describe_teacher(source, None);
        }

        let problem = match self.reader.describe_teacher(source, Some(images)) {
            Ok(_) if images.earlier.is_none() => {
                "its images are unknown without its output folder".to_owned()
            }
            Ok(TeacherFacts {
                reused_rows: Some(doubt),
                ..
            }) => doubt,
            Ok(teacher) => return Ok(teacher),
            Err(error) => error.to_string(),
        };
        refuse!(
            "the earlier run's teacher is a file of features, {}, which cannot serve these images: {problem}; give --distill with their features, or with a model",
            model_name(&earlier.recipe.inputs.teacher)
        )
    }
}

/// Whether `typed` is the `recorded` source, which need not exist.
fn names(typed: &WeightsSource, recorded: &str) -> bool {
    typed.absolute().as_str() == recorded
        || std::path::absolute(typed.as_str()).is_ok_and(|path| path == Path::new(recorded))
}
