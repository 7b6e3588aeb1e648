//! Lets a frozen teacher see the images before the first step of a generation, and reports how far it is.

use m2t_common::Step;
use m2t_common::protocol::machine::StopRequest;
use m2t_common::protocol::report::{DeviceEvent, TeacherPass};

use super::TrainingLoop;
use super::group_exit::GroupExit;
use crate::embedding::{Chunk, ChunkImages, Pass, PassError, PassObserver};

struct PassReporter<'a> {
    training: &'a TrainingLoop<'a>,
    n_images: u64,
}

impl TrainingLoop<'_> {
    /// Whether the teacher can be judged in less than half the time of its pass, so that a user who learns that it is weak
    /// can stop early. The pass keeps what the evaluation has computed.
    pub(super) fn is_evaluation_the_shorter_pass(&self) -> bool {
        let (Some(_), Some(evaluator)) = (self.teacher, self.evaluator) else {
            return false;
        };
        let n_judged = evaluator.memory.n_images() + evaluator.held_out.n_images();
        self.step() == Step(0) && 2 * n_judged < self.context.index.n_samples()
    }

    /// Returns the stop request that interrupted the pass, if any.
    pub(super) fn fill_teachers_cache(&self) -> Result<StopRequest, GroupExit> {
        let teacher = self.teacher.filter(|_| !self.is_last());
        let Some((teacher, network)) = teacher.and_then(|teacher| Some((teacher, teacher.network()?))) else {
            return Ok(StopRequest::Continue);
        };

        let group = self.trainer.group();
        let config = self.context.config;
        let n_steps = self.context.plan.schedule.total_steps - self.step().0;
        let wanted = teacher.wanted(n_steps.saturating_mul(config.recipe.global_batch()));
        let missing = network.missing(&wanted, group)?;

        if let n_images @ 1.. = missing.n_images() {
            let observer = &PassReporter {
                training: self,
                n_images,
            };
            observer.progress(0, 1);
            match network.fill(&missing, Pass { group, observer }) {
                Err(PassError::Interrupted(stop_request)) => return Ok(stop_request),
                Err(PassError::Collective(error)) => return Err(error.into()),
                // The step that needs the image reports what is wrong with it.
                Err(PassError::Failed(_) | PassError::Useless(_)) => observer.progress(1, 1),
                Ok(()) if group.index() == 0 => {
                    tracing::info!("the teacher has computed the features of {n_images} images");
                }
                Ok(()) => {}
            }
        }

        network.share(&wanted, config, group)?;
        Ok(StopRequest::Continue)
    }
}

impl PassObserver for PassReporter<'_> {
    fn progress(&self, round: u64, of: u64) {
        if self.training.trainer.group().index() == 0 {
            let pass = TeacherPass {
                done: self.n_images * round / of,
                of: self.n_images,
            };
            self.training.context.send(DeviceEvent::Teaching(pass));
        }
    }

    fn stop_request(&self) -> StopRequest {
        self.training.context.membership.stop_request()
    }

    fn load(&self, chunk: &Chunk) -> anyhow::Result<ChunkImages> {
        self.training.load_patiently(chunk)
    }
}
