//! A device in its group, with its state and its images. All parts of the training loop work on it.

use m2t_common::protocol::machine::StopRequest;
use m2t_common::protocol::report::DeviceEvent;
use m2t_common::recipe::calendar::Calendar;
use m2t_common::{Recipe, Step};
use m2t_data::{Batch, LoadError};
use m2t_encoder::embedding::teacher::Teacher;
use m2t_encoder::embedding::{Chunk, ChunkImages};
use m2t_encoder::progress;
use m2t_encoder::state::State;
use m2t_torch::TorchError;
use m2t_torch::collective::{Collective, ReduceOp};
use tch::Tensor;

use super::context::GenerationContext;
use super::group_exit::GroupExit;
use super::slice_images::SliceImages;
use super::step::Trainer;
use crate::link::input_error::{BACKOFF, InputError};

pub struct GroupMember<'a> {
    pub context: &'a GenerationContext<'a>,
    pub trainer: Trainer<'a>,
    /// `None` unless the run distils.
    pub teacher: Option<&'a Teacher>,
}

/// All that a device needs to save its state, even if it cannot train.
#[derive(Clone, Copy)]
pub struct StateHolder<'a> {
    pub context: &'a GenerationContext<'a>,
    pub state: &'a State,
    pub group: &'a dyn Collective,
}

impl<'a> GroupMember<'a> {
    pub(super) fn recipe(&self) -> &'a Recipe {
        &self.context.config.recipe
    }

    pub(super) fn calendar(&self) -> Calendar<'a> {
        Calendar::new(self.recipe(), &self.context.plan)
    }

    pub(super) fn holder(&self) -> StateHolder<'_> {
        StateHolder {
            context: self.context,
            state: self.trainer.state(),
            group: self.group(),
        }
    }

    pub(super) fn group(&self) -> &dyn Collective {
        self.trainer.group()
    }

    pub(super) fn step(&self) -> Step {
        self.trainer.state().step
    }

    pub(super) fn is_last(&self) -> bool {
        self.step().0 >= self.context.plan.schedule.total_steps
    }

    pub(super) fn world(&self) -> u32 {
        self.recipe().training.world
    }

    /// Whether the devices check each other.
    pub(super) fn verifies(&self) -> bool {
        self.recipe().run.verify_every > 0 && self.group().size() > 1
    }

    /// Returns the strongest request of any device. All devices must call this.
    pub(super) fn agree(&self) -> Result<StopRequest, TorchError> {
        let own = self.context.membership.stop_request() as i64;
        let strongest = self.group().combine(&[own], ReduceOp::Max)?;
        Ok(StopRequest::of_number(strongest[0]))
    }

    pub(super) fn stop_request_between_steps(&self) -> StopRequest {
        if self.is_last() {
            return StopRequest::Continue;
        }
        self.context.membership.stop_request()
    }

    /// Returns what the objective reads of each slice's images. A teacher's targets come last.
    pub(super) fn inputs(
        &self,
        batch: &Batch,
        uploaded: &[Vec<Tensor>],
    ) -> Result<Vec<Vec<Tensor>>, GroupExit> {
        let load = |chunk: &Chunk| self.load_patiently(chunk);
        let inputs = self.of_each_slice(batch, uploaded, |images| {
            let mut inputs = self.trainer.objective.inputs(images);
            if let Some(teacher) = self.teacher {
                let centres = self
                    .trainer
                    .objective
                    .n_patches()
                    .map(|side| images.patch_centres(side));
                inputs.push(teacher.targets(&images.tiles(), centres.as_ref(), &load)?);
            }
            Ok(inputs)
        });

        let inputs: anyhow::Result<_> = inputs.into_iter().collect();
        inputs.map_err(|error| self.without_inputs(error))
    }

    pub(super) fn of_each_slice<T>(
        &self,
        batch: &Batch,
        uploaded: &[Vec<Tensor>],
        read: impl Fn(&SliceImages<'_>) -> T,
    ) -> Vec<T> {
        let all = batch.slices.iter().enumerate().map(|(i, loaded)| {
            read(&SliceImages {
                recipe: self.recipe(),
                sampler: self.context.plan.sampler,
                index: &self.context.index,
                batch,
                loaded,
                uploaded: uploaded.get(i).map_or(&[], Vec::as_slice),
            })
        });
        all.collect()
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

    /// Classifies an error as the feed does.
    pub(super) fn without_inputs(&self, error: anyhow::Error) -> GroupExit {
        if let Err(quiesced) = self.context.membership.check() {
            return quiesced.into();
        }

        match error.downcast::<LoadError>() {
            Ok(away) if away.is_transient() => {
                GroupExit::Broken(format!("this device stops without its data: {away}"))
            }
            Ok(error) => error.into(),
            Err(error) => GroupExit::Failed(InputError::mark(error)),
        }
    }
}
