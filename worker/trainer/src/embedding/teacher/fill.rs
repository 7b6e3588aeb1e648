//! Fills the caches of a group's devices with a teacher's features, before they train: they compute what none of them has,
//! and send each other the rest.
//!
//! That saves time and shows progress, and no result depends on it: a step computes whatever is still missing.

use itertools::{Itertools, izip};
use m2t_common::protocol::trainer::{GenerationConfig, OutputKind};
use m2t_common::recipe::sampler::Sample;
use m2t_data::Content;
use m2t_torch::TorchError;
use m2t_torch::collective::{Collective, ReduceOp};
use tch::{Device, Tensor};

use super::network::{CachedNetwork, TRAINING};
use crate::embedding::images::ImageSet;
use crate::embedding::pass::{Pass, PassError};
use crate::progress;

/// Images whose features travel in one sum.
const IMAGES_A_SUM: usize = 4096;

impl CachedNetwork {
    /// Returns those of the `wanted` images that no device has, as far as the disks have room for them. Every device of the
    /// group must call this.
    pub fn missing(&self, wanted: &[Sample], group: &dyn Collective) -> Result<ImageSet, TorchError> {
        let has = self.has(wanted).into_iter().map(i64::from).collect_vec();
        let any_has = group.combine(&has, ReduceOp::Max)?;
        let mut missing = izip!(wanted, any_has)
            .filter(|(_, has)| *has == 0)
            .map(|(sample, _)| *sample)
            .collect_vec();

        let room = i64::try_from(self.caches[0].room()).unwrap_or(i64::MAX);
        // The maximum of the negated numbers gives the least room of any device.
        let least_room = group.combine(&[-room], ReduceOp::Max)?[0].unsigned_abs() as usize;
        if missing.len() > least_room && group.index() == 0 {
            tracing::warn!(
                "the disk has no room for the teacher's features of {} images, so they are computed again in each epoch; free \
                 some room in the output folder and the spools",
                missing.len() - least_room
            );
        }

        missing.truncate(least_room);
        Ok(ImageSet::all(&self.index.pick(missing.into_iter())).quiet())
    }

    /// Computes and caches the features of `images`. Every device of the group must call this.
    pub fn fill(&self, images: &ImageSet, pass: Pass<'_>) -> Result<(), PassError> {
        pass.for_each_chunk(&[images], self.encoder.view, |_, chunk, loaded| {
            self.of_loaded(chunk, &loaded).map(drop)
        })
    }

    /// Sends each device what it lacks of the `wanted` images and another has. Every device of the group must call this.
    pub fn share(
        &self,
        wanted: &[Sample],
        config: &GenerationConfig,
        group: &dyn Collective,
    ) -> Result<(), TorchError> {
        if group.size() == 1 {
            return Ok(());
        }

        let is_keeper = is_keeper(config, group)?;
        self.synchronise(group)?;
        let has = self.has(wanted);

        // Of the devices that have an image's features, the last one sends them. Its number is above 0.
        let own = group.index() as i64 + 1;
        let holders = has.iter().map(|has| i64::from(*has) * own).collect_vec();
        let holders = group.combine(&holders, ReduceOp::Max)?;
        let lacking = has.iter().map(|has| i64::from(!has)).collect_vec();
        let lacking = group.combine(&lacking, ReduceOp::Max)?;
        let sent = izip!(wanted, holders, lacking).filter(|(_, holder, lacks)| *holder > 0 && *lacks > 0);
        let sent = sent
            .map(|(sample, holder, _)| (*sample, holder == own))
            .collect_vec();

        let (width, kind) = self.encoder.shape();
        for some in sent.chunks(IMAGES_A_SUM) {
            let mut all = Tensor::zeros([some.len() as i64, width], (kind, Device::Cpu));
            // 0 for an image whose features are not sent.
            let mut contents = vec![0; some.len()];
            let places = some.iter().positions(|(_, is_own)| *is_own).collect_vec();
            let images = places
                .iter()
                .map(|place| (some[*place].0, self.index.content(some[*place].0)));
            for (place, record) in izip!(&places, self.records(TRAINING, &images.collect_vec(), |_| true)) {
                if let Some((content, features)) = record {
                    all.get(*place as i64).copy_(&features);
                    contents[*place] = content.0;
                }
            }

            group.all_reduce_blocking(&mut all, ReduceOp::Sum)?;
            let contents = group.combine(&contents, ReduceOp::Max)?;
            progress::made();

            if is_keeper {
                let images = izip!(some, contents)
                    .map(|((sample, _), content)| (*sample, (content > 0).then_some(Content(content))));
                self.caches[0].insert_as(TRAINING, &images.collect_vec(), &all, &vec![0; some.len()]);
            }
        }

        self.synchronise(group)
    }

    /// Whether this device finds a record of each image.
    fn has(&self, samples: &[Sample]) -> Vec<bool> {
        let mut has = vec![false; samples.len()];
        for cache in &self.caches {
            cache.look_again();
            izip!(&mut has, cache.contains(TRAINING, samples)).for_each(|(has, found)| *has |= found);
        }
        has
    }

    /// Returns when this device sees what all have written.
    fn synchronise(&self, group: &dyn Collective) -> Result<(), TorchError> {
        self.caches[0].look_again();
        group.barrier()?.wait()?;
        self.caches[0].look_again();
        Ok(())
    }
}

/// Whether this device is the first of those that write to its folder: the shared one, or the spool of its machine.
fn is_keeper(config: &GenerationConfig, group: &dyn Collective) -> Result<bool, TorchError> {
    let has_spool = config.output_kind == OutputKind::Spool;
    let mut spools = vec![0; group.size()];
    spools[group.index()] = i64::from(has_spool);
    let spools = group.combine(&spools, ReduceOp::Max)?;

    let mut before = izip!(&config.placement.devices, spools).take(group.index());
    Ok(!before.any(|(other, spool)| {
        if has_spool {
            other.device.machine == config.device.machine
        } else {
            spool == 0
        }
    }))
}
