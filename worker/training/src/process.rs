//! The life of a trainer process. It keeps the data index and the state between generations.
//!
//! ```text
//! Prepare ─► Standby ─► Start ─► generation ─┬─ finished, stopped or failed ─► the process exits
//!                         ▲                  └─ quiesced or broken ─► Quiesced, or Standby without state ─┐
//!                         └───────────────────────────────────────────────────────────────────────────────┘
//! ```

pub mod fused_norms;
pub mod generation;
pub mod group;
pub mod peer_recovery;
pub mod run_cache;
pub mod view_kernels;

use std::mem::ManuallyDrop;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::Duration;

use anyhow::Context;
use m2t_common::protocol::report::DeviceEvent;
use m2t_common::protocol::trainer::{GenerationConfig, Prepare};
use m2t_common::recipe::timeouts::RunTimeouts;
use m2t_common::{Generation, Recipe};
use m2t_encoder::embedding::teacher::Teacher;
use m2t_encoder::hardware::Hardware;
use m2t_encoder::state::State;
use m2t_torch::collective::Nccl;
use m2t_torch::cuda::{self, CudaError};
use m2t_weights::state_spec::StateSpec;

use crate::link::input_error::InputError;
use crate::link::membership::Membership;
use crate::link::{EventSink, ProgressReports, TrainerTask};
use crate::process::fused_norms::FusedNorms;
use crate::process::run_cache::{DataSource, RunCache};
use crate::process::view_kernels::CheckedViews;
use crate::training::arithmetic::{Trial, fitting_batch};
use crate::training::context::GenerationContext;
use crate::training::evaluating::Purpose;
use crate::training::group_exit::GroupExit;
use crate::training::writer::CheckpointWriter;
use crate::training::{GenerationEnd, objective};

/// A trainer that has been on standby for so long is a spare, or waits for other machines.
const IDLE: Duration = Duration::from_secs(3);

pub struct TrainerProcess {
    pub events: Arc<dyn EventSink>,
    pub hardware: Hardware,
    norms: FusedNorms,
    views: CheckedViews,
    /// The folder with the run's lists of images.
    lists: PathBuf,
    /// The current or the last generation; 0 before the first.
    pub generation: Generation,
    /// The group of this GPU alone, which keeps NCCL's network plugin initialised.
    own_group: Option<ManuallyDrop<Nccl>>,
    writer: CheckpointWriter,
    /// `None` before the first task.
    run: Option<RunCache>,
}

impl TrainerProcess {
    pub fn new(events: Arc<dyn EventSink>, hardware: Hardware, norms: FusedNorms, lists: PathBuf) -> Self {
        Self {
            writer: CheckpointWriter::start(Arc::clone(&events)),
            events,
            hardware,
            norms,
            views: CheckedViews::default(),
            lists,
            generation: Generation(0),
            own_group: None,
            run: None,
        }
    }

    /// Performs tasks until the process may exit. The caller reports an error for
    /// [`TrainerProcess::generation`].
    pub fn run(&mut self, tasks: &Receiver<TrainerTask>) -> anyhow::Result<()> {
        self.perform(tasks)
            .map_err(|error| self.hardware.failure().unwrap_or(error))
    }

    fn perform(&mut self, tasks: &Receiver<TrainerTask>) -> anyhow::Result<()> {
        let mut next = tasks.recv();
        while let Ok(task) = next {
            match task {
                TrainerTask::Prepare(prepare) => {
                    self.check_nccl(&prepare.recipe)?;
                    self.configure(&prepare.recipe)?;
                    cuda::catch_failure(|| self.prepare(&prepare))?.map_err(InputError::mark)?;
                    if prepare.is_late {
                        self.measure_arithmetic(&prepare.recipe)?;
                    }
                    self.report_state(None);

                    if let Ok(task) = tasks.recv_timeout(IDLE) {
                        next = Ok(task);
                        continue;
                    }
                    self.measure_arithmetic(&prepare.recipe)?;
                }
                TrainerTask::Start(config, membership) => match self.run_generation(&config, &membership)? {
                    GenerationEnd::Done => return Ok(()),
                    GenerationEnd::LeftGroup { broken } => self.report_state(broken),
                },
                TrainerTask::ReportAgain => self.report_state(None),
            }
            next = tasks.recv();
        }
        Ok(())
    }

    /// Tries NCCL once before the first group, unless the run has only one rank and so no use for it.
    fn check_nccl(&mut self, recipe: &Recipe) -> anyhow::Result<()> {
        if let Hardware::Gpu(gpu) = &self.hardware
            && recipe.training.world > 1
            && self.own_group.is_none()
        {
            let timeouts = RunTimeouts::of(recipe.run.heartbeat_timeout);
            let connected = cuda::catch_failure(|| group::connect_alone(gpu, timeouts));
            let connected = connected.unwrap_or_else(|error| Err(error.into()));
            let group = connected.with_context(|| format!("{} failed", self.hardware))?;
            // Closing it would delay the exit on a GPU that hangs.
            self.own_group = Some(ManuallyDrop::new(group));
        }
        Ok(())
    }

