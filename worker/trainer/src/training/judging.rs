//! Evaluations and measures between the steps of a training loop.

use std::cell::Cell;
use std::time::{Duration, Instant};

use m2t_common::evaluation::EncoderKind;
use m2t_common::machine_protocol::StopRequest;
use m2t_common::measures::Measures;
use m2t_common::report::DeviceEvent;
use m2t_data::LoadError;

use super::TrainingLoop;
use super::context::GenerationContext;
use super::evaluating::StateEvaluation;
use super::group_exit::GroupExit;
use crate::embedding::{Chunk, ChunkImages, Encoder, ImageSet, Pass, PassError, PassObserver};
use crate::evaluation::measures;
use crate::link::input_error::BACKOFF;
use crate::progress;

/// Interval between progress events during an evaluation.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

impl TrainingLoop<'_> {
    /// Evaluates the encoders with the group, if that is due. Returns the stop request that interrupted the
    /// evaluation, if any. The evaluation of the last step is never interrupted.
    pub(super) fn evaluate(&self) -> Result<StopRequest, GroupExit> {
        let (step, recipe) = (self.step(), &self.context.config.recipe);
        let is_due = recipe.is_evaluation(step, &self.context.plan);
        let Some(evaluator) = self.evaluator.filter(|_| is_due) else {
            return Ok(StopRequest::Continue);
        };
        let group = self.trainer.group();
        let observer = &ProgressReporter {
            training: self,
            last_report: Cell::new(Instant::now()),
        };
        let evaluation = StateEvaluation {
            evaluator,
            recipe,
            objective: self.trainer.objective,
            teacher: self.teacher,
            state: self.trainer.state(),
        };
        let events = match evaluation.run(Pass { group, observer }) {
            Ok(figures) => figures.into_iter().map(DeviceEvent::Evaluated).collect(),
            Err(PassError::Failed(error)) => vec![DeviceEvent::EvaluationFailed {
                step,
                reason: format!("{error:#}"),
            }],
            Err(PassError::Interrupted(stop_request)) => return Ok(stop_request),
            Err(PassError::Collective(error)) => return Err(error.into()),
            Err(PassError::Useless(error)) => return Err(error.into()),
        };
        if group.index() == 0 {
            events.into_iter().for_each(|event| self.context.send(event));
        }
        Ok(StopRequest::Continue)
    }

    /// Measures the teacher's features with the group, if that is due. Training never waits for measures: if the images
    /// cannot be read, there are none.
    pub(super) fn measure(&self) -> Result<Measures, GroupExit> {
        let (step, recipe) = (self.step(), &self.context.config.recipe);
        if !recipe.is_measurement(step, &self.context.plan) {
            return Ok(Measures::new());
        }
        let measured = self.measure_teacher();
        if let Err(error) = &measured {
            tracing::warn!("the features of step {step} are not measured: {error:#}");
        }
        match measured {
            Err(PassError::Collective(error)) => Err(error.into()),
            measured => Ok(measured.unwrap_or_default()),
        }
    }

    /// Loads a chunk, and waits for data that are away unless the run is to stop.
    pub(super) fn load_patiently(&self, chunk: &Chunk) -> anyhow::Result<ChunkImages> {
        let context = self.context;
        let mut backoff = BACKOFF;
        let mut is_away = false;
        let loaded = loop {
            let chunk = chunk.clone();
            let loaded = context.membership.run_detached(move || chunk.load())?;
            let Err(reason) = &loaded else {
                break loaded;
            };
            let is_transient = reason.downcast_ref().is_some_and(LoadError::is_transient);
            if !is_transient || self.stop_request_between_steps() != StopRequest::Continue {
                break loaded;
            }
            if !is_away {
                let reason = Some(format!("{reason:#}"));
                context.send(DeviceEvent::DataAway { reason });
            }
            is_away = true;
            progress::made();
            let pause = backoff.next_pause();
            context
                .membership
                .run_detached(move || std::thread::sleep(pause))?;
        };
        if is_away {
            context.send(DeviceEvent::DataAway { reason: None });
        }
        loaded
    }

    fn stop_request_between_steps(&self) -> StopRequest {
        if self.is_last() {
            return StopRequest::Continue;
        }
        self.context.membership.stop_request()
    }

    fn measure_teacher(&self) -> Result<Measures, PassError> {
        let recipe = &self.context.config.recipe;
        let (group, state) = (self.trainer.group(), self.trainer.state());
        let statistics = state.statistics.of_rank_0(self.world(), group)?;
        let teacher = Encoder::of_state(recipe, state, EncoderKind::Teacher, &statistics);
        let n_images = recipe.run.measured_images.into();
        let images = ImageSet::sampled(&self.context.index, n_images).quiet();
        let observer = &Impatient(self.context);
        measures::measure(&teacher, &images, Pass { group, observer })
    }
}

/// Tries to load each chunk once.
struct Impatient<'a>(&'a GenerationContext<'a>);

impl PassObserver for Impatient<'_> {
    fn load(&self, chunk: &Chunk) -> anyhow::Result<ChunkImages> {
        let (sender, loaded) = std::sync::mpsc::channel();
        let chunk = chunk.clone();
        // Sending fails only if the chunk is no longer awaited.
        std::thread::spawn(move || drop(sender.send(chunk.load())));
        let patience = self.0.config.recipe.run.read_timeout;
        let answer = self
            .0
            .membership
            .run_detached(move || loaded.recv_timeout(patience))?;
        progress::made();
        answer.unwrap_or_else(|_| anyhow::bail!("its images took longer to read than run.read_timeout"))
    }
}

struct ProgressReporter<'a> {
    training: &'a TrainingLoop<'a>,
    /// Time of the last progress event.
    last_report: Cell<Instant>,
}

impl PassObserver for ProgressReporter<'_> {
    fn progress(&self, done: u64, of: u64) {
        let is_first = self.training.trainer.group().index() == 0;
        if is_first && (done == of || self.last_report.get().elapsed() > PROGRESS_INTERVAL) {
            let step = self.training.step();
            self.training
                .context
                .send(DeviceEvent::Evaluating { step, done, of });
            self.last_report.set(Instant::now());
        }
    }

    fn stop_request(&self) -> StopRequest {
        self.training.stop_request_between_steps()
    }

    fn load(&self, chunk: &Chunk) -> anyhow::Result<ChunkImages> {
        self.training.load_patiently(chunk)
    }
}
