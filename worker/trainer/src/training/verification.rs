//! Verifies a step between its reduction and its commit: other devices load and compute each rank again.
//!
//! `m2t_common::verification` says who checks whom. All devices see all fingerprints, so they go on or leave together.

use std::collections::BTreeMap;

use itertools::Itertools;
use m2t_common::Rank;
use m2t_common::machine_protocol::StopRequest;
use m2t_common::report::DeviceEvent;
use m2t_common::verification::{Dispute, Mismatch, Pair, PassedCheck, pairs};
use m2t_data::loader::PrecomputedFeatures;
use m2t_torch::collective::ReduceOp;

use super::TrainingLoop;
use crate::training::feed::{DeviceBatch, Feed};
use crate::training::fingerprint::{Comparison, Fingerprint, Fingerprints};
use crate::training::group_exit::GroupExit;
use crate::training::objective::Loading;
use crate::training::reduction::StepError;
use crate::training::step::{Contribution, ReducedStep};

impl TrainingLoop<'_> {
    /// Verifies the step if that is due, and ends the group if it must be discarded. All devices must call this.
    ///
    /// A group's last step is always verified, because its devices may never be checked again. So is a step that is not
    /// finite, which would otherwise be blamed on its images.
    pub(super) fn verify(
        &mut self,
        own: &[Contribution],
        reduced: &Result<ReducedStep, StepError>,
    ) -> Result<Option<PassedCheck>, GroupExit> {
        let (config, step) = (self.context.config, self.step().next());
        let every = config.recipe.run.verify_every;
        let stops = reduced
            .as_ref()
            .is_ok_and(|reduced| reduced.stop_request() > StopRequest::Continue);
        let is_last = stops || step.0 == self.context.plan.schedule.total_steps;
        let is_due = match reduced {
            Ok(_) => is_last || step.0.is_multiple_of(every),
            Err(error) => matches!(error, StepError::NotFinite { .. }),
        };
        if !is_due || every == 0 || self.trainer.group().size() == 1 {
            return Ok(None);
        }
        let arithmetic = self.arithmetic_of_all()?;
        let pairs = pairs(&config.placement, &arithmetic, step.0 / every);
        let (run, state) = (&config.recipe.run, self.trainer.state());
        // In a mixed group, even the states of equal devices may differ in their last bits.
        let repeats_bits = (run.deterministic || !state.device().is_cuda()) && arithmetic.iter().all_equal();
        let comparison = if repeats_bits {
            Comparison::Bits
        } else {
            Comparison::Within(run.verify_tolerance)
        };
        let fingerprints = Fingerprints::new(&state.spec.layout, state.spec.teacher.n_norms, comparison);
        let disputes = self.disputes(own, &pairs, &fingerprints)?;
        let mismatch = Mismatch::of(
            step,
            &config.placement,
            &disputes,
            repeats_bits || run.verify_strictly,
        );
        if let Some(mismatch) = &mismatch {
            self.context.send(DeviceEvent::Mismatch(mismatch.clone()));
            if mismatch.is_discarded {
                return Err(GroupExit::Broken(mismatch.to_string()));
            }
        }
        Ok(Some(PassedCheck::of(
            &config.placement,
            &pairs,
            mismatch.as_ref(),
            is_last,
        )))
    }

    /// Returns a number for each device, which is equal if they compute alike.
    fn arithmetic_of_all(&self) -> Result<Vec<i64>, GroupExit> {
        let group = self.trainer.group();
        let hash = blake3::hash(self.arithmetic.as_bytes());
        let mut all = vec![0; group.size()];
        all[group.index()] = i64::from_le_bytes(hash.as_bytes().as_chunks().0[0]);
        Ok(group.combine(&all, ReduceOp::Sum)?)
    }

    fn disputes(
        &mut self,
        own: &[Contribution],
        pairs: &[Pair],
        fingerprints: &Fingerprints,
    ) -> Result<Vec<Dispute>, GroupExit> {
        let own = own
            .iter()
            .map(|of_rank| (of_rank.rank, fingerprints.of(of_rank)))
            .collect();
        let first = fingerprints.exchange(&own, self.world(), self.trainer.group())?;
        let position = self.trainer.group().index();
        let checked = pairs.iter().filter(|pair| pair.checker == position);
        let second = self.compute_again(checked.map(|pair| pair.rank).collect(), fingerprints)?;
        let differ = |pair: &Pair, one: &[Fingerprint], other: &[Fingerprint]| {
            let rank = pair.rank.0 as usize;
            fingerprints.first_difference(&one[rank], &other[rank])
        };
        let disputed = pairs
            .iter()
            .filter_map(|pair| Some((*pair, differ(pair, &first, &second)?)));
        let disputed = disputed.collect_vec();
        if disputed.is_empty() {
            return Ok(Vec::new());
        }
        let judged = disputed.iter().filter(|(pair, _)| pair.judge == Some(position));
        let third = self.compute_again(judged.map(|(pair, _)| pair.rank).collect(), fingerprints)?;
        let disputes = disputed.into_iter().map(|(pair, difference)| {
            let agrees_with = |other| differ(&pair, other, &third).is_none();
            Dispute {
                pair,
                tensor: difference.to_string(),
                wrong: pair.outvoted(agrees_with(&first), agrees_with(&second)),
            }
        });
        Ok(disputes.collect())
    }

    /// Loads and computes `ranks`, and returns the fingerprints of what all devices have computed so, by rank.
    fn compute_again(
        &mut self,
        ranks: Vec<Rank>,
        fingerprints: &Fingerprints,
    ) -> Result<Vec<Fingerprint>, GroupExit> {
        let context = self.context;
        let statistics = self.trainer.statistics_of_all()?;
        let mut own = BTreeMap::new();
        if !ranks.is_empty() {
            // The rank's own device may just have cached its features.
            let loading = Loading {
                precomputed: PrecomputedFeatures::default(),
                ..self.trainer.objective.loading(context.config, &context.index)
            };
            let (step, device) = (self.step().0, self.trainer.state().device());
            let mut feed = Feed::of(context, loading, device, ranks, step..step + 1)?;
            let DeviceBatch { batch, uploaded } = feed.batch(|event| context.send(event))?;
            for (rank, inputs) in self.inputs(&batch, &uploaded)? {
                let contribution =
                    self.trainer
                        .recompute(rank, &inputs, &statistics, &context.plan.schedule)?;
                own.insert(rank, fingerprints.of(&contribution));
            }
        }
        Ok(fingerprints.exchange(&own, self.world(), self.trainer.group())?)
    }
}