    fn configure(&mut self, recipe: &Recipe) -> anyhow::Result<()> {
        let mut configured = self.norms.configure(&self.hardware, recipe);
        if let (Ok(()), Hardware::Gpu(gpu)) = (&configured, &self.hardware) {
            configured = self
                .views
                .settle(&gpu.context, recipe, &self.norms)
                .map_err(Into::into);
        }
        configured.with_context(|| format!("{} failed", self.hardware))
    }

    fn prepare(&mut self, prepare: &Prepare) -> anyhow::Result<()> {
        let source = DataSource {
            folder: prepare.data.clone(),
            bound: prepare.bound.clone(),
            lists: self.lists.clone(),
        };
        let run = RunCache::of(&mut self.run, &prepare.recipe, &source);

        let recipe = run.data.with_ranges(&prepare.recipe)?;
        run.data.evaluator(&recipe, Purpose::Classes)?;
        if run.objective.is_none() {
            let train = run.data.index()?;
            run.objective = objective::open(
                &recipe,
                &prepare.output,
                run.backbone.as_ref(),
                &train,
                self.hardware.device(),
            )?;
        }
        Ok(())
    }

    /// Computes the trial step now, so that no group has to wait for it.
    fn measure_arithmetic(&mut self, recipe: &Recipe) -> anyhow::Result<()> {
        if recipe.run.verify_every == 0 || recipe.training.world <= 1 {
            return Ok(());
        }
        let Some(RunCache {
            data,
            objective: Some(objective),
            past,
            state,
            ..
        }) = &mut self.run
        else {
            return Ok(());
        };

        past.arithmetic.hash(Trial {
            recipe,
            schedule: &recipe.plan(data.index()?.n_samples())?.schedule,
            objective: &**objective,
            device: &self.norms.repeatable(self.hardware.device()),
            resident: &state.as_ref().map(State::vectors).unwrap_or_default(),
        })?;
        Ok(())
    }

    fn run_generation(
        &mut self,
        config: &GenerationConfig,
        membership: &Arc<Membership>,
    ) -> anyhow::Result<GenerationEnd> {
        self.generation = config.generation;
        self.writer.begin(config.generation);
        self.check_nccl(&config.recipe)?;
        self.configure(&config.recipe)?;

        let patience = RunTimeouts::of(config.recipe.run.heartbeat_timeout).startup_or_drain();
        let _reports = ProgressReports::start(Arc::clone(&self.events), config.generation, patience);
        // An operation that fails within `tch::no_grad` leaves gradients off.
        let end = tch::with_grad(|| cuda::catch_failure(|| self.train(config, membership)));
        let end = end.unwrap_or_else(|error| Err(GroupExit::Failed(error.into())));
        let end = end.map_err(|exit| self.without_images(exit));

        let was_quiesced = membership.leave().is_err();
        match end {
            Ok(end) => Ok(end),
            Err(GroupExit::Failed(error)) => Err(self.explain_failure(config, error)),
            Err(GroupExit::NotConnected(reason)) => {
                let broken = Some(reason.clone());
                self.events
                    .send(config.generation, DeviceEvent::NotConnected { reason });
                Ok(GenerationEnd::LeftGroup { broken })
            }
            Err(GroupExit::Broken(reason)) if !was_quiesced => {
                Ok(GenerationEnd::LeftGroup { broken: Some(reason) })
            }
            Err(GroupExit::Broken(_) | GroupExit::Quiesced) => Ok(GenerationEnd::LeftGroup { broken: None }),
        }
    }

    /// Lets resident images give way if memory ran out outside a step's passes, as in an evaluation. That may have been in the
    /// middle of a commit, so the state goes too.
    fn without_images(&mut self, exit: GroupExit) -> GroupExit {
        let Some(images) = self
            .views
            .used
            .as_ref()
            .filter(|gpu| gpu.can_give_way() && exit.is_lack_of_memory())
        else {
            return exit;
        };

        if let Some(run) = &mut self.run {
            run.forget_state();
        }
        images.give_way()
    }

    /// Names the GPU in an error of it. If its memory ran out, returns a refusal with advice instead.
    fn explain_failure(&mut self, config: &GenerationConfig, error: anyhow::Error) -> anyhow::Error {
        match error.downcast_ref() {
            Some(CudaError::OutOfMemory) => {
                let fitting = self.fitting_batch(config);
                self.out_of_memory(config, fitting)
            }
            Some(CudaError::NoEngine) => match self.fitting_batch(config) {
                Some(n) if n < config.recipe.training.batch_per_rank() => self.out_of_memory(config, Some(n)),
                _ => error.context(format!(
                    "{} failed, and not for lack of memory (CUDNN_LOGLEVEL_DBG=2 CUDNN_LOGDEST_DBG=stderr shows why)",
                    self.hardware
                )),
            },
            Some(_) => error.context(format!("{} failed", self.hardware)),
            None => error,
        }
    }

