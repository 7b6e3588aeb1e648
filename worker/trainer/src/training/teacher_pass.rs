//! The pass in which the devices of a group fill the cache of a frozen teacher, before they train.
//!
//! It saves time and shows progress, and no result depends on it: a step computes whatever is still missing.

use itertools::Itertools;
use m2t_common::machine_protocol::StopRequest;
use m2t_common::report::{DeviceEvent, TeacherPass};
use m2t_common::sampler::Sample;
use m2t_common::trainer_protocol::OutputKind;
use m2t_data::Content;
use m2t_torch::TorchError;
use m2t_torch::collective::ReduceOp;
use tch::{Device, Tensor};

use super::TrainingLoop;
use crate::embedding::resnet::{CHUNK, ChunkImages, Embedder, ImageSet};
use crate::embedding::teacher::FrozenTeacher;
use crate::evaluation::{EvaluationError, EvaluationGroup, EvaluationObserver};
use crate::progress;
use crate::training::group_exit::GroupExit;

/// Chunks whose features travel in one sum.
const CHUNKS_A_SUM: usize = 64;

struct PassReporter<'a> {
    training: &'a TrainingLoop<'a>,
    n_images: u64,
}

impl TrainingLoop<'_> {
    /// Returns the stop request that interrupted the pass, if any.
    pub(super) fn fill_teachers_cache(&self) -> Result<StopRequest, GroupExit> {
        let Some(teacher) = self
            .trainer
            .objective
            .frozen_teacher()
            .filter(|_| !self.is_last())
        else {
            return Ok(StopRequest::Continue);
        };
        let n_steps = self.context.plan.schedule.total_steps - self.step().0;
        let wanted = teacher.wanted(n_steps.saturating_mul(self.context.config.recipe.global_batch()));
        let missing = self.missing_chunks(teacher, &wanted)?;
        if missing.is_empty() {
            return Ok(StopRequest::Continue);
        }
        let observer = &PassReporter {
            training: self,
            n_images: missing.iter().map(|chunk| chunk.len() as u64).sum(),
        };
        observer.progress(0, 1);
        let devices = EvaluationGroup {
            group: self.trainer.group(),
            observer,
        };
        let load = |images: &ImageSet, chunk| observer.load(images, chunk);
        let passed = devices.for_each_chunk(missing.len() as u64, |chunk| {
            teacher.features(missing[chunk as usize], &load).map(drop)
        });
        match passed {
            Err(EvaluationError::Interrupted(stop_request)) => return Ok(stop_request),
            Err(EvaluationError::Collective(error)) => return Err(error.into()),
            // The step that needs the image reports what is wrong with it.
            Err(EvaluationError::Failed(_) | EvaluationError::Unsolvable(_)) => observer.progress(1, 1),
            Ok(()) => {}
        }
        self.share_with_spools(teacher, &missing)?;
        teacher.look_again();
        Ok(StopRequest::Continue)
    }

    /// Returns the chunks of which any device lacks an image.
    fn missing_chunks<'s>(
        &self,
        teacher: &FrozenTeacher,
        wanted: &'s [Sample],
    ) -> Result<Vec<&'s [Sample]>, TorchError> {
        teacher.look_again();
        let chunks = wanted.chunks(CHUNK as usize);
        let are_cached = teacher.are_cached(wanted);
        let lacks = are_cached
            .chunks(CHUNK as usize)
            .map(|chunk| i64::from(chunk.contains(&false)));
        let lacking = self
            .trainer
            .group()
            .combine(&lacks.collect_vec(), ReduceOp::Max)?;
        Ok(chunks
            .zip(lacking)
            .filter(|(_, lacks)| *lacks > 0)
            .map(|(chunk, _)| chunk)
            .collect())
    }

    /// A machine with a spool has a cache of its own. Every device sends the chunks that it has computed, and the first
    /// device of each such machine keeps those that it lacks.
    fn share_with_spools(&self, teacher: &FrozenTeacher, chunks: &[&[Sample]]) -> Result<(), TorchError> {
        let (config, group) = (self.context.config, self.trainer.group());
        let has_spool = i64::from(config.output_kind == OutputKind::Spool);
        if group.combine(&[has_spool], ReduceOp::Max)?[0] == 0 {
            return Ok(());
        }
        let before = &config.placement.devices[..group.index()];
        let is_keeper = has_spool == 1
            && before
                .iter()
                .all(|other| other.device.machine != config.device.machine);
        let owners = (0..group.size()).cycle().zip(chunks).collect_vec();
        let width = teacher.width();
        for some in owners.chunks(CHUNKS_A_SUM) {
            let (owners, samples): (Vec<usize>, Vec<Sample>) = some
                .iter()
                .flat_map(|(owner, chunk)| chunk.iter().map(|sample| (*owner, *sample)))
                .unzip();
            let mut all = Tensor::zeros([samples.len() as i64, width], (teacher.kind(), Device::Cpu));
            // 0 for an image whose features are not sent.
            let mut contents = vec![0; samples.len()];
            let own = owners
                .iter()
                .positions(|owner| *owner == group.index())
                .collect_vec();
            let cached = teacher.cached(&own.iter().map(|place| samples[*place]).collect_vec());
            for (place, features) in own.into_iter().zip(cached) {
                if let Some((features, content)) = features.zip(teacher.content(samples[place])) {
                    all.get(place as i64).copy_(&features);
                    contents[place] = content.0;
                }
            }
            group.all_reduce_blocking(&mut all, ReduceOp::Sum)?;
            let contents = group.combine(&contents, ReduceOp::Max)?;
            progress::made();
            teacher.look_again();
            if is_keeper {
                let contents = contents
                    .into_iter()
                    .map(|content| (content > 0).then_some(Content(content)));
                teacher.keep(&samples.into_iter().zip(contents).collect_vec(), &all);
            }
        }
        // The other devices look at the cache when the keepers have written it.
        group.barrier()?.wait()
    }
}

impl EvaluationObserver for PassReporter<'_> {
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

    fn load(&self, images: &ImageSet, chunk: u64) -> anyhow::Result<ChunkImages> {
        self.training.load_patiently(images, chunk)
    }
}
