//! Verifies a step between its reduction and its commit: other devices load and compute each slice again.
//!
//! `m2t_common::protocol::verification` says who checks whom. All devices see all fingerprints, so they go on or leave together.
//! A GPU that lacks the memory for a check gives no fingerprint, and trains unchecked for the rest of its generation.

use std::collections::BTreeMap;

use itertools::izip;
use m2t_common::Slice;
use m2t_common::protocol::machine::StopRequest;
use m2t_common::protocol::report::DeviceEvent;
use m2t_common::protocol::verification::{
    Fingerprint, InputCause, Inquiry, Pair, PassedCheck, Testimony, pairs,
};
use m2t_data::loader::PrecomputedFeatures;
use m2t_encoder::embedding::teacher::Teacher;
use m2t_encoder::state::RunningStatistics;
use m2t_encoder::state::running_statistics::add_as_integers;
use m2t_torch::cuda::catch_failure;
use tch::{Device, Tensor};

use crate::training::agreement::Agreement;
use crate::training::arithmetic::Trial;
use crate::training::feed::{DeviceBatch, Feed};
use crate::training::fingerprint::{Fingerprints, hash, hash_of_state, hash_of_text};
use crate::training::group_exit::GroupExit;
use crate::training::member::GroupMember;
use crate::training::memory::{unless_out_of_memory, within_memory};
use crate::training::objective::Loading;
use crate::training::reduction::StepError;
use crate::training::resident::GpuViews;
use crate::training::slice_images::{SliceImages, rows_of};
use crate::training::step::{Contribution, ReducedStep};

/// Slices that one step looks into, because each costs all devices a pass.
const MOST_INQUIRIES: usize = 4;

pub(super) struct Verifier<'a, 'b> {
    pub(super) member: &'a mut GroupMember<'b>,
    pub(super) agreement: &'a mut Agreement<'b>,
}

/// What this device has read and computed in the step.
pub(super) struct OwnStep<'a> {
    pub(super) loaded: &'a DeviceBatch,
    pub(super) inputs: &'a [Vec<Tensor>],
    pub(super) contributions: Vec<Contribution>,
}

/// What a device needs to compute any slice of the step.
struct Check<'a> {
    /// `None` if the step is not finite.
    reduced: Option<&'a ReducedStep>,
    fingerprints: Fingerprints,
    statistics: RunningStatistics,
    /// A teacher's targets [global batch, z], as the slices' own devices had them. Caches decide their last bits.
    targets: Option<Tensor>,
    /// See [`Trial::resident`].
    resident: Vec<Tensor>,
}

/// Fingerprints by their row in an exchange: the number of their slice, or in an inquiry that of their device.
type ByRow = BTreeMap<usize, Fingerprint>;

/// A pair with its two results.
struct Compared<'a> {
    pair: Pair,
    of_owner: &'a Fingerprint,
    of_checker: &'a Fingerprint,
}

impl Compared<'_> {
    /// Returns `None` unless the device at this position is one of the pair.
    fn result_of(&self, position: usize) -> Option<&Fingerprint> {
        if position == self.pair.owner {
            return Some(self.of_owner);
        }
        (position == self.pair.checker).then_some(self.of_checker)
    }
}

impl Verifier<'_, '_> {
    /// Verifies the step if that is due, and ends the group if it must be discarded. All devices must call this.
    ///
    /// A group's last step is always verified, because its devices may never be checked again. So is a step that is not
    /// finite, which would otherwise be blamed on its images.
    pub(super) fn verify(
        &mut self,
        own: &OwnStep<'_>,
        reduced: &Result<ReducedStep, StepError>,
    ) -> Result<Option<PassedCheck>, GroupExit> {
        let config = self.member.context.config;
        let step = self.member.step().next();
        let every = config.recipe.run.verify_every;

        let stops = reduced
            .as_ref()
            .is_ok_and(|reduced| reduced.stop_request() > StopRequest::Continue);
        let is_last = stops || step.0 == self.member.context.plan.schedule.total_steps;
        let is_due = match reduced {
            Ok(_) => is_last || step.0.is_multiple_of(every),
            Err(error) => matches!(error, StepError::NotFinite { .. }),
        };
        if !is_due || !self.member.verifies() {
            return Ok(None);
        }

        let placement = &self.member.context.placement;
        let pairs = pairs(placement, &self.agreement.classes, step.0 / every);
        let agreed = if pairs.is_empty() {
            pairs
        } else {
            self.compare(own, &pairs, reduced.as_ref().ok())?
        };
        Ok(Some(PassedCheck::of(placement, &agreed, is_last)))
    }