    /// Frees the GPU's memory but for a teacher's weights, and finds out with how many images per rank a step works.
    /// Returns 0 if the teacher alone is too large.
    fn fitting_batch(&mut self, config: &GenerationConfig) -> Option<u32> {
        let backbone = self.run.as_ref().and_then(RunCache::encoder).cloned();
        let teacher = self.run.take().and_then(|run| run.teacher);
        let distill = config.recipe.training.distill.as_ref();
        if distill.is_some_and(|distill| distill.framing().is_some()) {
            let network = teacher.as_ref().and_then(Teacher::network);
            if !network
                .is_some_and(|network| matches!(cuda::catch_failure(|| network.try_a_batch()), Ok(Ok(()))))
            {
                return Some(0);
            }
        }

        fitting_batch(&config.recipe, backbone.as_ref(), self.hardware.device())
    }

    /// Returns a refusal, because another trainer would run out of memory, too.
    fn out_of_memory(&self, config: &GenerationConfig, fitting: Option<u32>) -> anyhow::Error {
        let training = &config.recipe.training;
        let advice = match fitting {
            Some(0) => "the teacher alone does not fit: lower distill.pixels, or give --distill a file of its features".to_owned(),
            Some(n) if n < training.batch_per_rank() => format!(
                "{n} would fit: lower the batch to {}, or split it among more ranks with --world",
                n * training.world
            ),
            Some(_) => "one rank would fit: raise --min-devices, or evaluate on fewer images".to_owned(),
            None => "use a smaller network, or fewer pixels".to_owned(),
        };

        let n = training.batch_per_rank();
        let gpu = &self.hardware;
        let error = anyhow::anyhow!("{gpu} ran out of memory with {n} images per rank; {advice}");
        InputError::new(error).into()
    }

    fn train(
        &mut self,
        config: &GenerationConfig,
        membership: &Arc<Membership>,
    ) -> Result<GenerationEnd, GroupExit> {
        update_log_context(config);
        let source = DataSource {
            folder: config.data.clone(),
            bound: config.bound.clone(),
            lists: self.lists.clone(),
        };
        let run = RunCache::of(&mut self.run, &config.recipe, &source);
        let index = generation::open_index(config, Arc::clone(&run.data), membership)?;

        let mut config = generation::with_ranges(config, Arc::clone(&run.data), membership)?;
        let ranges = generation::stored_ranges(&config, membership)?.or(config.recipe.measured);
        if ranges != config.recipe.measured {
            tracing::warn!(
                "this copy of the data has another range of values than the run, which keeps its own; compare the copies"
            );
            run.adopt_ranges(ranges);
            config.recipe.measured = ranges;
        }

        let mut context = GenerationContext::new(&config, index, membership, &*self.events)?;
        context.gpu_views.clone_from(&self.views.used);
        let device = self.norms.repeatable(self.hardware.device());
        generation::run(&context, run, &self.hardware, &device, &mut self.writer)
    }

    fn report_state(&self, broken: Option<String>) {
        let event = match self.run.as_ref().and_then(|run| run.state.as_ref()) {
            Some(state) => DeviceEvent::Quiesced {
                step: state.step,
                broken,
            },
            None => DeviceEvent::Standby,
        };
        self.events.send(self.generation, event);
    }
}

/// Sets the context of log messages. The training loop updates the step.
fn update_log_context(config: &GenerationConfig) {
    m2t_program::log::set_context("run", &*config.recipe.name);
    m2t_program::log::set_context("generation", config.generation.0);
    m2t_program::log::set_context("step", config.start_from.step().0);
    m2t_program::log::set_context("machine", config.device.machine.to_string());
    m2t_program::log::set_context("device", config.device.index.0);
}

// Warns about a run that will not train what its user expects. Only a trainer knows its graph.

/// The device with the first slice warns, once in its life.
fn warn_once(context: &GenerationContext<'_>, spec: &StateSpec) {
    static WARNED: std::sync::Once = std::sync::Once::new();

    let config = context.config;
    if config.placement.index_of(&config.device) == Some(0) && config.recipe.training.linear.is_none() {
        WARNED.call_once(|| warn(spec));
    }
}

fn warn(spec: &StateSpec) {
    let module = spec.network.as_ref().and_then(|network| network.module());
    if let Some(layer) = module.and_then(|module| module.unnoticed_classifier.as_ref()) {
        tracing::warn!(
            "this run trains on the output of {layer}, which looks like a classifier's logits; \
             to train the features before it, save the module again and begin a new run"
        );
    }
}

#[cfg(test)]
mod tests;