    /// Returns the pairs that agree, and looks into the others.
    fn compare(
        &mut self,
        own: &OwnStep<'_>,
        pairs: &[Pair],
        reduced: Option<&ReducedStep>,
    ) -> Result<Vec<Pair>, GroupExit> {
        let mut resident = self.member.trainer.resident();
        resident.extend(reduced.into_iter().flat_map(ReducedStep::resident));

        let spec = &self.member.trainer.state().spec;
        let check = Check {
            reduced,
            fingerprints: Fingerprints::new(&spec.trained, spec.teacher.n_norms),
            statistics: self.member.trainer.statistics_of_all()?,
            targets: self.targets_of_all(own)?,
            resident,
        };

        let computed = unless_out_of_memory(|| self.compute_pairs(own, pairs, &check))?;
        let is_skipped = self.skip_without_memory(computed.as_ref())?;
        let [first, second] = computed.unwrap_or_default();
        let pairs = pairs
            .iter()
            .filter(|pair| !is_skipped[pair.owner] && !is_skipped[pair.checker]);

        let n_slices = self.member.context.slices.len();
        let first = self.exchange(&first, n_slices, &check)?;
        let second = self.exchange(&second, n_slices, &check)?;
        let all = pairs.map(|&pair| Compared {
            pair,
            of_owner: &first[pair.slice],
            of_checker: &second[pair.slice],
        });
        let (agreed, mut disputed): (Vec<_>, Vec<_>) = all.partition(|both| both.of_owner == both.of_checker);

        // Damaged copies must not hide a fault.
        disputed.sort_by_key(|both| {
            (
                both.of_owner.files != both.of_checker.files,
                both.of_owner.views != both.of_checker.views,
            )
        });
        for dispute in disputed.iter().take(MOST_INQUIRIES) {
            self.inquire(dispute, &check)?;
        }
        Ok(agreed.iter().map(|both| both.pair).collect())
    }

    /// Returns the fingerprints of this device's slices if others check them, and of the slices that it checks.
    fn compute_pairs(
        &mut self,
        own: &OwnStep<'_>,
        pairs: &[Pair],
        check: &Check<'_>,
    ) -> Result<[ByRow; 2], GroupExit> {
        let position = self.member.group().index();
        let as_owner = if pairs.iter().any(|pair| pair.owner == position) {
            self.own_fingerprints(own, check)?
        } else {
            ByRow::new()
        };

        let checked = pairs.iter().filter(|pair| pair.checker == position);
        let slices = Vec::from_iter(checked.map(|pair| self.member.context.slices[pair.slice]));
        Ok([as_owner, self.load_and_compute(&slices, check)?])
    }

    /// Returns for each device whether it has `computed` nothing, and puts such a device in a class of its own.
    fn skip_without_memory<T>(&mut self, computed: Option<&T>) -> Result<Vec<bool>, GroupExit> {
        if computed.is_none() {
            tracing::warn!(
                "this GPU has no memory to verify step {}, and trains unchecked; lower the batch",
                self.member.step().next()
            );
        }

        // The devices meet here after each has computed its checks.
        let gather = || self.member.group().gather(&[i64::from(computed.is_none())]);
        let flags = self.member.trainer.waits.during(tch::Device::Cpu, gather)?;
        let is_skipped = Vec::from_iter(flags.iter().map(|flag| flag[0] != 0));
        for (position, class, &is_skipped) in izip!(0.., &mut self.agreement.classes, &is_skipped) {
            if is_skipped {
                *class = position;
            }
        }
        Ok(is_skipped)
    }

    /// Reports why a pair differs, and ends the group if the step may be wrong.
    fn inquire(&mut self, dispute: &Compared<'_>, check: &Check<'_>) -> Result<(), GroupExit> {
        let context = self.member.context;
        let _doubt = context.gpu_views.as_deref().map(GpuViews::doubt);
        let slice = context.slices[dispute.pair.slice];
        let samples = context.plan.sampler.samples_of(self.member.step(), slice);
        let files = samples
            .iter()
            .map(|sample| context.index.entry(*sample).path().display().to_string());
        let inquiry = Inquiry {
            step: self.member.step().next(),
            rank: slice.first_rank(),
            files: &Vec::from_iter(files),
            tensors: &check.fingerprints.names(),
            testimonies: &self.testimonies(dispute, check)?,
        };

        if let Some(mismatch) = inquiry.fault() {
            // A culprit takes part in no later generation that would do this.
            if let Some(network) = self.member.teacher.and_then(Teacher::network) {
                network.discard_cache_of_machine(context.config);
            }
            context.send(DeviceEvent::Mismatch(mismatch.clone()));
            return Err(GroupExit::Broken(mismatch.to_string()));
        }

        if let Some(difference) = inquiry.input_difference() {
            context.send(DeviceEvent::InputsDiffer(difference.clone()));
            if difference.cause == InputCause::Misread {
                return Err(GroupExit::Broken(difference.to_string()));
            }
        }
        Ok(())
    }

    /// Lets every device compute the disputed slice, and its trial step unless the files explain the difference.
    fn testimonies(
        &mut self,
        dispute: &Compared<'_>,
        check: &Check<'_>,
    ) -> Result<Vec<Testimony>, GroupExit> {
        let slice = self.member.context.slices[dispute.pair.slice];
        let had_lacked_memory = self
            .agreement
            .arithmetic
            .may_have_other_plans(self.agreement.trial(self.member), slice)?;
        let computed = unless_out_of_memory(|| self.load_and_compute(&[slice], check))?;

        // A lack of memory excuses no earlier result. So one of the pair that cannot compute the slice again answers for its
        // first result, and this is read before the trial step.
        let (own, has_lacked_memory) = match &computed {
            Some(computed) => (
                computed.values().next(),
                self.agreement
                    .arithmetic
                    .may_have_other_plans(self.agreement.trial(self.member), slice)?,
            ),
            None => (dispute.result_of(self.member.group().index()), had_lacked_memory),
        };
        let has_equal_files = dispute.of_owner.files == dispute.of_checker.files;
        let trial = Trial {
            resident: &check.resident,
            ..self.agreement.trial(self.member)
        };
        let has_changed = has_equal_files && self.agreement.arithmetic.has_changed(trial)?;

        let group = self.member.group();
        let own = ByRow::from_iter(own.map(|fingerprint| (group.index(), fingerprint.clone())));
        let fingerprints = self.exchange(&own, group.size(), check)?;
        let state = hash_of_state(self.member.trainer.state());
        let training = &self.member.recipe().training;
        let has_shapes_of_trial = slice.n_images() == training.batch_per_rank()
            && !training.drops_anything()
            && !self.member.recipe().synchronised_norms().any();
        let model = if has_shapes_of_trial {
            0
        } else {
            hash_of_text(&self.agreement.model)
        };
        let facts = group.gather(&[has_changed.into(), state, has_lacked_memory.into(), model])?;

        // A device whose plans may have changed is in a class of its own from now on.
        for (position, class, facts) in izip!(0.., &mut self.agreement.classes, &facts) {
            if facts[2] != 0 && *class != position {
                *class = position;
                if position == group.index() as i64 {
                    tracing::warn!(
                        "this GPU trains unchecked, because cuDNN lacked memory for its algorithms; lower the batch"
                    );
                }
            }
        }

        let mut testimonies = Vec::new();
        for (placed, &arithmetic, now, facts) in izip!(
            &self.member.context.config.placement.devices,
            &self.agreement.classes,
            fingerprints,
            facts
        ) {
            testimonies.push(Testimony {
                device: placed.device.clone(),
                arithmetic,
                model: facts[3],
                has_changed: facts[0] != 0,
                state: facts[1],
                earlier: None,
                now,
            });
        }

        testimonies[dispute.pair.owner].earlier = Some(dispute.of_owner.clone());
        testimonies[dispute.pair.checker].earlier = Some(dispute.of_checker.clone());

        let is_skipped = self.skip_without_memory(computed.as_ref())?;
        let given = izip!(testimonies, is_skipped)
            .filter(|(testimony, is_skipped)| !is_skipped || testimony.earlier.is_some());
        Ok(given.map(|(testimony, _)| testimony).collect())
    }

    fn targets_of_all(&self, own: &OwnStep<'_>) -> Result<Option<Tensor>, GroupExit> {
        if self.member.teacher.is_none() {
            return Ok(None);
        }

        let recipe = self.member.recipe();
        let width = own.inputs[0].last().map_or(0, |targets| targets.size()[1]);
        let shape = [
            (self.member.world() * recipe.training.batch_per_rank()).into(),
            width,
        ];
        let all = Tensor::zeros(shape, (m2t_encoder::state::kind(recipe), Device::Cpu));
        for (slice, inputs) in izip!(&self.member.context.own_slices, own.inputs) {
            rows_of(&all, *slice).copy_(&inputs[inputs.len() - 1]);
        }
        Ok(Some(add_as_integers(&all, self.member.group())?))
    }

    /// Takes the results of the step itself if another device can repeat them, and otherwise computes the slices again.
    fn own_fingerprints(&mut self, own: &OwnStep<'_>, check: &Check<'_>) -> Result<ByRow, GroupExit> {
        let DeviceBatch { batch, uploaded } = own.loaded;
        if batch.slices.iter().any(|slice| slice.precomputed.is_some()) {
            return self.load_and_compute(&self.member.context.own_slices, check);
        }
        if own.contributions.is_empty() || !self.agreement.device.always_repeats(&self.member.recipe().run) {
            return self.compute_repeatably(own.loaded, check);
        }

        let files = self.member.of_each_slice(batch, uploaded, files_of);
        let mut fingerprints = ByRow::new();
        for (&slice, files, inputs, contribution) in izip!(
            &self.member.context.own_slices,
            files,
            own.inputs,
            &own.contributions
        ) {
            let views = hash(&inputs[..inputs.len() - usize::from(check.targets.is_some())]);
            let fingerprint = check.fingerprints.of(files, views, contribution);
            fingerprints.insert(self.row_of(slice), fingerprint);
        }
        Ok(fingerprints)
    }

    fn load_and_compute(&mut self, slices: &[Slice], check: &Check<'_>) -> Result<ByRow, GroupExit> {
        if slices.is_empty() {
            return Ok(ByRow::new());
        }

        let context = self.member.context;
        // The slice's own device may just have cached its features.
        let loading = Loading {
            precomputed: PrecomputedFeatures::default(),
            ..self
                .member
                .trainer
                .objective
                .loading(context.config, &context.index)
        };
        let step = self.member.step().0;
        let mut feed = Feed::of(
            context,
            loading,
            self.agreement.device.device,
            slices.to_vec(),
            step..step + 1,
        )?;

        let loaded = within_memory(context, slices, || feed.batch(|event| context.send(event)))?;
        self.compute_repeatably(&loaded, check)
    }

    fn compute_repeatably(&mut self, loaded: &DeviceBatch, check: &Check<'_>) -> Result<ByRow, GroupExit> {
        let context = self.member.context;
        let slices = Vec::from_iter(loaded.batch.slices.iter().map(|views| views.slice));

        // In this order, the device returns to its usual algorithms even if its memory runs out.
        let trial = self.agreement.trial(self.member);
        let compute =
            || catch_failure(|| within_memory(context, &slices, || self.compute_again(loaded, check)));
        let result =
            trial.watching_plans(&slices, || trial.device.repeatably(&trial.recipe.run, compute))??;
        result.map_err(|error| GroupExit::Failed(error.into()))?
    }

    fn compute_again(&mut self, loaded: &DeviceBatch, check: &Check<'_>) -> Result<ByRow, GroupExit> {
        let objective = self.member.trainer.objective;
        let schedule = &self.member.context.plan.schedule;
        let read =
            |images: &SliceImages<'_>| (images.loaded.slice, files_of(images), objective.inputs(images));

        let mut fingerprints = ByRow::new();
        for (slice, files, mut inputs) in self.member.of_each_slice(&loaded.batch, &loaded.uploaded, read) {
            let views = hash(&inputs);
            inputs.extend(check.targets.as_ref().map(|all| rows_of(all, slice).copy()));

            let mut contribution =
                self.member
                    .trainer
                    .recompute(slice, &inputs, &check.statistics, schedule)?;
            if let Some(reduced) = check.reduced {
                contribution.matrix_steps = self
                    .member
                    .trainer
                    .recompute_matrix_steps(slice, reduced, schedule);
            }

            let fingerprint = check.fingerprints.of(files, views, &contribution);
            fingerprints.insert(self.row_of(slice), fingerprint);
        }
        Ok(fingerprints)
    }

    fn row_of(&self, slice: Slice) -> usize {
        let found = self
            .member
            .context
            .slices
            .iter()
            .position(|other| *other == slice);
        found.expect("a check computes the slices of its generation")
    }

    fn exchange(&self, own: &ByRow, n_rows: usize, check: &Check<'_>) -> Result<Vec<Fingerprint>, GroupExit> {
        let sizes = self.member.context.slices.iter().map(|slice| slice.n_images());
        let n_files = sizes.max().unwrap_or(0) as usize;
        Ok(check
            .fingerprints
            .exchange(own, n_rows, n_files, self.member.group())?)
    }
}

/// Returns [`Fingerprint::files`].
fn files_of(images: &SliceImages<'_>) -> Vec<i64> {
    let all = izip!(&images.loaded.samples, images.shown(), &images.loaded.checksums);
    all.map(|(sample, shown, &checksum)| {
        if *sample == shown {
            i64::from(checksum)
        } else {
            !i64::from(checksum)
        }
    })
    .collect()
}
